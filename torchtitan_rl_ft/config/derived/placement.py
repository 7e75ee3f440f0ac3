"""Counts the devices of engines and trainers."""

from __future__ import annotations

from collections.abc import Sequence

from torchtitan_rl_ft.config.derived.groups import engine_groups
from torchtitan_rl_ft.config.sections import FaultToleranceSection, RolloutSection

_RANK_OPTIONS = (
    ("--tp-size", "--tensor-parallel-size", "--tp"),
    ("--pp-size", "--pipeline-parallel-size"),
)
"""SGLang's degrees that multiply to the ranks of an engine. Data parallelism with
`--enable-dp-attention` splits the tensor-parallel ranks; without it, it multiplies them."""

_DATA_PARALLEL = ("--dp-size", "--data-parallel-size", "--dp")


def option(arguments: Sequence[str], names: Sequence[str]) -> str | None:
    """The last value of an option in a command line (`--a v` or `--a=v`)."""
    found = None
    for i, word in enumerate(arguments):
        name, equals, value = word.partition("=")
        if name in names:
            found = value if equals else (arguments[i + 1] if i + 1 < len(arguments) else None)
    return found


def engine_ranks(arguments: Sequence[str]) -> int:
    """The ranks, and so devices, of an engine with these arguments, over all its nodes.

    Raises ValueError when a degree is not a number.
    """
    ranks = 1
    for names in _RANK_OPTIONS:
        ranks *= int(option(arguments, names) or 1)
    if "--enable-dp-attention" not in arguments:
        ranks *= int(option(arguments, _DATA_PARALLEL) or 1)
    return ranks


def engine_devices(rollout: RolloutSection) -> int:
    """Devices of all engines that the job starts."""
    groups = engine_groups(rollout)
    return sum(g.engines * engine_ranks([*rollout.engine_args, *g.engine_args]) for g in groups)


def slot_ranks(ft: FaultToleranceSection, rollout: RolloutSection) -> dict[str, int]:
    """The ranks of a replica group and of an engine, which are their weights in ETTR."""
    return {"trainer": ft.ranks_per_group, "engine": engine_ranks(rollout.engine_args)}
