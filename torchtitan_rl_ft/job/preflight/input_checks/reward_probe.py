"""The reference check: tries a job's reward on made-up responses, to prove that it is wrong.

A reward may want any format, so low scores alone prove nothing. A proof is a change that makes the
reward work, such as another type of answer. It must also repeat, which rules out a reward that is
random or keeps state. probe_texts.py writes the responses.
"""

from __future__ import annotations

import contextlib
import functools
import math
import random
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, replace

from torchtitan_rl_ft.base.liveness.clock import Deadline
from torchtitan_rl_ft.config.derived.plugin_spec import BUILT_IN_REWARDS, CODE, PluginSpec
from torchtitan_rl_ft.config.derived.set_rewards import REWARD_KEY
from torchtitan_rl_ft.job.preflight.input_checks import probe_texts
from torchtitan_rl_ft.job.preflight.input_checks.probe_texts import altered
from torchtitan_rl_ft.task.chat.codec import Codec
from torchtitan_rl_ft.task.plugins.protocols import Prompt, describe_prompt
from torchtitan_rl_ft.task.rewards.conventions import SWIFT_OPTION, TRL, VERL
from torchtitan_rl_ft.task.rewards.questions import NoJudge, answering
from torchtitan_rl_ft.task.rewards.weighted import Judged, Term, WeightedRewards

LIMIT_S = 60.0
"""The whole check makes a few hundred calls at most. Only a slow reward reaches this limit, and is
then tried on only the first row of each set, unless that row shows a mistake."""

REPEATS = 8
"""How often each call of a proof must give the same score again."""

_END_OF_PROMPT = "Assistant: <|im_start|>assistant\n"  # what rewards for early verl search for


class _NoScore(Exception):
    """A call has failed or asked a judge, which proves nothing about the reward's scores."""


@dataclass(frozen=True)
class _Call:
    """A response to a row, with its scores."""

    row: Prompt
    text: str
    judged: Judged

    def score(self, term: Term | None = None) -> float:
        """The total reward, or else the term's part of it. Minus infinity if there is none."""
        value = self.judged.rewards[0]
        if term is not None:
            own = self.judged.scores[term.name][0].value
            value = math.nan if own is None else own * term.weight
        return value if math.isfinite(value) else -math.inf


