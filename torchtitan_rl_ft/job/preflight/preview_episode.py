"""Plays one episode from given replies, with the code of a job, for `preview` and `check`."""

from __future__ import annotations

import asyncio
import contextlib
import json
import sys
from collections.abc import Iterator, Sequence
from dataclasses import replace
from typing import Any

from torchtitan_rl_ft.base.host.terminal import printable
from torchtitan_rl_ft.config.errors import ConfigError, listed
from torchtitan_rl_ft.config.loading.command_line import Override
from torchtitan_rl_ft.job.preflight.findings import Warn
from torchtitan_rl_ft.job.preflight.input_checks.opened import Inputs
from torchtitan_rl_ft.journal.samples import NOT_SAMPLED, Sample
from torchtitan_rl_ft.rollout.environment_episode import EnvironmentEpisode
from torchtitan_rl_ft.rollout.episode import GroupDropped, TokenSequence
from torchtitan_rl_ft.rollout.episode_state import Turn
from torchtitan_rl_ft.rollout.job_environment import JobEnvironment
from torchtitan_rl_ft.rollout.partials import PartialGroup
from torchtitan_rl_ft.task.chat.codec import Codec
from torchtitan_rl_ft.task.data.records import excerpt
from torchtitan_rl_ft.task.plugins.protocols import describe_prompt

CLOCK_TICK_S = 1.0
"""A replay starts this much later, so that a time in whole seconds differs as it would in a job."""

UNCHECKED = (
    "the agent was not checked to its end, because a frozen group answers only in a running job. "
    "It failed after a stand-in for the reply: "
)

_OUTCOMES = {
    "unfinished": "scored as it stands; add a --response to go on",
    "max_turns": "it reached environment.max_turns",
    "length": "it reached a limit on tokens, such as rollout.max_response_tokens",
}


async def play(
    inputs: Inputs, environment: JobEnvironment, replies: Sequence[str]
) -> EnvironmentEpisode:
    """Play an episode on the first row, with `replies` in place of the model's.

    Without replies, the episode is only reset. Raises ConfigError if it fails, unless it has got a
    stand-in for a frozen group's reply.
    """
    if inputs.own.sections.environment.serves_requests:  # an agent may shorten a refused request
        with contextlib.suppress(GroupDropped):
            return await _play(inputs, environment, replies, [])
    unlimited = Override("rollout.max_prompt_tokens", sys.maxsize)  # the caller reports the length
    return await _play(inputs, environment, replies, [unlimited])


async def _play(
    inputs: Inputs, environment: JobEnvironment, replies: Sequence[str], overrides: list[Override]
) -> EnvironmentEpisode:
    """Play the episode with some keys overridden, and end it after the last of the replies."""
    resolved, (prompt,) = inputs.own, inputs.prompts(1)
    section = resolved.sections.environment
    overrides = [
        *overrides,
        Override("environment.max_turns", min(section.max_turns, len(replies))),
    ]
    config = resolved.with_overrides(overrides).sections
    limited = replace(environment, config=config)
    episode = EnvironmentEpisode(limited, prompt, PartialGroup(1))
    state = episode.state
    state.max_sequence_tokens = resolved.sections.rollout.max_prompt_tokens + state.max_tokens
    try:
        while await episode.wants_reply() and replies:
            text = replies[episode.replies]
            written = inputs.codec.as_sampled(text, episode.input_ids(), episode.stop).token_ids
            ids = list(written[: episode.max_reply_tokens])
            reason = "stop" if len(ids) == len(written) else "length"
            episode.add_reply(Sample(ids, [0.0] * len(ids), [0] * len(ids), reason))
    finally:
        episode.close()
    # An agent that parses a frozen group's reply cannot be blamed for failing on the stand-in.
    played = episode.transcript
    if played and played.outcome == "failed" and not state.frozen_replies:
        detail = f", with the columns {listed(list(prompt.columns))}" if prompt.columns else ""
        if played.turns:
            detail = f", after the reply {excerpt(replies[played.turns - 1])}"
        where = f"{resolved.where(section.key)} failed on {describe_prompt(prompt)}"
        raise ConfigError(printable(f"{where}{detail}: {played.error}"))
    return episode


async def replay(episode: EnvironmentEpisode, warn: Warn) -> str:
    """Replay the episode as a recovery would. Returns the first difference, or an empty string."""
    await asyncio.sleep(CLOCK_TICK_S)
    difference = await episode.try_replay()
    if difference:
        warn(printable(f"after a fault, this episode would start over, because {difference}"))
    return difference or ""


