"""Lets a lone replica group restart from its last step instead of its last checkpoint.

    commit -> publish -> remove the older buffer's label -> copy the state -> write the label

A memory snapshot is a host copy (host_copy.py) with a label, in memory that the supervisor or the
group's place holds. The label has the version, the checksums, and the state that is no tensor. A
replacement loads the newest version that all of its ranks have, that the ledger accepts, and whose
checksums hold. It changes nothing before it knows all three.

Nearly all of a snapshot's time is the copy itself and, on a CPU, the hash of the optimizer's state.
The first use of each buffer takes several times as long, because it maps the pages.
"""

from __future__ import annotations

import os
import pickle
import resource
import socket
import time
import weakref
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, replace
from typing import Any

import psutil
import torch

from torchtitan_rl_ft.base.events import types as ev
from torchtitan_rl_ft.base.host.memory import available_bytes, open_held_memory
from torchtitan_rl_ft.base.version import Version
from torchtitan_rl_ft.config.planning.host_copies import ROOM_PER_COPY, CopyUses
from torchtitan_rl_ft.config.planning.text import amount
from torchtitan_rl_ft.trainer.checkpoint.host_copy import Buffer, HostCopy, Tensors, size_of
from torchtitan_rl_ft.trainer.guards.state_hashes import hash_each, hashes
from torchtitan_rl_ft.trainer.process.long_work import long_work
from torchtitan_rl_ft.trainer.step.ledger import GroupLedger

HYSTERESIS = 1.2
"""A copy that exists is kept until the memory is this much too small for it."""


@dataclass(frozen=True)
class _Label:
    version: Version
    layout: str
    checksums: dict[str, int]
    parts: dict[str, Any]
    loads: int = 0


