"""Keeps a corrupt training state from being trained on, published or saved.

    optimizer step -> checksums -> the ledger compares the groups' (journal/replicas.py)
                          |
                          +------> verified again after a publish or save has read the state,
                                   and before the next gradients leave the group

The comparison finds a wrong update. The verification finds a change between two updates, and needs
no second group. A group with a corrupt state starts over as a new process would.
"""

from __future__ import annotations

import contextlib
import functools
import logging
import time
from collections.abc import Callable, Generator, Mapping
from dataclasses import dataclass
from typing import Any

import torch
from xxhash import xxh3_64_hexdigest

from torchtitan_rl_ft.events import types as ev
from torchtitan_rl_ft.journal.messages import CompareRequest, CorruptRequest, Ruling
from torchtitan_rl_ft.journal.replicas import differing
from torchtitan_rl_ft.liveness.thresholds import PEER_PATIENCE
from torchtitan_rl_ft.rpc.client import RoleRefused, RoleUnreachable
from torchtitan_rl_ft.trainer.errors import JobFailed
from torchtitan_rl_ft.trainer.guards.state_hashes import MODULUS, hash_each, hashes, platform_of
from torchtitan_rl_ft.trainer.guards.update_rehearsal import Expected
from torchtitan_rl_ft.trainer.step.ledger import GroupLedger

logger = logging.getLogger(__name__)

Tensors = Mapping[str, torch.Tensor]
Checksums = dict[str, int]

CHEAP_BYTES = 64 << 20
"""Hashing this much host memory takes a few milliseconds. A GPU's state is always hashed."""


class StateCorrupt(Exception):
    """This group must not use its state any more. All of its ranks raise it together."""

    def __init__(self, ruling: Ruling) -> None:
        super().__init__(ruling.cause)
        self.persistent = ruling.leave


@dataclass(frozen=True, kw_only=True)
class Replicated:
    """This rank's shards of what is equal in all groups, by name."""

    weights: Callable[[], Tensors]
    optimizer: Callable[[], Tensors]
    frozen: Callable[[], Tensors]  # LoRA's base and the KL reference, which come from files
    tower_changes: Callable[[], list[str]]  # a rank loads its vision tower only when it needs it
    rehearse: Callable[[], Expected]  # the next update
    one_update: bool  # all gradients of a step come from the weights of the step before


class StateCheck:
    """The interface, which checks nothing. All ranks of a group make the same calls."""

    def loaded(self) -> None:
        """The state was read from files."""

    def for_joiner(self) -> dict[str, Any]:
        """What a group that heals from this one passes to `healed`."""
        return {}

    def healed(self, donor: dict[str, Any]) -> None:
        """The state was copied from a peer."""

    def around_update(self, *, last: bool) -> contextlib.AbstractContextManager[None]:
        """Wraps each optimizer update of a step."""
        return contextlib.nullcontext()

    def refused(self) -> None:
        """The state is that of the last commit again."""

    def flaw(self) -> str:
        """Verify the state for a save. Returns what is wrong with it, or an empty string."""
        return ""

    def raise_if_found(self) -> None:
        """Raise StateCorrupt if an earlier call has found a flaw."""

    def verify(self) -> None:
        """Verify the weights, and the optimizer's state if that is cheap. Raises StateCorrupt."""

    def verify_if_cheap(self) -> None:
        """Like `verify`, at a point where a later check would prevent harm too."""

    def compare(self) -> bool:
        """Compare the last update with the other groups', unless that is done. Returns False if the
        ledger is unreachable. Raises StateCorrupt."""
        return True

    def compare_for_exit(self) -> None:
        """Compare what the last comparison has left out. `flaw` has the result."""


