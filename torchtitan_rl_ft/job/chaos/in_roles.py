"""Wrappers that make a trainer or an engine compute wrongly or slowly, as a bad device would.

`site/` applies them on import, possibly in a fork server, so they read the environment only when
they are called. Each call looks for orders (orders.py). They use only the methods of the tensors
that they meet, which work on any device.
"""

from __future__ import annotations

import contextlib
import functools
import math
import os
import random
import sys
import time
from collections.abc import Callable, Generator, Iterable
from typing import Any

import psutil

from torchtitan_rl_ft.base.events import types as ev
from torchtitan_rl_ft.base.events.jsonl import JsonlTail
from torchtitan_rl_ft.base.events.log import EventLog, Kind, read_event
from torchtitan_rl_ft.base.run_folder import RUN_ENV, ProcessId, RunFolder
from torchtitan_rl_ft.job.chaos.orders import Orders, Position, lasts
from torchtitan_rl_ft.job.chaos.plan import BATCH, Fault, Site, When
from torchtitan_rl_ft.models.platform.patching import patch

Locate = Callable[[], tuple[set[str], Position]]
"""Returns the targets that mean this process, and its position."""


def striking(site: Site, locate: Locate) -> list[Fault]:
    """The faults that strike `site` of this process now. Logs those that do so the first time."""
    run = os.environ.get(RUN_ENV)
    if not run:
        return []
    folder, found = RunFolder(run), []
    orders = Orders(folder)
    with contextlib.suppress(OSError):  # storage may be failing too; the order then waits
        for name, fault in orders.read().items():
            if fault.site is not site:
                continue
            targets, now = locate()
            if fault.target not in targets:
                continue
            due = fault.moment.when is not When.IN_STEP or now.step >= fault.moment.number
            if due and orders.first_strike(name) is None and orders.claim(name, now):
                found.append(fault)
                _log(folder, name, fault, now)
                continue
            first = orders.first_strike(name)
            if first and lasts(fault, first, now):
                found.append(fault)
    return found


def _log(folder: RunFolder, order: str, fault: Fault, now: Position) -> None:
    """The victim writes the event, so that the fault's effects follow it in the log."""
    log = EventLog(folder.events, run=folder.path.name, role="chaos", name="chaos", attempt=0)
    with contextlib.closing(log):
        ev.emit(
            log,
            ev.Chaos,
            phase="inject",
            cause=fault.line,
            fault=str(fault.kind),
            subject=fault.target,
            step=now.step,
            pid=now.process.pid,
            start_time=now.process.start_time,
            order=order,
        )


@contextlib.contextmanager
def _throttled(locate: Locate) -> Generator[None]:
    """Make the block take longer by the factor of a `throttle` fault, if one strikes."""
    faults, began_s = striking(Site.SPEED, locate), time.monotonic()
    yield
    if faults:
        cuda = sys.modules["torch"].cuda
        if cuda.is_initialized():
            cuda.synchronize()
        time.sleep((max(f.strength for f in faults) - 1) * (time.monotonic() - began_s))


# Trainers ---------------------------------------------------------------------------------------


@functools.cache
def wrap_trainer(rl_trainer: Any) -> None:
    """Patch the module `trainer.rl_trainer`."""
    cls, attempts = rl_trainer.RLFaultTolerantTrainer, rl_trainer.builder.Attempt
    learners = rl_trainer.builder.Learner
    accumulate, forward_backward = attempts.accumulate, cls.forward_backward
    update = learners.update

    def accumulate_wrongly(attempt: Any, batch: Any, *args: Any, **kwargs: Any) -> Any:
        result = accumulate(attempt, batch, *args, **kwargs)
        gradients = _shards(p.grad for p in attempt.parameters)
        if gradients:
            for fault in striking(Site.GRADIENT, lambda: _rank(attempt.model, batch.batch_id)):
                corrupt_gradients(gradients, fault)
        return result

    def forward_backward_slowly(trainer: Any, *args: Any, **kwargs: Any) -> Any:
        if not hasattr(trainer, "loop"):  # the warm-up, in which a standby has no name yet
            return forward_backward(trainer, *args, **kwargs)
        with _throttled(lambda: _rank(trainer)):
            return forward_backward(trainer, *args, **kwargs)

    def update_wrongly(learner: Any) -> Any:
        trainer, window = learner.model, learner.window
        owner, name = (window, "outer_step") if window else (trainer.optimizers, "step")
        with _followed_by(owner, name, lambda: _flip_state(trainer, Site.UPDATE)):
            result = update(learner)
        _flip_state(trainer, Site.WEIGHTS)
        _flip_state(trainer, Site.OPTIMIZER)
        return result

    attempts.accumulate = accumulate_wrongly
    cls.forward_backward, learners.update = forward_backward_slowly, update_wrongly


def _rank(trainer: Any, batch: int = 0) -> tuple[set[str], Position]:
    """Return the targets that mean this rank, and its position. Rank 0 also stands for its
    group."""
    group, rank = f"trainer-{trainer.ft_manager.replica_id}", int(os.environ.get("RANK", "0"))
    targets = {f"{group}.{rank}", *([] if rank else [group, BATCH])}
    return targets, Position(ProcessId.current(), trainer.train_state.step + 1, batch, time.time())


