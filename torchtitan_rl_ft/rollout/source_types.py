"""The tuples and non-text dict keys in the prompts of `rl.data_source`.

Up to release 0.3.0, workers got them as JSON has them: as lists and text keys. A reward that was
written for one form scores right answers wrongly with the other, and nothing fails. So
`rl.data_source_as_json` selects the form, and `type_warning` tries the reward with both.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import math
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import is_dataclass, replace
from typing import TYPE_CHECKING, Any

from torchtitan_rl_ft.config.derived.source_json import AS_JSON
from torchtitan_rl_ft.data.codec import Codec
from torchtitan_rl_ft.plugins.protocols import DataSource, Prompt, describe_prompt
from torchtitan_rl_ft.plugins.typed_json import plain
from torchtitan_rl_ft.rewards.weighted import WeightedRewards
from torchtitan_rl_ft.rollout.reward_probe import RewardFailed, reward_of, right_and_wrong

if TYPE_CHECKING:
    from torchtitan_rl_ft.config.resolve import Resolved


class WatchedSource:
    """A plug-in source whose prompts have the selected form."""

    def __init__(self, source: DataSource, as_json: bool) -> None:
        self._source, self._as_json = source, as_json
        self.example: Prompt | None = None
        """The first prompt whose two forms differ, as the source gave it."""
        self.has_example = asyncio.Event()

    def next(self, n: int) -> Sequence[Prompt]:
        return self._selected(self._source.next(n))

    def __getattr__(self, name: str) -> Any:
        found = getattr(self._source, name)  # its other methods are optional
        return (lambda n: self._selected(found(n))) if name == "held_out" and found else found

    def _selected(self, given: Sequence[Prompt]) -> list[Prompt]:
        prompts = list(given)
        self.example = self.example or next(filter(_difference, prompts), None)
        if self.example:
            self.has_example.set()
        return list(map(_in_json, prompts)) if self._as_json else prompts


async def type_warning(
    job: Resolved,
    prompt: Prompt,
    rewards: WeightedRewards | None,
    codec: Codec,
    texts: Sequence[str],
) -> str | None:
    """For the `example` of a source. None if the reward shows that the job's form suits it, or if
    it shows nothing and the user has chosen. `rewards` is None if they cannot be tried. `texts` are
    further responses to try."""
    forms, names = [prompt, _in_json(prompt)], ["the source's own types", "JSON's types"]
    if job.get(AS_JSON):
        forms, names = forms[::-1], names[::-1]
    fact = (
        f"{describe_prompt(prompt)} has {_difference(prompt)}. Your code gets {names[0]}, and with "
        f"{AS_JSON} = {json.dumps(not job.get(AS_JSON))} it would get {names[1]}"
    )

    async def reward(form: Prompt, text: str) -> float:
        assert rewards is not None
        try:
            return reward_of(await rewards.judge(form, [codec.as_sampled(text)]))
        except RewardFailed:  # such as a KeyError for a key of the other form
            return -math.inf

    suits = False  # it has told a right answer from a wrong one, equally in both forms
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(job.sections.rl.reward_timeout_s):
            for right, wrong in right_and_wrong(prompt, texts) if rewards else ():
                now, other = [await reward(form, right) for form in forms]
                if other > now:
                    shown = "no reward" if now == -math.inf else f"{now:g}"
                    return (
                        f"{fact}. rl.reward needs those: the response {right!r:.60} gets {shown} "
                        f"instead of {other:g}. Set that key, or change the reward"
                    )
                if now > other:
                    return None
                suits = suits or -math.inf < await reward(forms[0], wrong) < now
    if suits or job.given(AS_JSON):
        return None
    return (
        f"{fact}. Releases differ in this, so check which your code expects, and set that key to "
        "true or false to end this warning"
    )


def _in_json(prompt: Prompt) -> Prompt:
    def converted(value: Any) -> Any:
        try:
            return json.loads(json.dumps(value))  # unlike `plain`, this keeps NaN
        except TypeError:
            return plain(value)

    return replace(prompt, answer=converted(prompt.answer), columns=converted(prompt.columns))


def _difference(prompt: Prompt) -> str:
    """Names the first value that JSON would change. Empty if there is none."""
    return next(_differences([prompt.answer, prompt.columns]), "")


def _differences(value: Any) -> Iterator[str]:
    if isinstance(value, tuple):
        yield f"the tuple {value!r:.40}, which is a list in JSON"
    elif isinstance(value, list):
        for item in value:
            yield from _differences(item)
    elif isinstance(value, Mapping):
        for key, item in value.items():
            if not isinstance(key, str):
                yield f"the dict key {key!r:.40}, which is text in JSON"
            yield from _differences(item)
    elif is_dataclass(value):
        yield from _differences([getattr(value, name) for name in value.__dataclass_fields__])
