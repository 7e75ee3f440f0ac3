"""Names the GPUs of a host that are too old for any job, and says how to do without them."""

from __future__ import annotations

import contextlib
from collections.abc import Collection, Sequence

from torchtitan_rl_ft.base.host.gpus import only, visible_gpus
from torchtitan_rl_ft.config.errors import ConfigError, listed
from torchtitan_rl_ft.config.planning.job_plan import JobPlan
from torchtitan_rl_ft.config.sections import Sections

MIN_CAPABILITY = (8, 0)
"""As in `models/platform/cuda_probe.py`, which imports torch."""

Model = tuple[str, Sequence[int]]
"""The name and the compute capability of a GPU."""


def is_old(model: Model) -> bool:
    return tuple(model[1]) < MIN_CAPABILITY


def problem(models: Sequence[Model], sections: Sections, offered: int | None) -> str | None:
    """Name the old GPUs that the job would use, with the remedy, or return None.

    `models` describe the visible GPUs. `offered` is the number that Ray may give to the job's
    roles, if this host is a node.
    """
    old = [n for n, model in enumerate(models) if is_old(model)]
    if not old:
        return None
    gpus, used = visible_gpus(), _used(sections) if offered is None else range(offered)
    by_model: dict[str, list[str]] = {}
    for n in (n for n in old if n in used):
        name, (major, minor) = models[n]
        by_model.setdefault(f"{name}, compute capability {major}.{minor}", []).append(gpus[n].id)
    if not by_model:
        return None
    named = [
        f"{'GPUs' if len(ids) > 1 else 'GPU'} {listed(ids)} ({kind})"
        for kind, ids in by_model.items()
    ]
    remedy = "use newer GPUs, such as the A10, L4, A100 or H100"
    others = [gpu for n, gpu in enumerate(gpus) if n not in old]
    if others:
        ((variable, mask),) = only(others).items()
        remedy = f"set {variable}={mask}"
        if offered is not None:
            remedy += " for `ray start`"
    remedy += (
        ", or set job.use_gpus = false"
        if offered is None
        else ", or add the node to cluster.exclude_nodes"
    )
    return (
        f"the job cannot use {listed(named)}, because bfloat16 and SGLang's kernels need compute "
        f"capability {MIN_CAPABILITY[0]}.{MIN_CAPABILITY[1]} or newer: {remedy}"
    )


def _used(sections: Sections) -> Collection[int]:
    """Positions among the visible GPUs. An automatic layout is planned for all of them."""
    gpus = visible_gpus()
    if sections.job.layout != "auto":
        with contextlib.suppress(ConfigError, ValueError):  # other checks refuse the layout
            held = JobPlan.of(sections).on_host(gpus).gpus.values()
            return {gpus.index(gpu) for own in held for gpu in own}
    return range(len(gpus))
