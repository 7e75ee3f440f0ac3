"""Checks the messages that an engine streams and assembles them into samples."""

from __future__ import annotations

import functools
import math
import struct
from array import array
from collections.abc import Callable, Sequence
from typing import Any

import numpy as np

from torchtitan_rl_ft.journal.samples import FROZEN_VERSION, Column, Sample
from torchtitan_rl_ft.journal.token_records import SampleRecords, Track
from torchtitan_rl_ft.models.token_records.kind import RecordKind
from torchtitan_rl_ft.serving.engines.sample_times import LegTimes

ABORTED = "abort"
_INT32 = struct.Struct("i").pack
_MALFORMED = LookupError, TypeError, ValueError, AttributeError, OverflowError, struct.error


class AnswerInvalid(Exception):
    """An engine's response is malformed or inconsistent, and is discarded."""


class NotFinite(AnswerInvalid):
    """An engine has computed a log-prob that is NaN or infinite."""


class Draft(Sample):
    """A sample that engines are still writing. `max_version` is the newest version seen so far."""

    revised: list[int] = []
    """For each rewrite of the tail, the position where it began. Callers that have received tokens
    past it need them again."""

    sent: int = 0
    """The number of tokens that some caller has."""

    def cut(self, length: int) -> int:
        """Truncate to `length` tokens and mark as unfinished. Returns the number removed."""
        removed = len(self.output_ids) - length
        if removed or self.finish_reason is not None:
            self.revised.append(length)
        del self.output_ids[length:], self.logprobs[length:], self.versions[length:]
        self.records.cut(length)
        self.sources = [(a, min(b, length), by) for a, b, by in self.sources if a < length]
        self.finish_reason = None
        return removed

    def sample(self) -> Sample:
        """The finished sample."""
        assert self.finish_reason is not None
        sample = Sample(finish_reason=self.finish_reason, engine=self.engine, legs=self.legs)
        sample.share_tokens(self)
        sample.sources, sample.input_logprobs = self.sources, self.input_logprobs
        sample.min_version, sample.max_version = self.versions.bounds(self.max_version)
        return sample