@contextlib.contextmanager
def _followed_by(owner: Any, method: str, then: Callable[[], None]) -> Generator[None]:
    """Inside the block, call `then` after each call of a method."""
    call = getattr(owner, method)

    def call_both(*args: Any, **kwargs: Any) -> Any:
        result = call(*args, **kwargs)
        then()
        return result

    setattr(owner, method, call_both)
    try:
        yield
    finally:
        setattr(owner, method, call)


def _flip_state(trainer: Any, site: Site) -> None:
    """Flip a bit in the weights or the optimizer's state, if a fault strikes there."""
    for fault in striking(site, lambda: _rank(trainer)):
        flip(_state(trainer, site), trainer.train_state.step, int(fault.strength))


def _state(trainer: Any, site: Site) -> list[Any]:
    """Return this rank's tensors at a site."""
    if site is not Site.OPTIMIZER:
        return _shards(trainer.loop.attempt.parameters)
    outer = trainer.state.state_dict()["outer"]  # what the groups share in semi-sync
    return _shards(outer.values()) or _shards(trainer.state.optimizer_tensors())


def _shards(tensors: Iterable[Any]) -> list[Any]:
    """This rank's parts of `tensors`, without empty ones and scalars."""
    local = (getattr(t, "_local_tensor", t).detach() for t in tensors if t is not None)
    return [t for t in local if t.ndim and t.numel()]


def _element(tensors: list[Any], index: int) -> Any:
    """A view of one element, in the middle of the model."""
    tensor = tensors[len(tensors) // 2]
    return tensor[tuple(index % size for size in tensor.shape)]


def corrupt_gradients(gradients: list[Any], fault: Fault) -> None:
    """Scale all gradients, or overwrite one element, as the fault says."""
    if fault.effect == "factor":
        for gradient in gradients:
            gradient.mul_(fault.strength)
    else:
        _element(gradients, 0).fill_(math.nan if fault.effect == "nan" else fault.strength)


def flip(tensors: list[Any], index: int, bit: int) -> None:
    """Flip one bit of one element. Bits are numbered as in float32. In bfloat16, those below 16
    mean its lowest."""
    octets = _element(tensors, index).unsqueeze(0).view(sys.modules["torch"].uint8)
    octet, bit = divmod(max(0, bit - 32 + 8 * len(octets)), 8)
    octets[octet] ^= 1 << bit


# Engines ----------------------------------------------------------------------------------------


def wrap_sampler(sampler: Any) -> None:
    """Patch the module `sglang.srt.layers.sampler`, which runs outside CUDA graphs."""
    forward = sampler.Sampler.forward

    def forward_wrongly(self: Any, logits_output: Any, *args: Any, **kwargs: Any) -> Any:
        for fault in striking(Site.LOGITS, _engine):
            logits_output.next_token_logits = wrong_logits(logits_output.next_token_logits, fault)
        return forward(self, logits_output, *args, **kwargs)

    patch(sampler.Sampler, "forward", forward_wrongly)


def wrap_model_runner(model_runner: Any) -> None:
    """Patch the module `sglang.srt.model_executor.model_runner`."""
    forward = model_runner.ModelRunner.forward

    def forward_slowly(*args: Any, **kwargs: Any) -> Any:
        with _throttled(_engine):
            return forward(*args, **kwargs)

    patch(model_runner.ModelRunner, "forward", forward_slowly)


def wrong_logits(logits_BV: Any, fault: Fault) -> Any:
    """Return the logits shifted along the vocabulary, or with noise."""
    if fault.effect == "shift":
        return logits_BV.roll(int(fault.strength), -1)
    return logits_BV + fault.strength * _noise(logits_BV.shape[-1]).to(logits_BV)


@functools.cache
def _noise(size: int) -> Any:
    """The same in every pass and rank, because the ranks of an engine must sample alike."""
    draw = random.Random(0)
    return sys.modules["torch"].tensor([draw.gauss() for _ in range(size)], device="cpu")


class _EngineView:
    """An engine knows neither its name nor the step, so it reads them from the run's events."""

    def __init__(self, run: str, pid: int) -> None:
        self._tail = JsonlTail(RunFolder(run).events, parse=read_event)
        pids = [pid, *(parent.pid for parent in psutil.Process(pid).parents())]
        self._ancestors = {(p.pid, p.start_time): p for p in map(ProcessId.of, pids)}
        self._name, self._server = "", ProcessId.current()
        self._committed = self._sealed = 0

    def locate(self) -> tuple[set[str], Position]:
        """Read the new events, and return this engine's name and its position."""
        for line in self._tail:
            kind, data = line.get("kind"), line.get("data", {})
            name = str(data.get("subject", line.get("name")))
            server = self._ancestors.get((data.get("pid"), data.get("start_time")))
            if kind == Kind.SPAWN and server and name.startswith("engine-"):
                self._name, self._server = name, server
            elif kind == Kind.COMMIT or (kind, line.get("phase")) == (Kind.RUN, "start"):
                self._committed = int(line.get("step") or 0)
            self._sealed += kind == Kind.SEAL
        return {self._name}, Position(self._server, self._committed + 1, self._sealed, time.time())


_view_of = functools.cache(_EngineView)


def _engine() -> tuple[set[str], Position]:
    return _view_of(os.environ[RUN_ENV], os.getpid()).locate()
