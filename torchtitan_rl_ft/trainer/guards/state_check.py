"""Keeps a corrupt training state from being trained on, published or saved.

    optimizer step -> checksums -> the ledger compares the groups' (journal/replicas.py)
                          |
                          +------> verified again after a publish or save has read the state,
                                   and before the next gradients leave the group

There are two checks. The *comparison* of all groups' checksums finds a wrong optimizer update. The
*verification* of a group's tensors against its own checksums finds a change between two updates,
such as a flipped bit, and needs no second group. A group with a corrupt state drops it, and gets a
new one as a restarted process would.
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

from torchtitan_rl_ft.base.events import types as ev
from torchtitan_rl_ft.base.liveness.thresholds import PEER_PATIENCE
from torchtitan_rl_ft.base.rpc.client import RoleRefused, RoleUnreachable
from torchtitan_rl_ft.journal.messages import CompareRequest, CorruptRequest, Ruling
from torchtitan_rl_ft.journal.replicas import differing
from torchtitan_rl_ft.trainer.errors import JobFailed
from torchtitan_rl_ft.trainer.guards.state_hashes import MODULUS, hash_each, hashes, platform_of
from torchtitan_rl_ft.trainer.guards.update_rehearsal import Expected
from torchtitan_rl_ft.trainer.step.ledger import GroupLedger

logger = logging.getLogger(__name__)

Tensors = Mapping[str, torch.Tensor]
Checksums = dict[str, int]

CHEAP_BYTES = 64 << 20
"""A state with at most this many bytes in host memory is cheap: hashing it takes a few
milliseconds, so it is checked more often. Tensors on a GPU always count as cheap."""


class StateCorrupt(Exception):
    """Raised when this group must not use its training state any more. All of its ranks raise it
    together.

    `persistent` says that the group must exit, instead of loading a new state.
    """

    def __init__(self, ruling: Ruling) -> None:
        super().__init__(ruling.cause)
        self.persistent = ruling.leave


@dataclass(frozen=True, kw_only=True)
class Replicated:
    """Gives access to this rank's shards of the state that must be equal in all groups. Tensors are
    keyed by name."""

    weights: Callable[[], Tensors]
    optimizer: Callable[[], Tensors]
    frozen: Callable[[], Tensors]
    """Returns the tensors that come from files and are never trained: LoRA's base model and the KL
    reference."""
    tower_changes: Callable[[], list[str]]
    """Returns the names of the vision tower's tensors that have changed. The tower is checked
    separately, because a rank loads it only when it needs it."""
    rehearse: Callable[[], Expected]
    """Computes the next optimizer update on copies, and returns each tensor with the checksum that
    it should have after the real update."""
    one_update: bool
    """Whether a step has a single optimizer update, so that all its gradients come from the
    previous step's weights. Only then can checksums show that those weights were equal in all
    groups."""


class StateCheck:
    """The hooks through which the trainer has its state checked. All ranks of a group make the same
    calls.

    This base class checks nothing, and is used when the checks are turned off. `ChecksumCheck`
    implements them.
    """

    def loaded(self) -> None:
        """Accept the current state as correct. Call this after loading it from a checkpoint or the
        initial weights."""

    def for_joiner(self) -> dict[str, Any]:
        """Return this group's checksums, to send along with its state in a heal. The receiving
        group passes them to `healed`."""
        return {}

    def healed(self, donor: dict[str, Any]) -> None:
        """Check a state that was just copied from a peer against `donor`, the result of that peer's
        `for_joiner`.

        A mismatch is reported by the next verification.
        """

    def around_update(self, *, last: bool) -> contextlib.AbstractContextManager[None]:
        """Return a context for one optimizer update, at whose end the new checksums are taken.

        `last` says that this is the step's last update, whose result the groups compare.
        """
        return contextlib.nullcontext()

    def refused(self) -> None:
        """Go back to the checksums of the last commit. Call this when a step was abandoned, and its
        updates are undone."""

    def flaw(self) -> str:
        """Verify the whole state for a save, and return what is wrong with it, or "" if nothing is.

        Unlike `verify`, this does not raise `StateCorrupt`. A later `raise_if_found` does.
        """
        return ""

    def raise_if_found(self) -> None:
        """Raise `StateCorrupt` if an earlier call has found the state to be corrupt."""

    def verify(self) -> None:
        """Check that the weights still match their checksums, and raise `StateCorrupt` if they do
        not.

        The optimizer's state is included if hashing it is cheap, or if the groups' checksums have
        differed in a recent step.
        """

    def verify_if_cheap(self) -> None:
        """Call `verify` only if the state is cheap to hash. Use this where a later check would also
        prevent any harm."""

    def compare(self) -> bool:
        """Have the ledger compare the last update's checksums with the other groups', unless it
        already has.

        Returns:
            True once the comparison is done, or False if the ledger is unreachable.

        Raises:
            StateCorrupt: The ledger has ruled that this group must drop its state.
        """
        return True

    def compare_for_save(self) -> None:
        """Before a save by time or at an exit, compare what the last comparison has left out, such
        as a large optimizer state.

        If the comparison finds a fault, a later call of `flaw` returns it.
        """


class ChecksumCheck(StateCheck):
    """Implements `StateCheck` with a checksum of each tensor."""

    def __init__(
        self, state: Replicated, ledger: GroupLedger, optimizer_due: Callable[[int], bool]
    ) -> None:
        """`optimizer_due(step)` says whether the optimizer's state is hashed after that step, even
        if that is not cheap."""
        self._state, self._ledger, self._link = state, ledger, ledger.link
        self._optimizer_due = optimizer_due
        self._cheap_optimizer = self._is_cheap(state.optimizer())
        self._cheap = self._is_cheap(self._tensors(with_optimizer=True))
        self._platform = platform_of(next(iter(state.weights().values())).device)
        self._frozen = _checksums(state.frozen())
        self._committed: Checksums = {}
        """This rank's checksums as of the last commit."""
        self._current: Checksums = {}
        """The checksums that the tensors should have now. They differ from `_committed` only
        between the updates of one step, and are empty if they were not taken there."""
        self._parent = ""
        """A digest of the weights from which the last committed step started. It shows the ledger
        whether all groups computed that step's gradients from the same weights."""
        self._changed: list[str] = []
        """The names of the tensors that this rank has found changed. The other ranks learn of them
        at the next verification."""
        self._doubted = False
        """Whether an optimizer update has given another result than the same update on copies of
        the tensors. If the groups then differ, this points to this group as the wrong one."""
        self._inherited = False
        """Whether the state was already corrupt when it arrived from a peer."""
        self._uncompared = False
        """Whether the last update still has to be compared with the other groups'."""
        self._with_optimizer = False
        """Whether the checksums of the optimizer's state were included for the last commit. If not,
        that state is compared before a save by time or at an exit."""
        self._bad_heals = 0
        """How often a corrupt state has arrived from a peer since the last commit."""
        self._update_s = 0.0
        self._rehearsed = False
        self._ruling = Ruling()

    def loaded(self) -> None:
        # The frozen tensors are read from their files again only after a corrupt state was dropped.
        if self._ruling.drop:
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
        """Take new checksums of the current state, and forget all earlier findings about it."""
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
        with self._timed():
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

    def compare_for_save(self) -> None:
        if (self._uncompared or not self._with_optimizer) and not self.flaw():
            self._committed = self._current = self._current | _checksums(self._state.optimizer())
            self._ask_for_ruling(at_exit=True)

    @property
    def _careful(self) -> bool:
        """Whether the groups' checksums have differed in a recent step. Each update is then
        computed twice, which is slower, but shows which group is the wrong one."""
        return self._ledger.state.step < self._ruling.careful_until

    def _check(self, *, with_optimizer: bool) -> None:
        """Verify the tensors on all ranks of the group, and report the first changed one to the
        ledger."""
        if self._ruling.drop:
            return
        self._find_changes(with_optimizer=with_optimizer)
        by_rank = self._link.gather((self._changed[:1], self._inherited))
        for rank, (changed, inherited) in enumerate(by_rank):
            if changed:
                return self._report(changed[0], rank, inherited=inherited)

    def _ask_for_ruling(self, *, at_exit: bool) -> bool:
        """Send the group's checksums to the ledger, wait for its comparison, and store its ruling.

        Returns False if the ledger is unreachable.
        """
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
            # The ledger is still waiting for other groups, and limits that wait itself. Report
            # progress meanwhile, so that this rank is not taken for hung.
            ledger.phases.enter(ledger.phases.phase)
        if isinstance(answer, str):
            what = "state not compared" if at_exit else "commit not reported"
            logger.info("step %d: %s: %s", state.step, what, answer)
            return False
        self._ruling = answer
        return True

    def _report(self, tensor: str, rank: int, *, inherited: bool) -> None:
        """Tell the ledger that a tensor on `rank` no longer matches its checksum, and store the
        ledger's ruling."""
        step = self._ledger.state.step
        cause = f"{tensor} on rank {rank} differs from its checksum of step {step}"
        cause += ", as it came from a peer" if inherited else ", so it has changed in memory"
        logger.error("%s", cause)
        if inherited:
            self._bad_heals += 1
        # The first corrupt state that arrives from a peer does not count as this group's error.
        excused = inherited and self._bad_heals == 1
        request = CorruptRequest(self._ledger.client.member, step, tensor, rank, cause, excused)
        self._ruling = self._link.ask(functools.partial(self._tell_ledger, request))

    def _tell_ledger(self, request: CorruptRequest) -> Ruling:
        """Return the ledger's ruling on a corrupt state. If the ledger gives none, rule that the
        state is dropped."""
        try:
            return self._ledger.client.corrupt(request)
        except (RoleUnreachable, RoleRefused, JobFailed):
            ev.emit(self._ledger.events, ev.Warn, cause=request.cause, step=request.step)
            return Ruling(drop=True, cause=request.cause)

    def _find_changes(self, *, with_optimizer: bool) -> None:
        """Hash this rank's tensors, and store the names of those that differ from their checksums
        in `_changed`."""
        if self._current and not self._changed:
            with self._timed():
                expected = self._current | self._frozen
                live = self._tensors(with_optimizer=with_optimizer)
                found = _checksums({name: t for name, t in live.items() if name in expected})
                self._changed = differing([found, expected]) or self._state.tower_changes()

    @contextlib.contextmanager
    def _timed(self) -> Generator[None]:
        started_s = time.monotonic()
        yield
        self._ledger.phases.count_part("checksums", time.monotonic() - started_s)

    def _measure(self, *, with_optimizer: bool) -> Checksums:
        optimizer = self._state.optimizer() if with_optimizer else {}
        return _checksums({**self._state.weights(), **optimizer})

    def _tensors(self, *, with_optimizer: bool) -> Tensors:
        optimizer = self._state.optimizer() if with_optimizer else {}
        return {**self._state.weights(), **optimizer, **self._state.frozen()}

    def _is_cheap(self, tensors: Tensors) -> bool:
        """Return whether these tensors are cheap to hash on every rank of the group. All ranks must
        call this."""
        on_host = sum(t.nbytes for t in tensors.values() if t.device.type == "cpu")
        return self._link.all_agree(on_host <= CHEAP_BYTES)


def _checksums(tensors: Tensors) -> Checksums:
    return dict(zip(tensors, hashes(tensors), strict=True))


def _combined(by_rank: tuple[Checksums, ...]) -> Checksums:
    """Combine the ranks' checksums of their shards into one checksum per tensor."""
    total: Checksums = {}
    for checksums in by_rank:
        for name, value in checksums.items():
            total[name] = (3 * total.get(name, 0) + value) % MODULUS
    return total


def _digest(value: object) -> str:
    return xxh3_64_hexdigest(repr(value).encode())
