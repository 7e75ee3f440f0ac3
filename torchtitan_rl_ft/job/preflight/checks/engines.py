"""Checks that SGLang can run the engines' arguments with the job's model and devices."""

from __future__ import annotations

from collections.abc import Iterator

from torchtitan_rl_ft.config.derived.frozen_models import frozen_preview
from torchtitan_rl_ft.config.derived.groups import engine_groups
from torchtitan_rl_ft.config.derived.model_folder import source_folder
from torchtitan_rl_ft.config.derived.sglang_arguments import SGLangArguments
from torchtitan_rl_ft.config.planning.engine_sharding import Sharding, tensor_parallel_sizes
from torchtitan_rl_ft.config.planning.placement import engine_arguments
from torchtitan_rl_ft.config.sections import EngineGroup
from torchtitan_rl_ft.job.preflight.findings import Finding, refusal
from torchtitan_rl_ft.job.preflight.rules.engine_arguments import SHARED
from torchtitan_rl_ft.job.preflight.start import Start
from torchtitan_rl_ft.models.size import Dimensions, read_dimensions


def sharding(start: Start) -> Iterator[Finding]:
    """Check that SGLang can split each group's model over the GPUs of an engine."""
    job, plan, rollout = start.job, start.plan, start.job.sections.rollout
    if not plan.generates:
        return
    on_gpus = start.engines_on_gpus
    for i, group in enumerate(engine_groups(rollout)):
        if not group.engines:
            continue
        arguments = engine_arguments(rollout, group)
        split = Sharding.of(arguments)
        shared = split == Sharding.of(rollout.engine_args)
        path = SHARED if shared else f"rollout.groups[{i}].engine_args"
        origin = job.origins[path.partition("[")[0]]
        conflict = split.conflict()
        if conflict:
            yield refusal(f"{path}: {conflict} ({origin})")
            continue
        model = _model(start, group) if on_gpus else None
        if not model:
            continue
        problem = split.unsupported(model)
        if problem:
            yield refusal(f"{path} does not suit the model: {problem} ({origin})")
            continue
        problem = split.problem(model)
        if problem:
            sizes = ", ".join(map(str, tensor_parallel_sizes(model, arguments)))
            remedy = f"use one of {sizes}" if sizes else "change the other parallel sizes too"
            yield refusal(
                f"{path} has --tp-size {split.tensor}, which does not suit the model: "
                f"{problem}; {remedy} ({origin})"
            )


def _model(start: Start, group: EngineGroup) -> Dimensions | None:
    """Return the dimensions of the model that a group serves, or None if they are not known
    here."""
    if group.model:
        return read_dimensions(frozen_preview(start.job.run_folder, group))
    return start.size or read_dimensions(source_folder(start.job))


def drafts(start: Start) -> Iterator[Finding]:
    """Refuse n-gram drafts on a CPU, where SGLang verifies them greedily at any temperature, and
    crashes on them."""
    if not start.plan.generates or start.engines_on_gpus:
        return
    rollout = start.job.sections.rollout
    shared = SGLangArguments(rollout.engine_args).drafts_ngrams()
    paths = (
        SHARED if shared else f"rollout.groups[{i}].engine_args"
        for i, group in enumerate(engine_groups(rollout))
        if group.engines and SGLangArguments(engine_arguments(rollout, group)).drafts_ngrams()
    )
    for path in dict.fromkeys(paths):
        yield refusal(
            f"{path} contains --speculative-algorithm NGRAM, which SGLang cannot run on a CPU; "
            f"remove it ({start.job.origins[path.partition('[')[0]]})"
        )
