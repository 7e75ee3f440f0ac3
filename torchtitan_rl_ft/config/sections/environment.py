"""`[environment]`: multi-turn episodes."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Annotated, Any, Literal

from torchtitan_rl_ft.config.derived.plugin_spec import reward_specs, split_library
from torchtitan_rl_ft.config.markers import (
    MUTABLE,
    NO_CREDENTIALS,
    PLUGIN,
    PROGRAM,
    SELECTS_PROMPTS,
    SHAPES_SAMPLES,
    SHAPES_SCORES,
)
from torchtitan_rl_ft.config.ranges import NonNegativeInt, PositiveFloat, PositiveInt


@dataclass(kw_only=True, slots=True)
class EnvironmentSection:
    tools: Annotated[str | list[str], PLUGIN, SHAPES_SAMPLES] = ""
    """Functions that the model can call, as file.py:name or module:name, or a list of these
    (docs/reference/environments.md)."""

    factory: Annotated[str, PLUGIN, NO_CREDENTIALS, SHAPES_SAMPLES, SELECTS_PROMPTS] = ""
    """An environment with state: a class as file.py:name or module:name, textarena:ID, skyrl:ID,
    verifiers:ID, or the URL of an OpenEnv server."""

    agent: Annotated[str, PLUGIN, SHAPES_SAMPLES, SELECTS_PROMPTS] = ""
    """A function that plays an episode through an OpenAI-compatible endpoint, as file.py:name or
    module:name."""

    options: Annotated[dict[str, Any], NO_CREDENTIALS, SHAPES_SAMPLES] = field(default_factory=dict)
    """Keyword arguments for the factory or the agent."""

    python: Annotated[str, MUTABLE, PROGRAM] = ""
    """The Python interpreter that runs the environment. Empty: the job's own."""

    workers: Annotated[PositiveInt, MUTABLE] = 256
    """Maximum number of episodes that run at the same time. Each has a process."""

    max_turns: Annotated[PositiveInt, SHAPES_SAMPLES, SHAPES_SCORES] = 16
    """Maximum number of replies in an episode."""

    max_reply_tokens: Annotated[NonNegativeInt, SHAPES_SAMPLES, SHAPES_SCORES] = 0
    """Maximum length of one reply. 0: what is left of rollout.max_response_tokens, which covers all
    replies and observations of an episode."""

    max_observation_tokens: Annotated[PositiveInt, SHAPES_SAMPLES, SHAPES_SCORES] = 2048
    """Maximum length of one message from the environment. The middle of a longer one is cut out."""

    max_calls: Annotated[PositiveInt, SHAPES_SAMPLES, SHAPES_SCORES] = 16
    """Maximum number of tool calls in one reply. Further calls are answered with an error."""

    timeout_s: Annotated[PositiveFloat, MUTABLE] = 300.0
    """Seconds after which a call of the environment is killed, which ends its episode."""

    outage_timeout_s: Annotated[PositiveFloat, MUTABLE] = 1800.0
    """Seconds for which samples wait while the service of the environment or of a reward is
    unavailable. Then the job saves and ends, and a resume retries their prompts. Applies to every
    job. Unless it is set, a job with an OpenEnv server waits at least timeout_s."""

    error_reward: Annotated[float | None, SHAPES_SAMPLES, SHAPES_SCORES] = None
    """The reward of a sample that made the environment or a reward function fail, or that reached
    a limit without a reward. None: the lowest reward of its prompt group, and at most 0. Applies
    to every job."""

    timeout_reward: Annotated[float | None, SHAPES_SAMPLES, SHAPES_SCORES] = None
    """The reward of an episode in which a call of the environment timed out. None: the turns so far
    are scored, or the episode gets error_reward if scoring needs the killed environment, or no
    reward if the call was waiting for a service."""

    recovery: Annotated[Literal["auto", "replay", "resume", "abandon"], MUTABLE] = "auto"
    """What happens to an episode that loses its worker. "replay": repeat its calls on a new
    instance. "resume": continue from the journaled results. "abandon": give it no reward, and do
    not train on it. "auto": "resume" for functions, otherwise "replay"."""

    replay_ignore: Annotated[str | list[str], MUTABLE, SHAPES_SAMPLES] = ""
    """A regular expression, or a list of them, for text that may differ when an episode is
    repeated, such as a timestamp. The episode keeps the text that the model saw first."""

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
        """The module in `environments/adapters/` that loads the environment."""
        if self.agent:
            return "agent"
        if "://" in self.factory:
            return "openenv"
        return split_library(self.factory)[0] or "trl"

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