class RewardProbe:
    """Makes the reference check of one job's rewards.

    Attributes:
        problems: What `run` has proved, with the remedies.
    """

    def __init__(self, rewards: WeightedRewards, codec: Codec, key: str = REWARD_KEY) -> None:
        self.problems: list[str] = []
        self._rewards, self._codec, self._key = rewards, codec, key
        self._encode = functools.cache(codec.encode_prompt)
        self._asked_judge = False
        self._deadline = Deadline(LIMIT_S)

    async def run(self, rows: Mapping[str, Sequence[Prompt]], tagged: Prompt | None) -> None:
        """Make the check. Each call has the reward's own time limit.

        Args:
            rows: Prompts with a reference answer, by the name of their evaluation set. The training
                prompts have an empty name.
            tagged: A prompt that opens a tag for its response, if there is one.
        """
        async with answering(self._refuse_question):
            for name, prompts in rows.items():
                problem = await self._check_rows(prompts, rows.get("", ()) if name else ())
                if problem:
                    self.problems.append(f"evaluation set {name}: {problem}" if name else problem)
                    break  # Other sets would mostly repeat it.
            if tagged:
                with contextlib.suppress(_NoScore):
                    await self._check_tag(tagged)

    async def _check_rows(self, rows: Sequence[Prompt], training: Sequence[Prompt]) -> str | None:
        """Return the proof that the reward cannot tell right from wrong on these rows, or None."""
        with contextlib.suppress(_NoScore):
            terms = await self._needing_strings(rows[0])
            if terms:
                return _ask_for_strings(terms, self._key)
        with contextlib.suppress(_NoScore):
            cause = None if await self._win(rows) else await self._cause(rows, training)
            if cause:
                # The first row alone may be at fault.
                if self._deadline.expired() and await self._win(rows[1:], every_row=True):
                    return None
                return (
                    f"{self._key} scores the reference answer no higher than a wrong one: "
                    f"{describe_prompt(rows[0])} has the answer {rows[0].answer!r:.60} of type "
                    f"{type(rows[0].answer).__name__}. {cause}"
                )
        return None

    async def _cause(self, rows: Sequence[Prompt], training: Sequence[Prompt]) -> str | None:
        """Find out why no reference answer of `rows` beats a wrong one."""
        terms = self._rewards.terms

        async def works_with(others: Sequence[Prompt], start: str = "") -> bool:
            win = await self._win(others, start)
            # A reward with state may have begun to work meanwhile, so try the first row again.
            return bool(win) and await self._repeats(win) and not await self._win(rows[:1])

        for term in terms:
            is_built_in = term.spec in BUILT_IN_REWARDS.keys() - {CODE} and term.weight > 0
            if is_built_in and not await self._win(rows, term=term, every_row=True):
                return "The built-in reward cannot read it: check data.answer_key"
        for other in probe_texts.with_other_type(rows[0]):
            if await works_with([other]):
                return f"The reward works with {other.answer!r:.60}: convert the answer"
        is_verl = any(term.convention == VERL.name for term in terms)
        if is_verl and await works_with(rows[:1], _END_OF_PROMPT):
            return "The reward looks for the prompt in solution_str: remove that step"
        if await works_with(training):
            return "It works in training: check this set's answers, and how it scores them"
        return None

    async def _needing_strings(self, row: Prompt) -> list[Term]:
        """The functions that give all responses one score as messages, but not as strings."""
        suspects = [term for term in self._rewards.terms if term.convention == TRL.name]
        if not (suspects and isinstance(row.raw, list)):
            return []
        varied = await self._differences(row, suspects)
        suspects = [term for term in suspects if term not in varied]
        found = []
        as_text = replace(row, raw=row.question)
        for term, as_strings in (await self._differences(as_text, suspects)).items():
            as_messages = [await self._call(row, call.text) for call in as_strings]
            is_flat = len({call.score(term) for call in as_messages}) == 1
            if is_flat and await self._repeats([*as_strings, *as_messages], term):
                found.append(term)
        return found

    async def _differences(self, row: Prompt, terms: list[Term]) -> dict[Term, list[_Call]]:
        """For each of `terms` whose scores vary, two calls that show it."""
        found: dict[Term, list[_Call]] = {}
        first = None
        for text in (text for pair in probe_texts.pairs(self._codec, row) for text in pair):
            if len(found) == len(terms):
                break
            call = await self._call(row, text)
            first = first or call
            for term in terms:
                if call.score(term) != first.score(term):
                    found.setdefault(term, [first, call])
        return found

    async def _check_tag(self, row: Prompt) -> None:
        """Find the functions that give their best score only if the response repeats the tag."""
        tag = probe_texts.open_tag(self._codec, row.text)
        rests = probe_texts.continuations(row, tag)
        tagged = [await self._call(row, tag + rest) for rest in rests]
        best = {term: _best(tagged, term) for term in self._rewards.terms}
        usual: list[_Call] = []
        other = altered(tag)  # Another tag in front rules out a reward for length.
        for text in (start + rest for start in ("", other) for rest in rests):
            call = await self._call(row, text)
            usual.append(call)
            best = {term: top for term, top in best.items() if top.score(term) > call.score(term)}
            if not best:
                return
        for term, top in best.items():
            # A reward model likes some texts best by chance, but it also tells other tags apart.
            rest = top.text.removeprefix(tag)
            one, two = [await self._call(row, start + rest) for start in (other, altered(other))]
            is_proof = one.score(term) == two.score(term) < top.score(term)
            if is_proof and await self._repeats([top, one], term):
                self.problems.append(
                    f"the reward {term.name} gives {_shown(top.score(term))} to a response that "
                    f"starts with {tag}, and at most {_shown(_best(usual, term).score(term))} "
                    f"without it. The prompt has already opened {tag}, so the model does not write "
                    "it: make that tag optional in the function"
                )

    async def _win(
        self,
        rows: Sequence[Prompt],
        start: str = "",
        term: Term | None = None,
        every_row: bool = False,
    ) -> list[_Call]:
        """The first right response that beats its wrong one, and that one. Empty if none does.
        With `every_row`, LIMIT_S does not end the search."""
        for row in rows:
            for texts in probe_texts.pairs(self._codec, row):
                right, wrong = [await self._call(row, start + text) for text in texts]
                if right.score(term) > wrong.score(term):
                    return [right, wrong]
            if self._deadline.expired() and not every_row:
                break
        return []

    async def _repeats(self, calls: list[_Call], term: Term | None = None) -> bool:
        """Whether the calls keep their scores, in an order that no counter would follow."""
        for call in random.Random(0).sample(calls * REPEATS, len(calls) * REPEATS):
            if (await self._call(call.row, call.text)).score(term) != call.score(term):
                return False
        return True

    async def _call(self, row: Prompt, text: str) -> _Call:
        """Score one made-up response. Raises _NoScore."""
        self._asked_judge = False
        response = self._codec.as_sampled(text, self._encode(row.text))
        judged = await self._rewards.judge(row, [response])
        if self._asked_judge or any(score.error for (score,) in judged.scores.values()):
            raise _NoScore
        return _Call(row, text, judged)

    async def _refuse_question(self, question: bytes) -> str:
        self._asked_judge = True
        raise NoJudge("a judge does not answer in the reference check")


def _best(calls: Iterable[_Call], term: Term) -> _Call:
    return max(calls, key=lambda call: call.score(term))


def _shown(reward: float) -> str:
    return f"{reward:g}" if math.isfinite(reward) else "no reward"


def _ask_for_strings(terms: Sequence[Term], key: str) -> str:
    """Word the refusal of functions that need their completions as strings, with the spec to write
    for each."""

    def remedy(term: Term) -> str:
        if PluginSpec.parse(term.spec).is_object:  # it takes no options
            return (
                f"define {term.name} in a file of its own, and pass the text "
                f"'file.py:name?{SWIFT_OPTION}' with its file and name instead of the object"
            )
        return f"write '{term.spec}{'&' if '?' in term.spec else '?'}{SWIFT_OPTION}'"

    return (
        f"{', '.join(term.name for term in terms)} in {key}: right and wrong answers get the "
        "same score as lists of messages, which TRL passes for this data. Their scores differ as "
        f"strings, which ms-swift passes. For strings, {' and '.join(map(remedy, terms))}"
    )
