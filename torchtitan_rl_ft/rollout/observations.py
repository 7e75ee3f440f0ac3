"""Turns the result of a step into an observation, and compares a replay with the journal."""

from __future__ import annotations

import asyncio
import functools
import math
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace

import numpy as np

from torchtitan_rl_ft.journal.samples import Column
from torchtitan_rl_ft.journal.views import common_prefix
from torchtitan_rl_ft.rollout.episode_state import EpisodeStart, EpisodeState, Observation, Turn
from torchtitan_rl_ft.task.chat.dialogue import EMPTY_PROMPT
from torchtitan_rl_ft.task.chat.quoting import clip
from torchtitan_rl_ft.task.environments.asking import Ask, Cue
from torchtitan_rl_ft.task.environments.masking import Mask
from torchtitan_rl_ft.task.environments.pool import MAX_TOKEN_CHARS, Step
from torchtitan_rl_ft.task.environments.protocol import Message, Tool

MAX_FUTILE_REQUESTS = 32
"""An agent is not shortening its history if this many of its requests in a row are too long,
and none of them is the shortest so far."""

_REMEDY = ". If that text does not affect the task, match it in environment.replay_ignore"


class TooLong(Exception):
    """An agent's request does not fit the model's context."""

    def __init__(self, tokens: int, limit: int) -> None:
        super().__init__(tokens, limit)
        self.tokens, self.limit = tokens, limit


class Refusals:
    """The requests of an agent that were too long, since its last reply or its start.

    Args:
        expected: The keys that the journal has for these requests and for the one after them. Empty
            unless the episode is being repeated.
    """

    def __init__(self, expected: Sequence[str]) -> None:
        self.keys: list[str] = []
        self._expected = expected
        self._shortest, self._futile = math.inf, 0

    def add(self, ask: Ask, error: TooLong) -> Cue | None:
        """Return the cue that refuses the request, or None if the episode must end instead."""
        self.keys.append(ask.key)
        self._futile = 0 if error.tokens < self._shortest else self._futile + 1
        self._shortest = min(self._shortest, error.tokens)
        if self._futile >= MAX_FUTILE_REQUESTS:
            return None
        expected = next(iter(self._expected[len(self.keys) :]), "")
        return Cue(error.tokens, expected=expected, exceeded=error.limit)


async def first_tokens(
    state: EpisodeState, messages: list[Message], tools: list[Tool], ask: Ask
) -> list[int]:
    """Return the tokens of an agent's first request, which may be as long as any other. Raises
    ValueError if the chat template refuses it."""
    loop = asyncio.get_running_loop()
    ids = await loop.run_in_executor(_renderer(), state.contexts.of, messages, tools, ask.arguments)
    if not ids:
        raise ValueError(EMPTY_PROMPT)
    return list(ids)


async def observe(state: EpisodeState, number: int, step: Step) -> Observation:
    """Return the observation after reply `number`.

    Raises ValueError if the chat template refuses it, and TooLong if the agent must be told so.
    """
    if step.ask and (step.ask.opens or step.ask.echo):  # this work grows with the history
        loop = asyncio.get_running_loop()
        return await loop.run_in_executor(_renderer(), _observe, state, number, step)
    return _observe(state, number, step)


@functools.cache
def _renderer() -> ThreadPoolExecutor:
    """Templates hold the GIL, so more threads would only take more of it from the event loop."""
    return ThreadPoolExecutor(1, "contexts")


def _observe(state: EpisodeState, number: int, step: Step) -> Observation:
    turns = state.turns[:number]
    ask = step.ask or Ask(turns[-1].ask.row)
    found = Observation([], [], step.reward, step.done, 0.0, step.ask, step.digest)
    if step.done and not step.messages:
        return found
    # At the limit on turns, no reply follows that an agent could make room for.
    refuses = bool(state.serves and step.ask and not ask.corrects and number < state.max_turns)
    if ask.opens:
        return _opening(state, found, step.messages, refuses)
    turn = next((turn for turn in reversed(turns) if turn.ask.row == ask.row), None)
    if turn is None:  # a repeated agent has strayed into a conversation that the journal lacks
        return found
    limit, before = state.conversations[ask.row].limit, turn.total_tokens
    if ask.echo and not state.is_opaque:
        return _continuation(state, found, step.messages, turn, refuses)
    dialogue = state.sequences[turn.sequence].dialogue
    if refuses:
        _require_few_chars(sum(len(message["content"]) for message in step.messages), limit)
    found.messages, ids = dialogue.observe(turn.reply.output_ids, step.messages, turn.after)
    if refuses and before + len(ids) >= limit:
        raise TooLong(before + len(ids), limit)
    found.ids = Column("i", ids)
    return found


