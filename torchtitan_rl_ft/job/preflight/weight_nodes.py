"""Checks that each node of a cluster can hold and transfer the weights that its roles need."""

from __future__ import annotations

import asyncio
import contextlib
import tempfile
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

from torchtitan_rl_ft.config.derived.model_folder import model_folder, preview_folder
from torchtitan_rl_ft.config.derived.session_identity import identify
from torchtitan_rl_ft.config.errors import ConfigError
from torchtitan_rl_ft.config.planning.job_plan import JobPlan
from torchtitan_rl_ft.config.planning.model_sizes import size_of
from torchtitan_rl_ft.config.planning.shared_memory import part_held
from torchtitan_rl_ft.config.resolve import Resolved
from torchtitan_rl_ft.job.preflight.findings import Finding, refusal, warning
from torchtitan_rl_ft.job.preflight.probes import NodeProbe, first_problem
from torchtitan_rl_ft.weights.manifest import stored_parameters
from torchtitan_rl_ft.weights.transports.node_check import NodeCheck, node_problem

TOO_SMALL_FOR_A_MOVE = "the job can start, but a role that moves there after a fault may find that"


async def findings(job: Resolved, plan: JobPlan, probes: Sequence[NodeProbe]) -> list[Finding]:
    """Check that each node has room for the weights of its roles in `plan`.

    Roles can move to any node of `probes`, so one without room for whole versions gets a warning.
    Raises Failed.
    """
    if not plan.publishes_to_memory:
        return []
    whole = NodeCheck.of(job, _parameters(job), identify(job).id)
    assert whole is not None
    problems: dict[str, str] = {}
    warnings: dict[str, str] = {}

    async def ask(probe: NodeProbe) -> None:
        name, address = probe.node.name, probe.node.address
        problem = await probe.call(node_problem, whole, address)
        if problem is None:
            return
        own = replace(whole, nbytes=round(whole.nbytes * part_held(plan, name)))
        found = problem if own == whole else await probe.call(node_problem, own, address)
        if found:
            problems[name] = found
        else:
            warnings[name] = f"{TOO_SMALL_FOR_A_MOVE} {problem}"

    await asyncio.gather(*map(ask, probes))
    return [*map(refusal, _first(problems)), *map(warning, _first(warnings))]


def _first(by_node: dict[str, str]) -> list[str]:
    return list(filter(None, [first_problem(sorted(by_node.items()))]))


def _parameters(job: Resolved) -> int:
    """Count the parameters of a version. `check` has not fetched a hub model's weights, so it uses
    their dimensions."""
    stored = stored_parameters(model_folder(job))
    if stored:
        return stored
    with tempfile.TemporaryDirectory() as scratch, contextlib.suppress(ConfigError):
        size = size_of(preview_folder(job, Path(scratch)))
        return size.published if size else 0
    return 0  # the check of the model says why
