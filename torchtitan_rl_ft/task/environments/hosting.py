"""What a worker does for the pool. Each public method of `EnvironmentHost` is one request."""

from __future__ import annotations

import atexit
import base64
import contextlib
import gc
import inspect
import io
import pickle
from dataclasses import dataclass, field
from typing import Any

from torchtitan_rl_ft.base.run_format import from_upgrade
from torchtitan_rl_ft.config.derived.plugin_spec import PluginSpec
from torchtitan_rl_ft.config.errors import ConfigError
from torchtitan_rl_ft.task.environments import adapters, handover, names, results, seeding
from torchtitan_rl_ft.task.environments.adapters.agent import AgentEnvironment, StillRuns
from torchtitan_rl_ft.task.environments.adapters.trl import ToolEnvironment, has_snapshots
from torchtitan_rl_ft.task.environments.asking import Asking, Cue, ModelError, Rules, call_id
from torchtitan_rl_ft.task.environments.masking import Mask
from torchtitan_rl_ft.task.environments.protocol import Message
from torchtitan_rl_ft.task.plugins import loading
from torchtitan_rl_ft.task.plugins.awaiting import awaited, end_tasks, event_loop
from torchtitan_rl_ft.task.plugins.failures import failure
from torchtitan_rl_ft.task.plugins.load_errors import naming
from torchtitan_rl_ft.task.plugins.typed_json import Tag, join
from torchtitan_rl_ft.task.plugins.workers.ending import ending
from torchtitan_rl_ft.task.rewards.conventions import TRL, detect, uses_environments
from torchtitan_rl_ft.task.rewards.judge import Ticket
from torchtitan_rl_ft.task.rewards.worker import RewardWorker

Answer = dict[str, Any]


@dataclass
class Setup:
    source: dict[str, Any]
    """The arguments of `adapters.load`."""

    stateful: bool
    snapshots: bool
    max_chars: int
    rewards: list[str]
    reward_context: dict[str, Any]
    """The other arguments of `RewardWorker`."""

    replay_ignore: list[str] = field(default_factory=list)
    timeout_s: float = Asking.timeout_s
    gate: str = Asking.gate
    cleanup_s: float = 0.0
    rules: dict[str, Any] = field(default_factory=dict)
    """The fields of `Rules`."""

    frozen_groups: list[str] = field(default_factory=list)