def _opening(
    state: EpisodeState, found: Observation, sent: list[Message], refuses: bool
) -> Observation:
    """Fill in `found` for a request that begins a conversation."""
    ask, limit = found.ask, state.max_sequence_tokens
    assert ask is not None
    seen = _shortened(state, sent)
    if not state.serves:  # a message may hold the whole history, so it is cut far beyond the limit
        seen = [message | {"content": clip(message["content"], limit)} for message in seen]
    found.messages, found.ids = seen, Column("i", _context(state, seen, ask, limit, refuses))
    return found


def _continuation(
    state: EpisodeState, found: Observation, sent: list[Message], turn: Turn, refuses: bool
) -> Observation:
    """Fill in `found` for a request that follows `turn` in its conversation. It extends the
    sequence of that turn only if its context begins with exactly the tokens of that sequence."""
    assert found.ask is not None
    ask = found.ask = replace(found.ask, echo=_shortened(state, found.ask.echo))
    conversation, seen = state.conversations[ask.row], _shortened(state, sent)
    messages = [*turn.request[: ask.kept], *ask.echo, *seen]
    ids = _context(state, messages, conversation.opening, conversation.limit, refuses)
    sequence = state.sequences[turn.sequence].ids[: turn.total_tokens]
    shared = common_prefix(np.asarray(sequence), np.asarray(ids))
    found.shared = None if shared == len(sequence) < len(ids) else shared
    found.messages, found.ids = seen, Column("i", ids[shared:])
    return found


def _context(
    state: EpisodeState, messages: list[Message], opening: Ask, limit: int, refuses: bool
) -> Sequence[int]:
    """Return the tokens of a request in the conversation that `opening` has begun."""
    text = state.contexts.text(messages, opening.tools, opening.arguments)
    try:
        if refuses:
            _require_few_chars(len(text), limit)
        ids = state.contexts.encode(text[: limit * MAX_TOKEN_CHARS] if state.serves else text)
        if refuses and len(ids) >= limit:
            raise TooLong(len(ids), limit)
    except TooLong:  # an agent may send its history again for each message that it drops
        state.contexts.forget_messages()
        raise
    return ids


def _require_few_chars(chars: int, limit: int) -> None:
    """Refuse a huge request without tokenizing it. The error has a lower bound of its length."""
    if chars > limit * MAX_TOKEN_CHARS:
        raise TooLong(math.ceil(chars / MAX_TOKEN_CHARS), limit)


def _shortened(state: EpisodeState, messages: list[Message]) -> list[Message]:
    return list(map(state.contexts.shorten, messages))


def reset_difference(old: EpisodeStart, new: EpisodeStart, mask: Mask) -> str:
    """Describe how a repeated `reset` differs from the journaled one. Empty if it does not."""
    if old.ask and old.prompt_ids == new.prompt_ids:  # an agent may invent the ids of its calls
        return ""
    change = mask.difference(old.messages, new.messages)
    change = change or mask.tool_difference(old.tools, new.tools)
    return change and change + _REMEDY


def step_difference(old: Observation, new: Observation, mask: Mask) -> str:
    """Like `reset_difference`, for a step."""
    was, now = old.ask or Ask(), new.ask or Ask()
    if old.done != new.done:
        return "the episode ended" if new.done else "the episode did not end"
    if old.reward != new.reward:
        return f"the reward changed from {old.reward} to {new.reward}"
    if (was.row, was.opens) != (now.row, now.opens):
        return f"the agent's request was for {_conversation(now)} instead of {_conversation(was)}"
    if (old.shared, old.ids) == (new.shared, new.ids):
        return ""
    change = mask.tool_difference(was.tools, now.tools) if old.opens else ""
    change = change or mask.difference(was.echo, now.echo)
    # Ignored text can move the cut in a long message, so the digest covers the whole of it.
    if not (old.digest and old.digest == new.digest):
        change = mask.difference(old.messages, new.messages) or change
    return change and change + _REMEDY


def _conversation(ask: Ask) -> str:
    return "a new conversation" if ask.opens else f"conversation {ask.row + 1}"
