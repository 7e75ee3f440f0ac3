"""Control episodes: repetitions of what an environment has done without an error.

If a control fails too, a failure is not the fault of its prompt. Controls are stored, so that a
resumed job has them from its start.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import logging
import math
import secrets
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from torchtitan_rl_ft.environments.asking import Cue
from torchtitan_rl_ft.environments.pool import EnvironmentPool, Instance, InstanceLost
from torchtitan_rl_ft.environments.protocol import Message
from torchtitan_rl_ft.files import read_if_exists, write_atomic
from torchtitan_rl_ft.liveness import clock

logger = logging.getLogger(__name__)

PER_OPERATION = 3
"""Of different prompts, because not every episode needs the sandbox."""

MAX_OPERATIONS = 64
SAVE_INTERVAL_S = 60.0


@dataclass(frozen=True)
class Control:
    row: dict[str, Any]
    seed: int
    prompt: list[Message]
    """What `reset` returned."""

    replies: list[Message]
    ends: bool
    """Whether `get_reward` follows."""

    cues: list[dict[str, Any]] = field(default_factory=list)
    """For an agent, the fields of the `Cue` of `reset` and of each reply."""

    async def play(
        self, pool: EnvironmentPool, calling: Callable[[], contextlib.AbstractContextManager[None]]
    ) -> InstanceLost | None:
        """Play it as a new episode, and return its failure. `calling` encloses the calls."""
        episode, same_task = secrets.token_hex(8), True
        cues = (Cue(**each) for each in self.cues)
        expected = next(cues, Cue()).expected

        async def reset(instance: Instance) -> list[Message]:
            with calling():
                return (await instance.reset(self.row, self.seed, expected))[0]

        try:
            with contextlib.ExitStack() as stack:
                instance, prompt = await pool.start(reset, fresh=True)
                stack.callback(instance.release)
                stack.enter_context(calling())
                same_task = not pool.mask.difference(self.prompt, prompt)
                for turn, reply in enumerate(self.replies, 1):
                    step = await instance.step(reply, episode, turn, next(cues, None))
                    if step.error:  # these replies caused none before
                        raise InstanceLost(f"step: {step.error}")
                    if step.done:
                        break
                if self.ends:
                    await instance.get_reward()
        except InstanceLost as e:
            # An environment that ignores its seed may refuse the replies to another task.
            return e if same_task or e.disconnected else None
        return None


class Controls:
    """The newest controls for each operation, such as `reset` or the call of one tool."""

    def __init__(self, path: Path) -> None:
        self._path, self._saved_s = path, -math.inf
        self._kept: dict[str, list[Control]] = {}
        self._added_s: dict[str, float] = {}
        self._saving = asyncio.Lock()
        try:
            for operation, stored in json.loads(read_if_exists(path) or "{}").items():
                self._kept[operation] = [Control(**each) for each in stored]
        except (ValueError, TypeError, AttributeError) as e:
            logger.warning("ignoring the damaged file %s: %s", path, e)

    def of(self, operations: Iterable[str]) -> list[Control]:
        return [control for each in operations for control in self._kept.get(each, ())]

    def added_s(self, operations: Iterable[str]) -> float:
        """Each of the operations has succeeded in an episode since this time."""
        return min(self._added_s.get(each, -math.inf) for each in operations)

    async def add(self, operation: str, control: Control) -> None:
        """Raises OSError."""
        if operation not in self._kept and len(self._kept) >= MAX_OPERATIONS:
            return
        old = self._kept.get(operation, [])
        new = [control, *(each for each in old if each.seed != control.seed)][:PER_OPERATION]
        self._kept[operation], self._added_s[operation] = new, clock.now()
        if len(new) > len(old) or clock.now() - self._saved_s > SAVE_INTERVAL_S:
            self._saved_s = clock.now()
            async with self._saving:
                await asyncio.to_thread(self._save, dict(self._kept))

    def discard(self, control: Control) -> None:
        for operation, kept in self._kept.items():
            self._kept[operation] = [each for each in kept if each is not control]

    def _save(self, kept: dict[str, list[Control]]) -> None:
        self._path.parent.mkdir(parents=True, exist_ok=True)
        write_atomic(self._path, json.dumps(kept, default=vars).encode())
