"""SGLang arguments that the job's engines cannot run with."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from pathlib import Path

from torchtitan_rl_ft.config.derived.groups import engine_groups, takes_versions
from torchtitan_rl_ft.config.derived.model_folder import source_folder
from torchtitan_rl_ft.config.derived.sglang_arguments import SGLangArguments, option
from torchtitan_rl_ft.config.sections import EngineGroup
from torchtitan_rl_ft.host.gpus import visible_gpus
from torchtitan_rl_ft.models.size import read_dimensions
from torchtitan_rl_ft.planning.engine_sharding import Sharding, tensor_parallel_sizes
from torchtitan_rl_ft.planning.placement import DEVICE_OPTIONS
from torchtitan_rl_ft.preflight.rules.job import CheckedJob

SHARED = "rollout.engine_args"


def problems(job: CheckedJob) -> Iterator[str]:
    """These messages do not repeat the arguments, which may hold a secret."""
    rollout, origins = job.resolved.sections.rollout, job.resolved.origins
    found = []
    for i, group in enumerate(engine_groups(rollout)):
        updated = takes_versions(group)
        shared = list(_problems(rollout.engine_args, updated))
        for problem in _problems([*rollout.engine_args, *group.engine_args], updated):
            path = SHARED if problem in shared else f"rollout.groups[{i}].engine_args"
            found.append(f"{path} {problem} ({origins[path.partition('[')[0]]})")
        found += _sharding_problems(job, i, group)
    yield from dict.fromkeys(found)


def _sharding_problems(job: CheckedJob, index: int, group: EngineGroup) -> Iterator[str]:
    resolved = job.resolved
    shared = resolved.sections.rollout.engine_args
    sharding = Sharding.of([*shared, *group.engine_args])
    on_gpus = resolved.sections.job.use_gpus and (job.plan.on_cluster or visible_gpus())
    if sharding.tensor == 1 or not on_gpus:
        return
    model = read_dimensions(Path(group.model) if group.model else source_folder(resolved))
    if model and (problem := sharding.problem(model)):
        path = SHARED if sharding == Sharding.of(shared) else f"rollout.groups[{index}].engine_args"
        sizes = ", ".join(map(str, tensor_parallel_sizes(model)))
        yield (
            f"{path} has --tp-size {sharding.tensor}, which does not suit the model: {problem}; "
            f"use one of {sizes} ({resolved.origins[path.partition('[')[0]]})"
        )


def warnings(job: CheckedJob) -> Iterator[str]:
    rollout = job.resolved.sections.rollout
    longest = rollout.max_prompt_tokens + rollout.max_response_tokens
    for group in filter(takes_versions, engine_groups(rollout)):
        arguments = SGLangArguments.if_readable([*rollout.engine_args, *group.engine_args])
        context = arguments.context_length() if arguments else None
        if context is not None and context < longest:
            yield job.broken(
                f"group {group.name} rejects the longest prompts, because its --context-length of "
                f"{context} leaves no room for their responses; raise it to {longest}",
                "rollout.max_prompt_tokens",
                "rollout.max_response_tokens",
            )


def _problems(words: Sequence[str], takes_versions: bool) -> Iterator[str]:
    try:
        arguments = SGLangArguments(words)
    except ValueError as e:
        yield f"is invalid: {e}"
        return
    for name in ("--api-key", "--admin-api-key"):
        if arguments.value(name) is not None:
            yield (
                f"contains {name}: secrets do not belong in a configuration; the job sets the "
                "engines' key"
            )
    for name in (*DEVICE_OPTIONS, "--dtype"):  # other processes read these, without the file
        if arguments.value(name) is not None and option(words, (name,)) is None:
            yield f"has {name} in its --config file: move it into the list itself"
    if takes_versions and (found := arguments.quantization()):
        yield (
            f"contains {found}: FP8 and other quantized engines cannot load new policy versions; "
            "remove it, or give it only to a frozen group"
        )
    if takes_versions and (found := arguments.draft_model()):
        yield (
            f"contains {found}: engines with a draft model cannot load new policy versions; "
            "remove it, or use --speculative-algorithm NGRAM"
        )