class MemorySnapshots:
    """Also chooses the buffers of `copy` for its other uses. All calls are collective."""

    def __init__(
        self,
        copy: HostCopy,
        uses: CopyUses,
        ledger: GroupLedger,
        parts: Mapping[str, Any],
        checksums: Callable[[], Mapping[str, int]],
    ) -> None:
        """`parts` are the `Stateful`s with the rest of the state. `checksums` returns those that
        the guards took at the commit, so a tensor that has changed since is never restored."""
        self._copy, self._uses, self._ledger, self._link = copy, uses, ledger, ledger.link
        self._parts, self._checksums = parts, checksums
        self._file = self._open() if uses.restarts else None
        self._uses = replace(uses, restarts=self._file is not None)
        most = len(ROOM_PER_COPY)
        self._buffers = [Buffer(self._file, most * self._link.rank + i) for i in range(most)]
        copy.buffers = self._buffers[:1]
        self._why_none = ""
        self.unsaved = False
        """Whether the last `restore` gave a later step than the checkpoint has."""

    def after_commit(self) -> None:
        """Take a snapshot, and see to it that the next step finds a free buffer."""
        ledger, copy = self._ledger, self._copy
        if self._uses.wanted == self._uses.required:
            return
        alone = ledger.state.tail is None or ledger.state.tail.participants == 1
        uses = self._uses if alone else replace(self._uses, restarts=False)
        if self._link.all_agree(all(buffer.is_free for buffer in copy.buffers)):
            self._count_buffers(uses)
        elif not self._link.all_agree(any(buffer.is_free for buffer in copy.buffers)):
            if not self._uses.steps:
                return  # the snapshot stays at the step that is being saved
            assert ledger.saves is not None
            ledger.phases.enter("checkpoint")
            ledger.saves.finish(wait=True)
        if not self._uses.restarts:
            return
        if not alone:  # it was scaled up
            return self.erase("the group was not alone")
        ledger.phases.enter("memory_snapshot")
        with long_work(self._link):
            problem = self._first(self._write())
            if problem:
                self._turn_off(problem)
                self._keep(uses.required)

    def erase(self, why: str) -> None:
        self._why_none = why
        for buffer in self._buffers:
            buffer.remove_label()

    def restore(self, fallback_step: int) -> bool:
        """Load a snapshot of `fallback_step` or later. Returns False if none can be used."""
        self.unsaved = False
        if not self._uses.restarts:
            return False
        started_s, reasons = time.monotonic(), []
        labels = [(b, pickle.loads(label)) for b in self._buffers if (label := b.label())]
        own = {label.version: (buffer, label) for buffer, label in labels}
        versions = list(dict.fromkeys(v for rank in self._link.gather(list(own)) for v in rank))
        versions.sort(key=lambda version: -version.step)
        answer = self._link.ask(lambda: self._ledger.client.restorable(versions))
        for version, why in zip(versions, answer.objections, strict=True):
            if version.step < fallback_step:
                why = why or "the checkpoint is newer"
            why = why or self._first("" if version in own else "it is torn or lost")
            why = why or self._first(self._flaw(*own[version]))
            if not why:
                self._load(*own[version])
                self.unsaved = version.step > fallback_step
                self._report("restored", version.step, reasons, started_s)
                return True
            reasons.append(f"step {version.step}: {why}")
            if version in own:
                own[version][0].remove_label()
        if answer.tip.step > fallback_step:
            lost = "it is torn or was released" if self._held_bytes() else "this node has none"
            self._report("unusable", fallback_step, reasons or [self._why_none or lost], started_s)
        return False

    def _open(self) -> int | None:
        file, problem = None, ""
        try:
            file = open_held_memory()
            if file is not None:  # None in a role that was started by hand
                weakref.finalize(self._copy, os.close, file)
        except OSError as e:
            problem = str(e)
        problem = self._first(problem)
        if problem:
            self._turn_off(problem)
        return file if self._link.all_agree(file is not None) else None

    def _count_buffers(self, uses: CopyUses) -> None:
        """Follow the free memory, which other roles and longer samples take over time."""
        live = self._copy.live()
        nbytes, host = size_of(live), socket.gethostname()
        private = sum(nbytes for b in self._buffers if b.tensors and b.file is None)
        in_file = [b for b in self._buffers if b.file is not None and (b.tensors or b.label())]
        shared = nbytes * len(in_file)
        by_rank = self._link.gather((host, (nbytes, private, shared, _freed_since_peak(live))))
        here = [sizes for node, sizes in by_rank if node == host]
        nbytes, private, shared, freed = (sum(column) for column in zip(*here, strict=True))
        held = self._held_bytes(known=shared) + private
        room = available_bytes() + held - freed
        kept = min(held // nbytes, uses.count(nbytes, int(HYSTERESIS * room)))
        count = max(kept, uses.count(nbytes, room))
        count, host, nbytes, room = min(self._link.gather((count, host, nbytes, room)))
        self._keep(count)
        if uses.restarts and not count:
            self._turn_off(
                f"one of {amount(nbytes)} needs {amount(int(ROOM_PER_COPY[0] * nbytes))} of free "
                f"memory, and {host} has {amount(max(0, room))}"
            )

    def _keep(self, count: int) -> None:
        """Use the `count` most recent buffers, and release the others."""
        copy = self._copy
        buffers = [*(b for b in self._buffers if b not in copy.buffers), *copy.buffers]
        for buffer in buffers[: len(buffers) - count]:
            buffer.release(size_of(copy.live()))
        copy.buffers = buffers[-max(1, count) :]
        if not count:
            copy.changed()

    def _write(self) -> str:
        """Returns what has prevented it."""
        checksums = dict(self._checksums())
        unknown = {name: t for name, t in self._copy.live().items() if name not in checksums}
        self._copy.changed()
        parts = {name: part.state_dict() for name, part in self._parts.items()}
        try:
            buffer = self._copy.take()
            if buffer.problem:
                return buffer.problem
            checksums.update(zip(unknown, hashes(unknown), strict=True))
            label = _Label(self._ledger.state.version, _layout(buffer.tensors), checksums, parts)
            buffer.set_label(pickle.dumps(label))
        except OSError as e:
            return str(e)
        self._why_none = ""
        return ""

    def _flaw(self, buffer: Buffer, label: _Label) -> str:
        if label.layout != _layout(live := self._copy.live()):
            return "it has other tensors"
        buffer.allocate(live)
        norms: dict[str, torch.Tensor] = {}  # they arrive with the hashes

        def on_device() -> Iterator[torch.Tensor]:
            for name, tensor in live.items():
                copy = buffer.tensors[name].to(tensor.device, non_blocking=True)
                if copy.is_floating_point() and copy.numel():
                    norms[name] = copy.norm().to("cpu", non_blocking=True)
                yield copy

        for name, checksum in zip(live, hash_each(on_device()), strict=True):
            if checksum != label.checksums[name]:
                return buffer.problem or f"{name} differs from its checksum"
            if name in norms and not norms[name].isfinite():
                return f"{name} is not finite"
        return ""

    def _load(self, buffer: Buffer, label: _Label) -> None:
        for name, part in self._parts.items():
            part.load_state_dict(label.parts[name])
        self._copy.buffers = [buffer]  # until the next commit counts them
        self._copy.put_back(buffer)
        buffer.set_label(pickle.dumps(replace(label, loads=label.loads + 1)))
        if label.loads:  # a group that keeps dying in one step may lack memory
            self._keep(max(self._uses.required, len(self._buffers) - label.loads))

    def _held_bytes(self, known: int = 0) -> int:
        """Of all ranks on this node. The file always has holes. Where the kernel counts them as
        memory, as gVisor does, the result is `known`."""
        if self._file is None:
            return 0
        stat = os.fstat(self._file)
        return stat.st_blocks * 512 if stat.st_blocks * 512 < stat.st_size else known

    def _first(self, problem: str) -> str:
        """The problem of the first rank that has one."""
        by_rank = enumerate(self._link.gather(problem))
        return next((f"{text} on rank {rank}" for rank, text in by_rank if text), "")

    def _turn_off(self, why: str) -> None:
        self._uses = replace(self._uses, restarts=False)
        cause = (
            f"no memory snapshots: {why}. A restart trains all steps since the last checkpoint "
            "again; recovery.memory_snapshot = false silences this"
        )
        ev.emit(self._ledger.events, ev.Warn, cause=cause)

    def _report(self, phase: str, step: int, reasons: list[str], started_s: float) -> None:
        ev.emit(
            self._ledger.events,
            ev.MemorySnapshot,
            phase=phase,
            step=step,
            cause="; ".join(reasons) or None,
            seconds=round(time.monotonic() - started_s, 3),
        )


def _layout(tensors: Tensors) -> str:
    return repr([(name, t.dtype, tuple(t.shape)) for name, t in tensors.items()])


def _freed_since_peak(live: Tensors) -> int:
    """The host memory that the next step's gradients and activations will take again."""
    if not all(t.is_cpu for t in live.values()):
        return 0
    peak = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * 1024
    return max(0, peak - psutil.Process().memory_info().rss)