def episode_facts(
    inputs: Inputs, episode: EnvironmentEpisode, replies: Sequence[str]
) -> dict[str, Any]:
    """Return the turns, outcome and loss mask of a finished episode as JSON."""
    played, turns = episode.transcript, episode.state.turns
    rows = [_sequence_facts(each) for each in episode.sequences]
    assert played is not None
    more_allowed = len(replies) < inputs.own.sections.environment.max_turns
    return {
        "turns": [_turn_facts(turn, inputs.codec) for turn in turns],
        "outcome": "unfinished"
        if played.outcome == "max_turns" and more_allowed
        else played.outcome,
        "error": played.error,
        "response_ids": rows[0]["response_ids"],
        "loss_mask": rows[0]["loss_mask"],
        "token_rows": rows,
    }


def _sequence_facts(sequence: TokenSequence) -> dict[str, list[int]]:
    return {
        "prompt_ids": list(sequence.prompt_ids),
        "response_ids": list(sequence.sample.output_ids),
        "loss_mask": [int(version != NOT_SAMPLED) for version in sequence.sample.versions],
    }


def warn_of_lost_replies(codec: Codec, replies: Sequence[str], turns: int, warn: Warn) -> None:
    """Warn if the episode did not use all replies, or got one only in part."""
    if len(replies) > turns:
        warn(f"the episode ended after {turns} of the {len(replies)} replies")
    if any(map(codec.unknown_tokens, replies)):
        warn(
            "the model's vocabulary cannot spell these replies, so the environment got only a part"
        )


def _turn_facts(turn: Turn, codec: Codec) -> dict[str, Any]:
    """Return one reply and the observation that follows it as JSON."""
    seen = turn.observation
    reply, observed = list(turn.reply.output_ids), list(seen.ids if seen else ())
    return {
        "row": turn.sequence,
        "opens_row": bool(seen and (seen.opens or seen.shared is not None)),
        "shared_tokens": (seen and seen.shared) or 0,
        "refused_requests": len(seen.refused) if seen else 0,
        "cut_messages": seen.cut_messages if seen else 0,
        "reply": codec.tokenizer.decode(reply, skip_special_tokens=False),
        "reply_tokens": len(reply),
        "calls": turn.message.get("tool_calls", []),
        "messages": seen.messages if seen else [],
        "observation": codec.tokenizer.decode(observed, skip_special_tokens=False),
        "observation_tokens": len(observed),
        "reward": seen.reward if seen else None,
    }


def episode_rows(found: dict[str, Any]) -> Iterator[tuple[str, str]]:
    """`episode_facts` as labels and texts."""
    rows, several = 1, any(turn["opens_row"] for turn in found["turns"])
    for n, turn in enumerate(found["turns"], 1):
        where = f", in row {turn['row'] + 1}" if several else ""
        yield f"reply {n}", f"[{turn['reply_tokens']} tokens, with loss{where}]\n{turn['reply']}"
        if found["tools"] or turn["calls"]:
            yield f"calls {n}", "\n".join(map(_call, turn["calls"])) or "none"
        refused = turn["refused_requests"]
        if refused:
            yield f"too long {n}", f"{refused} of the agent's requests got context_length_exceeded"
        tokens = turn["observation_tokens"]
        if tokens:
            use = "no loss" if n < len(found["turns"]) else "left out because no reply follows"
            shared = turn["shared_tokens"]
            if shared:
                use += f", after the first {shared} of the conversation's last row"
            if turn["cut_messages"]:
                use += ", cut to environment.max_observation_tokens"
            rows += turn["opens_row"]
            label = f"prompt, row {rows}" if turn["opens_row"] else f"observation {n}"
            yield label, f"[{tokens} tokens, {use}]\n{turn['observation']}"
        if turn["reward"] is not None:
            yield f"step reward {n}", f"{turn['reward']:g}"
    why = found["error"] or _OUTCOMES.get(found["outcome"])
    yield "outcome", found["outcome"] + (f": {why}" if why else "")
    difference = found["replay_difference"]
    if difference is not None:
        yield "replay", difference or "a new instance gave the same results"


def _call(call: dict[str, Any]) -> str:
    error = call.get("error")
    if error:
        return f"not run: {error}"
    function = call["function"]
    return f"{function['name']} {json.dumps(function['arguments'], ensure_ascii=False)}"