class Leg:
    """One engine's work on a draft: appends the tokens that the engine streams.

    Only SGLang's last message says which version sampled each token. Earlier messages name the
    engine's current version. The first message with a new version may begin with older tokens, so
    all its tokens get the older version. That estimate stays only if the engine dies early.
    """

    def __init__(self, draft: Draft, engine: str, version_number: int, scored: int = 0) -> None:
        """The engine serves `version_number`; an older one in a message is invalid. It was asked
        for the log-probs of the last `scored` input tokens."""
        self.draft, self.engine, self._scored = draft, engine, scored
        self._start = len(draft.output_ids)
        self._oldest = self._newest = version_number
        self._newest_text: object = object()
        self.ended = False
        """The engine has sent its last message, for a finished or an aborted sample."""
        self.request_id = ""
        """The engine's id of the sample, known from its first token."""
        self.cached_tokens = 0
        """The input tokens that the engine did not have to prefill."""
        self.times: LegTimes | None = None
        self.prompt_tokens = 0
        """The length of a prompt with images. An engine that counts another has rescaled them."""
        self.kinds: Sequence[RecordKind] = ()
        """The kinds of records that the engine was asked for."""
        self.recorded_inputs = 0
        """The number of input tokens whose records precede those of the leg's first tokens."""

    @property
    def tokens(self) -> int:
        """The number of tokens from this engine."""
        return len(self.draft.output_ids) - self._start

    def take(self, message: dict[str, Any]) -> int:
        """Append one message and return the number of new tokens. An invalid message changes
        nothing and raises AnswerInvalid."""
        try:
            return self._take(message)
        except _MALFORMED as e:
            cause = f"answer not understood: {type(e).__name__}: {e}"
            raise AnswerInvalid(f"{self.engine}: {cause}") from e

    def credit(self, source: str) -> None:
        """Record the source of this leg's tokens, once it is over."""
        if self.tokens > 0:
            self.draft.sources.append((self._start, len(self.draft.output_ids), source))

    def undo(self) -> int:
        """Remove this engine's tokens and return their number."""
        return self.draft.cut(self._start)

    def _take(self, message: dict[str, Any]) -> int:
        draft, meta = self.draft, message["meta_info"]
        if self.ended:
            raise AnswerInvalid(f"{self.engine}: a sample continues after its end")
        finish = meta["finish_reason"]
        reason = None if finish is None else str(finish["type"])
        new, ids, logprobs = self._new_tokens(message, reason == ABORTED)
        if new and self.prompt_tokens and reason != ABORTED:
            read, sent = meta["prompt_tokens"], self.prompt_tokens + self._start
            if read != sent:
                raise AnswerInvalid(f"{self.engine} has read {sent} input tokens as {read}")
        text, oldest = meta.get("weight_version"), self._newest
        newest = oldest if text == self._newest_text else self._version(text)
        if new and self._scored:
            draft.input_logprobs = self._input_logprobs(meta["input_token_logprobs"])
        records = self._records(meta, array("i", ids)) if new and self.kinds else None
        spans: list[dict[str, Any]] | None = meta.get("weight_versions")
        if spans is None:
            draft.versions.frombytes(_INT32(newest if newest < oldest else oldest) * new)
        else:
            self._correct(self._spanned(spans, self.tokens + new))
        if new and len(draft.output_ids) == self._start:
            cached, self.request_id = meta.get("cached_tokens"), str(meta.get("id") or "")
            self.cached_tokens = cached if isinstance(cached, int) else 0
        draft.output_ids.frombytes(ids)
        draft.logprobs.frombytes(logprobs)
        if records:
            draft.records.extend(records)
        draft.max_version, self._newest, self._newest_text = newest, newest, text
        draft.engine = self.engine
        draft.finish_reason = reason if reason != ABORTED else None
        self.ended = reason is not None
        return new

    def _records(self, meta: dict[str, Any], ids: Sequence[int]) -> SampleRecords:
        """The records of the new tokens `ids`, and of the input if these are the sample's first."""
        found, done = SampleRecords(), len(self.draft.output_ids)
        for kind in self.kinds:
            rows = kind.parse(meta, ids)
            inputs = self.recorded_inputs if kind.covers_input and not self.tokens else 0
            if len(rows) != inputs + len(ids) or rows.values.dtype != kind.dtype:
                raise AnswerInvalid(
                    f"{self.engine}: {inputs + len(ids)} tokens have {len(rows)} records of the "
                    f"kind {kind.name!r}, of type {rows.values.dtype}"
                )
            if done and inputs:  # another sample of the request needed them
                rows, inputs = rows.between(inputs, len(rows)), 0
            found.tracks[kind.key] = Track.of(rows, done - inputs)
        return found

    def _correct(self, versions: array[int]) -> None:
        """Replace the estimated versions with those in SGLang's last message."""
        draft, start = self.draft, self._start
        known = draft.versions[start:]
        wrong = np.flatnonzero(np.not_equal(known, versions[: len(known)]))
        if len(wrong):
            draft.revised.append(start + int(wrong[0]))
        draft.versions[start:] = versions

    def _new_tokens(self, message: dict[str, Any], aborted: bool) -> tuple[int, bytes, bytes]:
        """The number of new tokens, their ids and their log-probs. A message holds either the new
        tokens or all of the leg. After an abort in SGLang's queue, it repeats the last token,
        with that token's log-prob or, in some versions of SGLang, with all of them."""
        meta = message["meta_info"]
        held, total = self.tokens, int(meta["completion_tokens"])
        new = total - held
        given, triples = message["output_ids"], meta["output_token_logprobs"]
        if new < 0 or len(triples) < new:
            raise AnswerInvalid(
                f"{self.engine}: tokens {held} to {total} have {len(triples)} log-probs"
            )
        repeats = aborted and len(triples) == new + 1 > 1 and triples[-1] == triples[-2]
        if repeats and not self._is_only_token(triples[0]):
            triples = triples[:new]
        elif len(triples) > new:
            triples = triples[len(triples) - new :]
        logprobs, ids = [triple[0] for triple in triples], [triple[1] for triple in triples]
        if not (
            given == ids
            or (aborted and given[:new] == ids)
            or given == [*self.draft.output_ids[self._start :], *ids]
        ):
            raise AnswerInvalid(f"{self.engine}: the log-probs do not match the output tokens")
        if not _all_finite(logprobs):
            raise NotFinite(f"{self.engine}: a log-prob is not finite")
        pack_ids, pack_logprobs = _packers(new)
        return new, pack_ids(*ids), pack_logprobs(*logprobs)

    def _is_only_token(self, triple: list[Any]) -> bool:
        """Whether the leg has just this token. A message that begins with it has all of the leg."""
        held = self.draft.output_ids[self._start :], self.draft.logprobs[self._start :]
        return held == (array("i", triple[1:2]), array("f", triple[:1]))

    def _input_logprobs(self, triples: list[list[Any]]) -> Column:
        """SGLang begins one token early, with null. Its ids cannot be compared, because it reports
        the last token of the vocabulary as 0."""
        logprobs = [triple[0] for triple in triples[1:]]
        if len(logprobs) != self._scored:
            raise AnswerInvalid(
                f"{self.engine}: {self._scored} input tokens have {len(logprobs)} log-probs"
            )
        if not _all_finite(logprobs):
            raise NotFinite(f"{self.engine}: a log-prob of the input is not finite")
        return Column("f", logprobs)

    def _spanned(self, spans: list[dict[str, Any]], total: int) -> array[int]:
        """Policy version of each of the leg's `total` tokens."""
        versions = array("i")
        for span in spans:
            start, end = int(span["start"]), int(span["end"])
            if start != len(versions):
                raise AnswerInvalid(f"{self.engine}: version spans {spans} leave a gap")
            if end > start:
                versions += array("i", [self._version(span["version"])]) * (end - start)
        if len(versions) != total:
            raise AnswerInvalid(f"{self.engine}: version spans {spans} do not cover {total} tokens")
        return versions

    def _version(self, text: Any) -> int:
        if self._oldest == FROZEN_VERSION:
            if not isinstance(text, str) or text.isdigit():
                raise AnswerInvalid(f"{self.engine} is frozen and answers with version {text!r}")
            return FROZEN_VERSION
        if not isinstance(text, str) or not text.isdigit():
            raise AnswerInvalid(f"{self.engine}: weight version {text!r} was never published")
        if int(text) < self._oldest:
            raise AnswerInvalid(
                f"{self.engine}: weight version {text} is older than {self._oldest}"
            )
        return int(text)


def _all_finite(logprobs: list[Any]) -> bool:
    """SGLang sends NaN as null. Raises TypeError for any other value that is not a number."""
    try:
        return math.isfinite(sum(logprobs))
    except TypeError:  # searching every message for None would take longer than the sum
        if None in logprobs:
            return False
        raise


@functools.lru_cache
def _packers(n: int) -> tuple[Callable[..., bytes], Callable[..., bytes]]:
    """For `n` ids and for `n` log-probs. `struct` converts numbers faster than `array` does."""
    return struct.Struct(f"{n}i").pack, struct.Struct(f"={n}f").pack