class ChecksumCheck(StateCheck):
    def __init__(
        self, state: Replicated, ledger: GroupLedger, optimizer_due: Callable[[int], bool]
    ) -> None:
        """`optimizer_due` says after which steps even a large optimizer state is hashed."""
        self._state, self._ledger, self._link = state, ledger, ledger.link
        self._optimizer_due = optimizer_due
        self._cheap_optimizer = self._is_cheap(state.optimizer())
        self._cheap = self._is_cheap(self._tensors(with_optimizer=True))
        self._platform = platform_of(next(iter(state.weights().values())).device)
        self._frozen = _checksums(state.frozen())
        self._committed: Checksums = {}
        self._current: Checksums = {}  # differs from `_committed` between the updates of a step
        self._parent = ""  # a digest of the weights before the last commit
        self._changed: list[str] = []  # found on this rank, and not yet known to the others
        self._doubted = False
        self._inherited = False
        self._uncompared = False
        self._with_optimizer = False
        self._bad_heals = 0  # since the last commit
        self._update_s = 0.0
        self._rehearsed = False
        self._ruling = Ruling()

    def loaded(self) -> None:
        if self._ruling.drop:  # only then were the frozen tensors read again
            self._frozen = _checksums(self._state.frozen())
        self._ruling = Ruling(careful_until=self._ruling.careful_until)
        self._start_over()

    def for_joiner(self) -> dict[str, Any]:
        return {"checksums": self._committed, "careful_until": self._ruling.careful_until}

    def healed(self, donor: dict[str, Any]) -> None:
        self._ruling = Ruling(careful_until=donor["careful_until"])
        self._start_over()
        self._with_optimizer = donor["checksums"].keys() == self._committed.keys()
        self._changed = differing([self._committed, donor["checksums"]])
        self._inherited = bool(self._changed)

    def _start_over(self) -> None:
        self._committed = self._current = self._measure(with_optimizer=True)
        self._changed, self._with_optimizer = [], True
        self._doubted = self._inherited = self._uncompared = False

    @contextlib.contextmanager
    def around_update(self, *, last: bool) -> Generator[None]:
        started_s = time.monotonic()
        step = self._ledger.state.step + 1
        thorough = self._careful or self._cheap
        if thorough:
            self._find_changes(with_optimizer=True)
        expected = self._state.rehearse() if self._careful else []
        self._rehearsed = bool(expected)
        yield
        whole = thorough or self._cheap_optimizer or self._optimizer_due(step)
        self._current = self._measure(with_optimizer=whole) if last or thorough else {}
        if hash_each(tensor for tensor, _ in expected) != [value for _, value in expected]:
            self._doubted = True
        if last:
            before = [self._committed[name] for name in self._state.weights()]
            self._parent = _digest([before, self._frozen])
            self._committed = self._current
            self._uncompared = True
            self._with_optimizer = whole
            self._bad_heals = 0
            self._update_s = time.monotonic() - started_s

    def refused(self) -> None:
        self._current, self._doubted = self._committed, False

    def flaw(self) -> str:
        self._check(with_optimizer=True)
        return self._ruling.cause

    def verify(self) -> None:
        self._check(with_optimizer=self._cheap_optimizer or self._careful)
        self.raise_if_found()

    def raise_if_found(self) -> None:
        if self._ruling.drop:
            raise StateCorrupt(self._ruling)

    def verify_if_cheap(self) -> None:
        if self._cheap:
            self.verify()

    def compare(self) -> bool:
        if self._uncompared and self._ask_for_ruling(at_exit=False):
            self._uncompared = self._doubted = False
            self.raise_if_found()
        return not self._uncompared

    def compare_for_exit(self) -> None:
        if (self._uncompared or not self._with_optimizer) and not self.flaw():
            self._committed = self._current = self._current | _checksums(self._state.optimizer())
            self._ask_for_ruling(at_exit=True)

    @property
    def _careful(self) -> bool:
        """The groups have differed lately, so naming one is worth a slower update."""
        return self._ledger.state.step < self._ruling.careful_until

    def _check(self, *, with_optimizer: bool) -> None:
        if self._ruling.drop:
            return
        self._find_changes(with_optimizer=with_optimizer)
        by_rank = self._link.gather((self._changed[:1], self._inherited))
        for rank, (changed, inherited) in enumerate(by_rank):
            if changed:
                return self._report(changed[0], rank, inherited=inherited)

    def _ask_for_ruling(self, *, at_exit: bool) -> bool:
        ledger, state = self._ledger, self._ledger.state
        doubted = self._doubted or bool(self._changed)
        own = (self._committed | self._frozen, self._parent, doubted)
        checksums, parents, doubts = zip(*self._link.gather(own), strict=True)
        if at_exit:
            parent = "exit"
        elif self._state.one_update:
            parent = _digest(parents)
        else:
            parent = ""
        request = CompareRequest(
            ledger.client.member,
            state.step,
            state.version.history_id,
            checksums=_combined(checksums),
            parent=parent,
            doubted=any(doubts),
            platform=self._platform,
            participants=state.tail.participants if state.tail else 1,
            patience_s=PEER_PATIENCE * max(1.0, self._update_s),
            rehearsed=self._rehearsed,
            at_exit=at_exit,
            rank_digests=[_digest(sorted(of_rank.items())) for of_rank in checksums],
        )

        def ask() -> Ruling | str | None:
            try:
                return ledger.client.compare(request)
            except RoleUnreachable as e:
                return str(e)

        while (answer := self._link.ask(ask)) is None:
            ledger.phases.enter(ledger.phases.phase)  # the ledger bounds this wait
        if isinstance(answer, str):
            what = "state not compared" if at_exit else "commit not reported"
            ev.emit(ledger.events, ev.Warn, cause=f"{what}: {answer}", step=state.step)
            return False
        self._ruling = answer
        return True

    def _report(self, tensor: str, rank: int, *, inherited: bool) -> None:
        step = self._ledger.state.step
        cause = f"{tensor} on rank {rank} differs from its checksum of step {step}"
        cause += ", as it came from a peer" if inherited else ", so it has changed in memory"
        logger.error("%s", cause)
        if inherited:
            self._bad_heals += 1
        excused = inherited and self._bad_heals == 1
        request = CorruptRequest(self._ledger.client.member, step, tensor, rank, cause, excused)
        self._ruling = self._link.ask(functools.partial(self._tell_ledger, request))

    def _tell_ledger(self, request: CorruptRequest) -> Ruling:
        try:
            return self._ledger.client.corrupt(request)
        except (RoleUnreachable, RoleRefused, JobFailed):
            ev.emit(self._ledger.events, ev.Warn, cause=request.cause, step=request.step)
            return Ruling(drop=True, cause=request.cause)

    def _find_changes(self, *, with_optimizer: bool) -> None:
        if self._current and not self._changed:
            expected = self._current | self._frozen
            live = self._tensors(with_optimizer=with_optimizer)
            found = _checksums({name: t for name, t in live.items() if name in expected})
            self._changed = differing([found, expected]) or self._state.tower_changes()

    def _measure(self, *, with_optimizer: bool) -> Checksums:
        optimizer = self._state.optimizer() if with_optimizer else {}
        return _checksums({**self._state.weights(), **optimizer})

    def _tensors(self, *, with_optimizer: bool) -> Tensors:
        optimizer = self._state.optimizer() if with_optimizer else {}
        return {**self._state.weights(), **optimizer, **self._state.frozen()}

    def _is_cheap(self, tensors: Tensors) -> bool:
        on_host = sum(t.nbytes for t in tensors.values() if t.device.type == "cpu")
        return self._link.all_agree(on_host <= CHEAP_BYTES)


def _checksums(tensors: Tensors) -> Checksums:
    return dict(zip(tensors, hashes(tensors), strict=True))


def _combined(by_rank: tuple[Checksums, ...]) -> Checksums:
    """One checksum for all shards of each tensor."""
    total: Checksums = {}
    for checksums in by_rank:
        for name, value in checksums.items():
            total[name] = (3 * total.get(name, 0) + value) % MODULUS
    return total


def _digest(value: object) -> str:
    return xxh3_64_hexdigest(repr(value).encode())
