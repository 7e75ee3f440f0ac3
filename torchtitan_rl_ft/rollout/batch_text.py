"""Decodes the tokens of a batch into readable responses, which response_keeper.py stores."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Mapping
from itertools import chain, pairwise
from typing import Any

import numpy as np
import xxhash

from torchtitan_rl_ft.base.events.json_text import text_of
from torchtitan_rl_ft.journal.samples import NOT_SAMPLED
from torchtitan_rl_ft.journal.store import PromptGroup
from torchtitan_rl_ft.reports.responses import EXTREMES, KeptResponse, rank, row_number
from torchtitan_rl_ft.task.chat.codec import Codec
from torchtitan_rl_ft.task.plugins.protocols import Prompt

ANSWER_CHARS = 2000
"""A reference answer with more characters than this is stored without its middle."""

LEFT_OUT = "\n[... not kept ...]\n"


class BatchText:
    """A view of one batch as text, with one response for each episode.

    Args:
        arrays: The arrays of a sealed batch. They only need to support slicing, so they can be read
            from a file on demand.
        read_group: Returns the journal's record of a prompt group, given its id.
        codec: Decodes the tokens.
        max_chars: A text that is longer than this is kept without its middle.
    """

    def __init__(
        self,
        arrays: Mapping[str, Any],
        read_group: Callable[[int], PromptGroup],
        codec: Codec,
        max_chars: int,
    ) -> None:
        self._arrays = arrays
        self._codec = codec
        self._max_chars = max_chars
        self._offsets = arrays["sample_offsets"][:].tolist()
        self._prompt_lens = arrays["prompt_lens"][:].tolist()
        # Find the first sequence of each episode. Without "episode_of", every sequence is an
        # episode.
        firsts = np.arange(len(self._prompt_lens))
        if "episode_of" in arrays:
            firsts = np.unique(arrays["episode_of"][:], return_index=True)[1]
        self._sequences = list(pairwise([*firsts.tolist(), len(self._prompt_lens)]))
        # Convert each float32 by way of its text, so that 0.1 does not become 0.100000001.
        rewards = (float(str(r)) for r in arrays["rewards"][:][firsts])
        self._rewards = [r if math.isfinite(r) else None for r in rewards]
        self._group_ids = arrays["group_ids"][:][firsts].tolist()
        self._groups: dict[int, _Group] = {}
        for i, group_id in enumerate(self._group_ids):
            if group_id not in self._groups:
                self._groups[group_id] = _Group(read_group(group_id), i, max_chars)

    def responses(self, **fields: Any) -> Iterator[KeptResponse]:
        """Yield the batch's responses, the most informative first, each with the extra `fields`.

        Each response is decoded only when it is requested, so the caller can stop at any size. The
        best and the worst responses come first, in alternation. Whole groups follow, ordered by a
        hash of their data row, so that the same rows tend to be kept in every epoch.
        """
        ids = self._group_ids
        rewards = self._rewards
        groups = [self._groups[group_id] for group_id in ids]
        ranked = sorted(
            (i for i, reward in enumerate(rewards) if reward is not None),
            key=lambda i: rank(rewards[i], i - groups[i].first, ids[i]),
        )
        extremes = chain(*zip(ranked[:EXTREMES], reversed(ranked), strict=False))
        others = sorted(range(len(ids)), key=lambda i: groups[i].sort_key)
        for i in dict.fromkeys(chain(extremes, others)):
            group = groups[i]
            sample = i - group.first
            first_sequence, end_sequence = self._sequences[i]
            yield KeptResponse(
                sample=sample,
                reward=rewards[i],
                rewards={name: scores[sample] for name, scores in group.scores.items()},
                finish_reason=group.finish_reasons[sample] if group.finish_reasons else None,
                batch_size=len(ids),
                **(
                    group.fields
                    | self._texts(first_sequence, end_sequence, group.has_episodes)
                    | fields
                ),
            )

    def whole_prompt(self, group_id: int) -> str:
        """Return the text of a group's prompt, without shortening it."""
        return self._groups[group_id].whole_prompt

    def _texts(self, first_sequence: int, end_sequence: int, is_episode: bool) -> dict[str, Any]:
        """Decode the sequences of one response, and return the fields of
        `KeptResponse` that hold its text.

        `is_episode` says whether the response comes from an environment. It then also gets its own
        prompt, the character ranges of the observations in its text, and where later sequences
        begin.
        """
        start = self._offsets[first_sequence]
        end = self._offsets[end_sequence]
        tokens = self._arrays["tokens"][start:end]
        prompt_len = self._prompt_lens[first_sequence]
        prompt = tokens[:prompt_len]
        tokens = tokens[prompt_len:]
        if not is_episode:
            return {"response": self._decode(tokens, self._max_chars), "tokens": len(tokens)}
        sampled = self._arrays["versions"][start + prompt_len : end] != NOT_SAMPLED
        # Split the tokens wherever they change between sampled and not sampled. The even parts are
        # replies. The odd parts are observations, or the prompts of the episode's later sequences.
        sequences = [
            offset - start - prompt_len
            for offset in self._offsets[first_sequence + 1 : end_sequence]
        ]
        cuts = np.flatnonzero(np.diff(sampled, prepend=True)).tolist()
        # If a sequence ends without a reply, an empty one separates it from the next sequence's
        # prompt.
        cuts = sorted([*cuts, *sorted(set(sequences) - set(cuts)) * 2])
        parts = np.split(tokens, cuts)
        fits = len(tokens) <= self._max_chars // 4
        limit = self._max_chars if fits else max(2, self._max_chars // len(parts))
        texts = [self._decode(part, limit) for part in parts]
        ends = np.cumsum(list(map(len, texts))).tolist()
        chars = dict(zip(cuts, ends, strict=False))
        return ({"sequences": [chars[sequence] for sequence in sequences]} if sequences else {}) | {
            "prompt": self._decode(prompt, self._max_chars),
            "response": "".join(texts),
            "observations": list(zip(ends[::2], ends[1::2], strict=False)),
            "tokens": int(sampled.sum()),
        }

    def _decode(self, tokens: np.ndarray, limit: int) -> str:
        """Decode `tokens` into about `limit` characters at most.

        Of a longer text, only the beginning and the end are kept.
        """
        decode = self._codec.response_text
        if len(tokens) <= limit:
            return _without_middle(decode(tokens.tolist()), limit)
        half = limit // 2
        head = decode(tokens[:half].tolist())[:half]
        tail = decode(tokens[-half:].tolist())[-half:]
        return head + LEFT_OUT + tail


class _Group:
    """The data that all responses of one prompt group share.

    `first` is the index in the batch of the group's first response. A group may lack the scores by
    reward function.
    """

    def __init__(self, group: PromptGroup, first: int, max_chars: int) -> None:
        prompt = Prompt.from_json(group.prompt)
        self.first = first
        self.whole_prompt = prompt.text
        self.scores = group.meta.get("scores", {})
        self.finish_reasons = group.meta.get("finish_reasons")
        self.has_episodes = bool(group.meta.get("episodes"))
        self.sort_key = xxhash.xxh3_64_intdigest(str(prompt.index).encode())
        # Take the answer as plain JSON from the stored prompt. `prompt.answer` may have Python
        # types that cannot be written to the file.
        answer = group.prompt.get("answer")
        text = answer if isinstance(answer, str) else text_of(answer)
        self.fields: dict[str, Any] = {
            "row": row_number(prompt.origin, prompt.index),
            "origin": prompt.origin or f"number {prompt.index}",
            "epoch": prompt.epoch,
            "group": group.group_id,
            "prompt": _without_middle(prompt.text, max_chars),
            "answer": answer if len(text) <= ANSWER_CHARS else _without_middle(text, ANSWER_CHARS),
        } | ({"set": prompt.data_set} if prompt.data_set else {})


def _without_middle(text: str, limit: int) -> str:
    """Return `text`, or only its beginning and its end if it has more than `limit` characters."""
    return text if len(text) <= limit else text[: limit // 2] + LEFT_OUT + text[-limit // 2 :]
