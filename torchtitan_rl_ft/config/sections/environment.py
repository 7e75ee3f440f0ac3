"""`[environment]`: multi-turn episodes."""

from __future__ import annotations

from dataclasses import dataclass, field, replace
from typing import Annotated, Any, Final, Literal

from torchtitan_rl_ft.base.run_format import from_upgrade
from torchtitan_rl_ft.config.derived.plugin_spec import reward_specs, split_library
from torchtitan_rl_ft.config.markers import (
    MUTABLE,
    NO_CREDENTIALS,
    OPERATIONAL,
    PLUGIN,
    PROGRAM,
    SELECTS_PROMPTS,
    SHAPES_REWARD,
    SHAPES_SAMPLES,
    SHAPES_SCORES,
    OnlyStored,
)
from torchtitan_rl_ft.config.policies import AgentPolicy
from torchtitan_rl_ft.config.ranges import NonNegativeInt, PositiveFloat, PositiveInt
from torchtitan_rl_ft.config.sections.data import TrainSet

LOWEST: Final = "lowest"
Penalty = float | Literal["lowest"]


@dataclass(kw_only=True, slots=True)
class EnvironmentSection:
    tools: Annotated[str | list[str], PLUGIN, SHAPES_REWARD] = ""
    """Functions that the model can call, as file.py:name or module:name, or a list of these
    (docs/reference/environments.md)."""

    factory: Annotated[str, PLUGIN, NO_CREDENTIALS, SHAPES_REWARD, SELECTS_PROMPTS] = ""
    """An environment with state: a class as file.py:name or module:name, textarena:ID, skyrl:ID,
    verifiers:ID, or the URL of an OpenEnv server."""

    agent: Annotated[str, PLUGIN, SHAPES_REWARD, SELECTS_PROMPTS] = ""
    """A function that plays an episode with an OpenAI or Anthropic client, as file.py:name or
    module:name."""

    endpoint_address: Annotated[str, OPERATIONAL, MUTABLE] = ""
    """HOST:PORT at which agents in containers or on other hosts reach their episodes, such as
    "172.17.0.1:8300" (docs/reference/agents.md#containers-and-other-hosts). Empty: each episode has
    a port on loopback."""

    options: Annotated[dict[str, Any], NO_CREDENTIALS, SHAPES_REWARD] = field(default_factory=dict)
    """Keyword arguments for the factory or the agent."""

    python: Annotated[str, OPERATIONAL, MUTABLE, PROGRAM] = ""
    """The Python interpreter that runs the environment. Empty: the job's own."""

    workers: Annotated[PositiveInt, OPERATIONAL, MUTABLE] = 256
    """Maximum number of episodes that run at the same time. Each has a process."""

    max_turns: Annotated[PositiveInt, SHAPES_SAMPLES, SHAPES_SCORES] = 16
    """Maximum number of replies in an episode."""

    max_reply_tokens: Annotated[NonNegativeInt, SHAPES_SAMPLES, SHAPES_SCORES] = 0
    """Maximum length of one reply. 0: what is left of rollout.max_response_tokens, which covers the
    replies and observations of a conversation."""

    max_episode_tokens: Annotated[NonNegativeInt, SHAPES_SAMPLES, SHAPES_SCORES] = 0
    """Maximum number of tokens in all replies of an episode, however often an agent begins a new
    conversation. 0: no limit besides the others."""

    max_observation_tokens: Annotated[PositiveInt, SHAPES_SAMPLES, SHAPES_SCORES] = 2048
    """Maximum length of one message from the environment, or of one tool result from an agent. The
    middle of a longer one is cut out."""

    max_calls: Annotated[PositiveInt, SHAPES_SAMPLES, SHAPES_SCORES] = 16
    """Maximum number of tool calls in one reply. Further calls are answered with an error."""

    timeout_s: Annotated[PositiveFloat, OPERATIONAL, MUTABLE] = 300.0
    """Seconds after which a call of the environment is interrupted, and counts as failed."""

    outage_timeout_s: Annotated[PositiveFloat, OPERATIONAL, MUTABLE] = 1800.0
    """Seconds for which the job waits while calls of a reward or the environment fail and no new
    sample is scored. Then it saves and ends, and a resume retries their prompts. Applies to every
    job."""

    error_reward: Annotated[Penalty | None, MUTABLE, SHAPES_REWARD, SHAPES_SCORES] = None
    """The reward of a sample on which a reward or the environment fails repeatedly: a number, or
    "lowest" for the lowest of its prompt group, and at most 0. An episode that reaches a limit
    without a reward also gets it. Applies to every job. None: failed calls are tried again and get
    no reward, and such an episode gets "lowest", or no reward if its agent has failed there."""

    timeout_reward: Annotated[Penalty | None, MUTABLE, SHAPES_REWARD, SHAPES_SCORES] = None
    """Like error_reward, for a call that times out repeatedly. None: error_reward applies."""

    recovery: Annotated[Literal["auto", "replay", "resume", "abandon"], OPERATIONAL, MUTABLE] = (
        "auto"
    )
    """What happens to an episode that loses its worker. "replay": repeat its calls on a new
    instance. "resume": continue from the journaled results. "abandon": give it no reward, and do
    not train on it. "auto": "resume" for functions, otherwise "replay"."""

    replay_ignore: Annotated[str | list[str], MUTABLE, SHAPES_SAMPLES] = ""
    """A regular expression, or a list of them, for text that may differ when an episode is
    repeated, such as a timestamp. The episode keeps the text that the model saw first."""

    keep_thinking: Annotated[bool, SHAPES_SAMPLES, SHAPES_SCORES] = False
    """Show the model its earlier replies to an agent as it sampled them, with thinking that the
    agent or the chat template drops. Training needs fewer tokens, but the model then sees another
    context than a server gives it."""

    ignore_parameters: Annotated[list[str], MUTABLE, SHAPES_SAMPLES] = field(default_factory=list)
    """Parameters of an agent's requests that the job treats as if they were not sent. It refuses
    any other that it cannot honor."""

    lenient: Annotated[bool, SHAPES_SAMPLES, OnlyStored()] = False
    """Selects another `policy`. Only a stored run that began so has it."""

    @property
    def policy(self) -> AgentPolicy:
        return from_upgrade("lenient_agents:POLICY") if self.lenient else AgentPolicy()

    def of_set(self, table: TrainSet) -> EnvironmentSection:
        """This section with the keys of one training set in place of its own."""
        own = table.replacements["environment"]
        return replace(self, **own) if own else self

    def penalty_key(self, *, timed_out: bool) -> str:
        """The name of the key whose reward a failed call gets. Empty if the user has set none."""
        if timed_out and self.timeout_reward is not None:
            return "timeout_reward"
        return "error_reward" if self.error_reward is not None else ""

    def penalty(self, *, timed_out: bool) -> Penalty | None:
        """The value of that key."""
        key = self.penalty_key(timed_out=timed_out)
        return getattr(self, key) if key else None

    @property
    def key(self) -> str:
        """The key that names the environment. Empty if the job has none."""
        names = ("agent", "factory", "tools")
        return next((f"environment.{name}" for name in names if getattr(self, name)), "")

    @property
    def sets_task(self) -> bool:
        """Whether the environment gets the data row, and can give the prompt and a reward."""
        return bool(self.factory or self.agent)

    @property
    def adapter(self) -> str:
        """The module in `task/environments/adapters/` that loads the environment."""
        if self.agent:
            return "agent"
        if "://" in self.factory:
            return "openenv"
        return split_library(self.factory)[0] or "trl"

    @property
    def has_endpoint(self) -> bool:
        """Whether the environment owns the loop, and sends requests for the model's replies."""
        return self.adapter in ("agent", "verifiers")

    @property
    def serves_requests(self) -> bool:
        """Whether an agent's requests get the tokens and the errors that a server would give."""
        return self.has_endpoint and self.policy.serves

    @property
    def ignored_patterns(self) -> list[str]:
        given = self.replay_ignore
        return [each for each in ([given] if isinstance(given, str) else given) if each]

    @property
    def tool_specs(self) -> list[str]:
        return reward_specs(self.tools or [])

    @property
    def plugins(self) -> list[tuple[str, str]]:
        """(key, spec) of all that is named as file.py:name or module:name, also after a library."""
        found = [("environment.tools", spec) for spec in self.tool_specs]
        library, name = split_library(self.factory)
        if self.sets_task and self.adapter != "openenv" and (not library or ":" in name):
            found.append((self.key, self.agent or name))
        return found
