"""The errors that end a trainer. trainer/entry.py maps them to exit codes."""

from __future__ import annotations

from collections.abc import Callable

from torchtitan_rl_ft.base.rpc.client import RoleRefused, RoleUnreachable
from torchtitan_rl_ft.config.errors import ConfigError
from torchtitan_rl_ft.journal.checkpoints import CheckpointUnusable
from torchtitan_rl_ft.journal.client import BatchWaitTimeout
from torchtitan_rl_ft.models.hf_config import ModelConfigError
from torchtitan_rl_ft.models.images.packs import ImageLost
from torchtitan_rl_ft.trainer.group_link import PeerRankFailed
from torchtitan_rl_ft.weights.shards import ShardsUnclear


class RunStopped(Exception):
    """The ledger has ended the run, or this group's part in it."""

    def __init__(self, outcome: str, reason: str) -> None:
        """`outcome` is one of the journal's `OutcomeKind`."""
        super().__init__(reason)
        self.outcome = outcome


class RunNotUp(RuntimeError):
    """The run that the trainer should join does not exist, or one of its roles is down."""


class JobFailed(Exception):
    """The supervisor has declared the job failed, so this rank must stop waiting for it."""


class NoQuorum(RuntimeError):
    """Too few groups joined the quorum in time."""


class MinimumMismatch(Exception):
    """The lighthouse forms quorums that are smaller than `fault_tolerance.min_replica_size`."""


class BackendUnavailable(ValueError):
    """This rank cannot use the backend that `fault_tolerance.process_group` names."""


class FoldersDiffer(Exception):
    """The ranks of one group see different checkpoint folders."""


class HealFailed(Exception):
    """The group could not fetch a peer's state. It must exit, or it would block every quorum."""


class TooManyRefusals(Exception):
    """The same groups refused a step more than `fault_tolerance.max_commit_retries` times."""


class NumericStop(Exception):
    """The ledger stopped the run because the loss or gradients of a batch stay non-finite."""


class WrongResult(Exception):
    """This group computed a wrong result twice and must not train any more."""


class SecondOpinionNeeded(Exception):
    """A new process must compute this step again, because no other group can check it."""


class PassTooLarge(MemoryError):
    """A pass ran out of memory. If the run has `adapted`, the next one needs less or comes later.
    That takes a new process, unless the caller `can_repeat` all passes since its gradients were
    empty."""

    def __init__(self, cause: str, adapted: bool = False, can_repeat: bool = False) -> None:
        super().__init__(cause)
        self.adapted, self.can_repeat = adapted, can_repeat


def until_it_fits[T](passes: Callable[[], T], reseed: Callable[[], None] = lambda: None) -> T:
    """Run `passes`, which begin without gradients, again after each wait or change of size."""
    while True:
        try:
            return passes()
        except PassTooLarge as e:
            if not e.can_repeat:
                raise
        reseed()


CONFIG_ERRORS = (
    ConfigError,
    ModelConfigError,
    BackendUnavailable,
    CheckpointUnusable,
    FoldersDiffer,
    ImageLost,
    MinimumMismatch,
    ShardsUnclear,
)
"""The user must change the configuration; a restart does not help."""

_BETWEEN_STEPS = (
    JobFailed,
    NoQuorum,
    BatchWaitTimeout,
    RoleUnreachable,
    RoleRefused,
    NumericStop,
    TooManyRefusals,
    SecondOpinionNeeded,
)


def leaves_state_intact(error: Exception) -> bool:
    """Whether the model and optimizer still hold the last commit, so that they can be saved."""
    if isinstance(error, PeerRankFailed):
        return str(error).startswith(tuple(f"{kind.__name__}:" for kind in _BETWEEN_STEPS))
    return isinstance(error, _BETWEEN_STEPS)
