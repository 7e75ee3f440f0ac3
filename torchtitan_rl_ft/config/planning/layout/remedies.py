"""Says why no layout fits, and finds the smallest changes with which one would."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from itertools import product
from typing import Any

from torchtitan_rl_ft.base.host.gpus import Gpu
from torchtitan_rl_ft.config.derived.start_state import holds_run
from torchtitan_rl_ft.config.errors import ConfigError, listed
from torchtitan_rl_ft.config.loading.command_line import Override
from torchtitan_rl_ft.config.origins import Source
from torchtitan_rl_ft.config.planning.estimates import role_memory
from torchtitan_rl_ft.config.planning.fit import misfit
from torchtitan_rl_ft.config.planning.job_plan import JobPlan
from torchtitan_rl_ft.config.planning.layout.choices import SIZE_KEYS, default_layout, frozen_ranks
from torchtitan_rl_ft.config.planning.layout.search import Search
from torchtitan_rl_ft.config.planning.layout.summary import machine
from torchtitan_rl_ft.config.planning.memory import GIB
from torchtitan_rl_ft.config.planning.text import gib
from torchtitan_rl_ft.config.resolve import Resolved

Change = Mapping[str, Any]

LORA_RANK = 16
SHORTEST_RESPONSE = 128
GPU_COUNTS = (2, 3, 4, 6, 8, 16, 24, 32, 48, 64)
GPU_SIZES_GIB = (24, 32, 48, 80)


def no_layout(search: Search) -> str:
    """The error for a job that `search` cannot fit."""
    ways = [*_without_small_gpus(search), *_without_own_sizes(search)]
    ways += [_flags(search.job, change) for change in _changes(search)]
    ways = [*(ways or _lora_on_more_gpus(search)), *_more_gpus(search), *_larger_gpus(search)]
    text = f"no layout fits {machine(search)}: {_cause(search)}. "
    text += f"The job would fit {'; or '.join(ways)}" if ways else "Use more and larger GPUs"
    return f'{text}. With job.layout = "manual" you choose the layout, and estimates only warn'


def _changes(search: Search) -> list[Change]:
    """The smallest change of each kind that suffices alone, or else the smallest combination."""
    job = search.job
    settings, adapters, lengths = list(_settings(job)), list(_lora(job)), list(_shorter(job))
    kinds = [*([setting] for setting in settings), adapters, lengths]
    found = [change for kind in kinds if (change := _first_fitting(search, kind))]
    if found:
        return found
    common = {key: value for setting in settings for key, value in setting.items()}
    both = [{**common, **a, **b} for b, a in product([{}, *lengths], [{}, *adapters])]
    combined = _first_fitting(search, both)
    if combined is None:
        return []
    for setting in settings:
        fewer = {key: value for key, value in combined.items() if key not in setting}
        combined = _first_fitting(search, [fewer]) or combined
    return [combined]


def _first_fitting(search: Search, ordered: Sequence[Change]) -> Change | None:
    """The last of `ordered` saves most, so it tells whether any is worth a try."""

    def suffices(change: Change) -> bool:
        return _has_layout(search, _changed(search.job, change))

    return next(filter(suffices, ordered)) if ordered and suffices(ordered[-1]) else None


def _changed(job: Resolved, change: Change) -> Resolved:
    return job.with_overrides([Override(key, value) for key, value in change.items()])


def _has_layout(search: Search, job: Resolved) -> bool:
    with contextlib.suppress(ConfigError):  # LoRA does not suit this job
        job = default_layout(job)
        return any(replace(search, job=job).fitting()) and search.is_valid(job)
    return False


def _settings(job: Resolved) -> Iterator[Change]:
    """Those that cost memory or GPUs, or rule out colocation."""
    if job.sections.rl.mode != "sync":
        yield {"rl.mode": "sync", "rl.max_policy_age": 0}
    for key, cheapest in {
        "activation_checkpoint.mode": "full",
        "fault_tolerance.min_replica_size": 1,
        "recovery.replica_hash_interval": 0,
        "recovery.rerun_mode": "disabled",
        "recovery.standby": "none",
        "rollout.min_engines": 1,
        "rollout.standby_engines": 0,
    }.items():
        if job.get(key) != cheapest and job.origins[key].source is not Source.AUTOMATIC:
            yield {key: cheapest}


def _lora(job: Resolved) -> Iterator[Change]:
    adapter = {} if job.sections.lora.enabled else {"lora.rank": LORA_RANK}
    if adapter:
        yield adapter
    if job.get("training.dtype") != "bfloat16":  # a frozen base needs no more
        yield {**adapter, "training.dtype": "bfloat16"}


def _shorter(job: Resolved) -> Iterator[Change]:
    """Micro-batches without padding, and then ever shorter responses."""
    rollout = job.sections.rollout
    response = rollout.max_response_tokens

    def seq_len(response: int) -> int:
        return -(-(rollout.max_prompt_tokens + response) // 128) * 128

    if seq_len(response) < job.get("training.seq_len"):
        yield {"training.seq_len": seq_len(response)}
    while (response := response // 2) >= SHORTEST_RESPONSE:
        yield {"rollout.max_response_tokens": response, "training.seq_len": seq_len(response)}


def _flags(job: Resolved, change: Change) -> str:
    """A run that has begun cannot switch to LoRA, and must be told to take shorter samples."""
    kinds = {"lora.rank": "LoRA", "rollout.max_response_tokens": "shorter samples"}
    names = " and ".join(name for key, name in kinds.items() if key in change)
    flags = " ".join(f"--{key} {value}" for key, value in change.items())
    if "lora.rank" in change and holds_run(job):
        names += " in another job.dump_folder"
    elif "rollout.max_response_tokens" in change and holds_run(job):
        flags += " --recovery.allow_changes"
    return f"with {names} ({flags})" if names else f"with {flags}"


def _without_small_gpus(search: Search) -> Iterator[str]:
    """Every role is planned for the smallest GPU, which may be there only to drive a display."""
    if search.job.sections.cluster.on_ray:
        return
    (host,) = search.hosts
    for size in sorted({gpu.memory_bytes or 0 for gpu in host.gpus})[1:]:
        gpus = tuple(gpu for gpu in host.gpus if (gpu.memory_bytes or 0) >= size)
        if any(replace(search, hosts=[replace(host, free=len(gpus), gpus=gpus)]).fitting()):
            # CUDA may number unequal GPUs in another order than the driver.
            yield f"with CUDA_VISIBLE_DEVICES={','.join(gpu.uuid or gpu.id for gpu in gpus)}"
            return


def _without_own_sizes(search: Search) -> Iterator[str]:
    job = search.job
    own = [key for key in SIZE_KEYS if job.is_set(key) and not job.is_free(key)]
    for keys in [*([key] for key in own), own] if own else ():
        if _has_layout(search, job.with_layout({key: job.get(key) for key in keys})):
            yield f"without {listed([job.where(key) for key in keys])}"
            return


def _more_gpus(search: Search) -> Iterator[str]:
    for count in (n for n in GPU_COUNTS if n > search.gpus):
        if any(_on(search, count, search.gpu_bytes).fitting()):
            yield f"on {count} such GPUs"
            return


def _larger_gpus(search: Search) -> Iterator[str]:
    for size in (n for n in GPU_SIZES_GIB if n * GIB > search.gpu_bytes):
        if any(_on(search, search.gpus, size * GIB).fitting()):
            yield f"with {size} GiB on each GPU"
            return


def _lora_on_more_gpus(search: Search) -> Iterator[str]:
    for change in list(_lora(search.job))[-1:]:
        with contextlib.suppress(ConfigError):
            job = _changed(search.job, change)
            for more in _more_gpus(replace(search, job=job)) if search.is_valid(job) else ():
                yield f"{_flags(search.job, change)} {more}"


def _on(search: Search, count: int, gpu_bytes: int) -> Search:
    """The same search for other GPUs. The nodes of a cluster keep their size."""
    host = max(search.hosts, key=lambda each: len(each.gpus))
    per_node = len(host.gpus) if search.job.sections.cluster.on_ray else count
    gpus = (Gpu("", gpu_bytes),) * per_node
    return replace(search, hosts=[replace(host, free=count, gpus=gpus)])


def _cause(search: Search) -> str:
    """What does not fit in the layout with the widest replica group that comes closest."""
    for shape in reversed(list(search.group_shapes())):
        closest = [max(_misfits(search, *layout)) for layout in search.allowed(shape)]
        if closest:
            return min(closest)[1]
    if frozen_ranks(JobPlan.of(search.job.sections)) >= search.gpus > 0:
        return "a judge, teacher or other frozen group cannot share a GPU with the policy's engines"
    return "the job's settings need more GPUs"


def _misfits(search: Search, job: Resolved, plan: JobPlan) -> Iterator[tuple[int, str]]:
    yield 0, "its roles do not divide among the nodes"
    for roles in plan.with_devices if search.gpu_bytes else ():
        needs = search.model and role_memory(job, roles, search.model, on_gpu=True)
        if needs and (found := misfit(needs, search.gpu_bytes, colocated=plan.colocated)):
            who = "an engine" if roles.group else "a trainer rank"
            what = f"needs about {gib(found.needed)}"
            what = what if found.limit == "gpu" else "has no room for the cache of one sample"
            if roles.group and roles.group.role == "frozen":
                who = f"an engine of {roles.group.name} (see --tp-size in its engine_args)"
            yield found.needed, f"at best, {who} {what}"
