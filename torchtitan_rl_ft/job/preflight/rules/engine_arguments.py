"""SGLang arguments that the job's engines cannot run with."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from torchtitan_rl_ft.config.derived.groups import engine_groups, takes_versions
from torchtitan_rl_ft.config.derived.sglang_arguments import SGLangArguments, option
from torchtitan_rl_ft.config.planning.placement import DEVICE_OPTIONS
from torchtitan_rl_ft.job.preflight.findings import Finding, refusal
from torchtitan_rl_ft.job.preflight.rules.job import CheckedJob

SHARED = "rollout.engine_args"

_OTHER_SERVERS = {
    "--tokenizer-worker-num": "1",
    **dict.fromkeys(("--grpc-mode", "--grpc-port", "--encoder-only", "--use-ray")),
    "--metrics-server-port": None,
}
"""The options with which SGLang starts another server, and the value with which it does not."""


def problems(job: CheckedJob) -> Iterator[Finding]:
    """Check each group's SGLang arguments, and name the list that has the wrong one.

    The messages do not repeat the arguments, which may hold a secret.
    """
    rollout, origins = job.resolved.sections.rollout, job.resolved.origins
    found = []
    for i, group in enumerate(engine_groups(rollout)):
        updated = takes_versions(group)
        shared = list(_problems(rollout.engine_args, updated))
        for problem in _problems([*rollout.engine_args, *group.engine_args], updated):
            path = SHARED if problem in shared else f"rollout.groups[{i}].engine_args"
            found.append(f"{path} {problem} ({origins[path.partition('[')[0]]})")
    yield from map(refusal, dict.fromkeys(found))


def _problems(words: Sequence[str], takes_versions: bool) -> Iterator[str]:
    """Yield what is wrong with one engine's arguments. An engine that `takes_versions` must be able
    to load new weights."""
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
    for name, harmless in _OTHER_SERVERS.items():
        if arguments.value(name) not in (None, harmless):
            yield f"contains {name}, with which SGLang answers without the engine's key; remove it"
    for name in (*DEVICE_OPTIONS, "--dtype"):  # other processes read these, without the file
        if arguments.value(name) is not None and option(words, (name,)) is None:
            yield f"has {name} in its --config file: move it into the list itself"
    if not takes_versions:
        return
    found = arguments.quantization()
    if found:
        yield (
            f"contains {found}: FP8 and other quantized engines cannot load new policy versions; "
            "remove it, or give it only to a frozen group"
        )
    found = arguments.draft_model()
    if found:
        yield (
            f"contains {found}: engines with a draft model cannot load new policy versions; "
            "remove it, or give it only to a frozen group"
        )
