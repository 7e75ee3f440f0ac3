"""What is tried after a fault, in which order, how often: the one table of recovery.

A fault begins at the first rung that can mend it. A rung that is used up, or that there is none
of here, is climbed over. docs/faults.md shows both tables.
"""

from __future__ import annotations

from dataclasses import dataclass
from enum import StrEnum

from torchtitan_rl_ft.exit_codes import ExitCode
from torchtitan_rl_ft.supervisor.restarts import RestartPolicy, Retry


class Rung(StrEnum):
    """In the order in which they are climbed."""

    IN_PROCESS = "in_process"
    ROLE = "role"
    GROUP = "group"
    PARKED = "parked"
    JOB = "job"


class Fault(StrEnum):
    STEP = "a step failed"
    PEER_RANK = "a rank of the same group is gone"
    PROCESS = "a process ended"
    WEDGED = "a process is over its limit"
    MEMORY = "out of memory"
    DEVICE = "the device's context is lost"
    STARVED = "no batch, or a role that does not answer"
    CONFIG = "wrong configuration"
    NUMERIC = "numeric stop"
    WRONG_RESULT = "wrong results of one group"

    @property
    def ends_the_job(self) -> bool:
        return self in NO_RESTART_HELPS


@dataclass(frozen=True)
class Remedy:
    """A rung: what is done, what bounds it, and the event that tells of it."""

    rung: Rung
    what: str
    bound: str
    event: str


REMEDIES = (
    Remedy(
        Rung.IN_PROCESS,
        "`recovery.inprocess_restart`: the ranks of the group build process groups, manager and "
        "state anew inside their living processes, and heal or restore like a new member",
        "`recovery.inprocess_max_restarts` in `recovery.role_restart_window_s`, per rank",
        "`restart`, phase `in_process`",
    ),
    Remedy(
        Rung.ROLE,
        "the process alone is started again. A rank of a group of several: with "
        "`recovery.inprocess_restart`, while the others start again in process",
        "`recovery.role_max_restarts` in `recovery.role_restart_window_s`, pauses that double",
        "`restart`, phase `role`",
    ),
    Remedy(
        Rung.GROUP,
        "a replica group: all its processes end and are started again",
        "`recovery.role_max_restarts` in `recovery.role_restart_window_s`, pauses that double",
        "`restart`, phase `group`",
    ),
    Remedy(
        Rung.PARKED,
        "the job goes on without the process and retries it with growing pauses",
        "`recovery.below_minimum_timeout_s`, only while the job is below a minimum",
        "`park`, phase `parked`, then `recovered` or `removed`",
    ),
    Remedy(
        Rung.JOB,
        "the job saves and ends; started again, it goes on from checkpoint and journal",
        "whoever starts it: the exit code says whether that helps",
        "`escalate`, phase `job`, and `run`, phase `end`",
    ),
)


@dataclass(frozen=True)
class Rule:
    """Where a fault begins, and why not lower."""

    fault: Fault
    first: Rung
    why: str


RULES = (
    Rule(Fault.STEP, Rung.IN_PROCESS, "a heal, a quorum, a collective, refusals without end"),
    Rule(Fault.PEER_RANK, Rung.IN_PROCESS, "of the living ranks; the dead one begins at `role`"),
    Rule(Fault.PROCESS, Rung.ROLE, "a signal, or exit code 1: there is no process to restart in"),
    Rule(Fault.WEDGED, Rung.ROLE, "the watcher kills it: what hangs starts nothing"),
    Rule(Fault.MEMORY, Rung.ROLE, "the process would keep its fragmented or leaked memory"),
    Rule(Fault.DEVICE, Rung.ROLE, "every later call on that context fails"),
    Rule(Fault.STARVED, Rung.ROLE, "the state is good; a wait in process has just been too long"),
    Rule(Fault.CONFIG, Rung.PARKED, "exit code 2: retried only on request"),
    Rule(Fault.WRONG_RESULT, Rung.PARKED, "exit code 4: retried only on request"),
    Rule(Fault.NUMERIC, Rung.JOB, "exit code 3: every group meets it again"),
)

FIRST_RUNG = {rule.fault: rule.first for rule in RULES}

NO_RESTART_HELPS = {
    Fault.CONFIG: "the configuration is at fault, a restart would not help",
    Fault.NUMERIC: "stopped on numeric grounds, a restart would not help",
    Fault.WRONG_RESULT: "another group found its results wrong, it is not started again",
}


def fault_of_exit(returncode: int | None) -> Fault:
    """Of a process that has ended and should not have. None: nobody told how."""
    codes: dict[int, Fault] = {
        ExitCode.CONFIG: Fault.CONFIG,
        ExitCode.NUMERIC: Fault.NUMERIC,
        ExitCode.WRONG_RESULT: Fault.WRONG_RESULT,
    }
    return Fault.PROCESS if returncode is None else codes.get(returncode, Fault.PROCESS)


def retry_at(rung: Rung, fault: Fault, policy: RestartPolicy, now_s: float) -> Retry:
    """Record `fault` in the `policy` of `rung`. A parked retry means: go to the next rung."""
    rungs = list(Rung)
    if rungs.index(FIRST_RUNG[fault]) > rungs.index(rung):
        return policy.give_up(NO_RESTART_HELPS.get(fault, fault))
    return policy.failed(now_s)


def tables() -> str:
    """Both tables in Markdown, as docs/faults.md shows them."""
    rungs = ["| rung | what is done | bound | event |", "|---|---|---|---|"]
    rungs += [f"| `{r.rung}` | {r.what} | {r.bound} | {r.event} |" for r in REMEDIES]
    faults = ["| fault | first rung | why |", "|---|---|---|"]
    faults += [f"| {r.fault} | `{r.first}` | {r.why} |" for r in RULES]
    return "\n".join([*rungs, "", *faults])
