"""The engine groups of a job, as `[[rollout.groups]]` or `rollout.engines` give them."""

from __future__ import annotations

from collections.abc import Sequence

from torchtitan_rl_ft.config.derived.sglang_arguments import option
from torchtitan_rl_ft.config.sections import EngineGroup, RolloutSection, Sections

BACKEND_OPTION = "--disaggregation-transfer-backend"

POLICY = "policy"
"""Stands for all groups that serve the policy. A request that names no group goes there."""


def engine_groups(rollout: RolloutSection) -> list[EngineGroup]:
    """The groups in order. Without a table: one regular group of `rollout.engines`."""
    return list(rollout.groups) or [EngineGroup(name=POLICY, engines=rollout.engines)]


def takes_versions(group: EngineGroup) -> bool:
    """Whether the group's engines load each new policy version."""
    return group.role != "frozen"


def teacher_group(sections: Sections) -> EngineGroup | None:
    """The frozen group that `rl.teacher` names."""
    frozen = (g for g in sections.rollout.groups if not takes_versions(g))
    return next((g for g in frozen if g.name == sections.rl.teacher), None)


def policy_engines(groups: Sequence[EngineGroup]) -> int:
    """The number of engines that serve the policy."""
    return sum(g.engines for g in groups if takes_versions(g))


def transfer_backend_of(rollout: RolloutSection, group: EngineGroup) -> str | None:
    """What a prefill or decode group transfers its KV cache with. None for other groups."""
    if group.role not in ("prefill", "decode"):
        return None
    return option([*rollout.engine_args, *group.engine_args], (BACKEND_OPTION,)) or "mooncake"