class EnvironmentHost:
    _setup: Setup
    _mask: Mask

    def __init__(self) -> None:
        self._make: Any = None
        self._environment: Any = None
        self._rewards: dict[str, RewardWorker] = {}
        self._seed, self._playing = 0, False

    @property
    def agent(self) -> AgentEnvironment | None:
        return self._environment if isinstance(self._environment, AgentEnvironment) else None

    def load(self, **setup: Any) -> None:
        """Import what is not imported yet. This alone also runs in the template."""
        self._setup = Setup(**setup)
        ending.limit_s = self._setup.cleanup_s
        self._mask = Mask(self._setup.replay_ignore)
        seeding.seed(self._setup.reward_context["seed"])
        self._make = self._make or adapters.load(**self._setup.source)
        for spec in self._setup.rewards:
            loading.find("rl.reward", spec)

    def construct(self) -> None:
        if self._environment is None:
            with seeding.apart():
                self._environment = self._make()

    def describe(self, rewards: list[str]) -> Answer:
        self.construct()
        environment = self._environment
        if isinstance(environment, ToolEnvironment):
            has_reward, snapshots = environment.probe()
        else:
            has_reward = bool(getattr(environment, "has_reward", True))
            snapshots = has_snapshots(environment)
        hosted = [spec for spec in rewards if _needs_instance(spec)]
        for spec in hosted:
            self._reward(spec)
        return {"has_reward": has_reward, "snapshots": snapshots, "hosted": hosted}

    def reset(
        self,
        row: dict[str, Any],
        seed: int,
        expected: str = "",
        types: Tag = None,
        line: dict[str, Any] | None = None,
    ) -> Answer:
        row = join(row, types)
        names.take(names.PLAYING)
        self._seed, self._playing = seed, True
        seeding.seed(seed, 0)
        environment = self._environment
        if isinstance(environment, Asking):
            environment.cue, environment.mask = Cue(expected=expected), self._mask
            environment.timeout_s, environment.gate = self._setup.timeout_s, self._setup.gate
            environment.rules = Rules(**self._setup.rules)
            environment.ticket = Ticket(**line) if line else None
            environment.frozen_groups = self._setup.frozen_groups
        answer = results.of_reset(awaited(self._environment.reset(row, seed)))
        return answer | {"ask": self._ask(), "hash_seed": seeding.hash_seed()}

    def restore(self, snapshot: str) -> None:
        stream = io.BytesIO(base64.b64decode(snapshot))  # the run may have another format
        state, generators = from_upgrade("names:Unpickler")(stream).load()
        awaited(self._environment.load_state_dict(state))
        seeding.restore(generators)

    def step(self, message: Message, turn: int, file: str | None, cue: dict[str, Any]) -> Answer:
        if isinstance(self._environment, Asking):
            self._environment.cue = Cue(**cue)
            for n, call in enumerate(message.get("tool_calls") or ()):
                call["id"] = call_id(self._seed, cue["place"] or turn, n, call["function"])
        if file is None:
            return self._step(message, turn)
        # Serialized now, because the environment may change the message.
        key = [self._seed, turn, repr(message)]
        return handover.record(file, key, lambda: self._step(message, turn))

    def collect(self, message: Message, turn: int, file: str) -> Answer | None:
        """The result of this step from the worker of an earlier rollout process, if any."""
        answer = handover.collect(file, [self._seed, turn, repr(message)])
        if answer and answer["snapshot"]:
            self.restore(answer["snapshot"])
        return answer

    def get_reward(self) -> Answer:
        try:
            return results.of_reward(self._optional("get_reward"))
        except ModelError as e:
            # Not under "error", which means that the instance is lost.
            return {"reward": None, "model_error": " ".join(str(e).split())}

    def score(self, spec: str, request: dict[str, Any]) -> Answer:
        played = self._environment
        request["environments"] = [
            played.exposed if isinstance(played, ToolEnvironment) else played
        ]
        try:
            return {"score": self._reward(spec).answer(request)["scores"][0]}
        except (Exception, SystemExit) as e:  # the user's code; the episode must not run again
            return {"failure": failure(e)}

    def close(self) -> Answer:
        """With "spent", the agent has not returned yet, so the pool must end this worker."""
        if self._playing:
            self._playing = False
            try:
                self._optional("close")
            except StillRuns:
                return {"spent": True}
        names.take(names.IDLE)
        return {}

    def quit(self) -> None:
        """Run the clean-up of an interpreter that exits, each part even if another raises."""
        with contextlib.ExitStack() as stack:
            stack.callback(atexit._run_exitfuncs)
            stack.callback(self._forget)
            stack.callback(end_tasks, event_loop())
            while self._rewards:
                stack.callback(self._rewards.popitem()[1].close)
            if isinstance(self._environment, ToolEnvironment):
                stack.callback(self._environment.close_unused)
            self.close()

    def _forget(self) -> None:
        self._environment = None
        gc.collect()

    def _step(self, message: Message, turn: int) -> Answer:
        names.take(names.STEPPING)
        environment, snapshot = self._environment, None
        if not self._setup.stateful:  # there is no snapshot to carry the generators
            seeding.seed(self._seed, turn)
        answer = results.of_step(awaited(environment.step(message)))
        ask = None if answer["done"] else self._ask()
        answer |= {"ask": ask, "digest": self._mask.digest(answer["messages"])}
        cuts_all = not ask or not (environment.rules.serves or ask["opens"])
        for each in answer["messages"]:
            if cuts_all or each["role"] == "tool":
                each["content"] = results.shorten(each["content"], self._setup.max_chars)
        if self._setup.snapshots:
            state = awaited(environment.state_dict())
            try:
                snapshot = base64.b64encode(pickle.dumps((state, seeding.save()))).decode()
            except (pickle.PicklingError, TypeError, AttributeError) as e:
                raise results.BadResult(f"a state_dict() that can be pickled ({e})", state) from e
        calls = getattr(environment, "tool_outcomes", [])
        ending.check()  # the next rollout process must not collect an interrupted step
        names.take(names.PLAYING)
        return answer | {"snapshot": snapshot, "calls": calls}

    def _ask(self) -> dict[str, Any] | None:
        return vars(self._environment.ask) if isinstance(self._environment, Asking) else None

    def _reward(self, spec: str) -> RewardWorker:
        if spec not in self._rewards:
            with seeding.apart(), naming(spec):
                self._rewards[spec] = RewardWorker(spec, **self._setup.reward_context)
        return self._rewards[spec]

    def _optional(self, name: str) -> Any:
        method = getattr(self._environment, name, None)
        return awaited(method()) if method else None


def _needs_instance(spec: str) -> bool:
    try:
        with naming(spec):
            function = loading.find("rl.reward", spec)
    except ConfigError:
        if b"environments" in loading.source_of(PluginSpec.parse(spec)):
            raise
        return False  # it may need the job's own interpreter, which imports it next
    return uses_environments(function) and (inspect.isclass(function) or detect(function) is TRL)
