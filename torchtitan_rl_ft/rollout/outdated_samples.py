"""Generates again the journaled samples that the keys of a resumed job contradict.

A job replaces the run's configuration before rollout opens the journal, and may fail in between.
So it first notes what the samples were made with. Rollout removes the note once it has acted.
"""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING

import msgspec
import numpy as np

from torchtitan_rl_ft.config.derived.groups import teacher_group
from torchtitan_rl_ft.config.errors import ConfigError
from torchtitan_rl_ft.events import types as ev
from torchtitan_rl_ft.events.log import EventSink
from torchtitan_rl_ft.files import read_if_exists, write_atomic
from torchtitan_rl_ft.journal.drop_kinds import TOO_OLD
from torchtitan_rl_ft.journal.store import Journal
from torchtitan_rl_ft.samples import logprob_temperature

if TYPE_CHECKING:
    from torchtitan_rl_ft.config.resolve import Resolved
from torchtitan_rl_ft.config.sections.data import DataSection


class SampledWith(msgspec.Struct):
    """The values without which a sample cannot be continued or trained."""

    temperature: float
    """Of the log-probs."""

    token_limits: dict[str, int]
    snapshots_of: str
    """The environment that can load the episodes' snapshots."""

    teacher: str = ""
    """The model that scored them."""

    max_image_pixels: int | msgspec.UnsetType = msgspec.UNSET
    """The default is not stored."""

    @classmethod
    def of(cls, job: Resolved) -> SampledWith:
        rollout, environment = job.sections.rollout, job.sections.environment
        limits = {
            "rollout.max_prompt_tokens": rollout.max_prompt_tokens,
            "rollout.max_response_tokens": rollout.max_response_tokens,
            "environment.max_reply_tokens": environment.max_reply_tokens
            or rollout.max_response_tokens,
        }
        factory = Path(environment.factory).name if environment.recovery == "resume" else ""
        temperature = logprob_temperature(rollout.temperature, rollout.top_k)
        group = teacher_group(job.sections)
        teacher = group.model if group else job.sections.rl.teacher
        pixels = job.sections.data.max_image_pixels
        stored = msgspec.UNSET if pixels == DataSection().max_image_pixels else pixels
        return cls(temperature, limits, factory, teacher, stored)

    def why_not_trained(self, now: SampledWith) -> str:
        """What makes the log-probs of all samples unusable, if anything."""
        if self.temperature != now.temperature:
            return "another temperature"
        if Path(self.teacher).resolve() == Path(now.teacher).resolve():
            return ""
        return f"the teacher {self.teacher}" if self.teacher else "no teacher"

    def why_not_continued(self, now: SampledWith) -> str:
        """What keeps unfinished samples from being continued, if anything."""
        for key, limit in now.token_limits.items():
            if limit < self.token_limits.get(key, 0):
                return f"a higher {key}"
        if self.max_image_pixels != now.max_image_pixels:
            return "another data.max_image_pixels"
        if len({self.snapshots_of, now.snapshots_of} - {""}) > 1:
            return "another environment.factory"
        return ""


class ResumeNote(msgspec.Struct):
    sampled_with: SampledWith
    saved_step: int
    first_outdated_step: int | None
    """The sealed batches from this step on are generated again."""

    @classmethod
    def read(cls, job: Resolved) -> ResumeNote | None:
        """Raises ConfigError, OSError."""
        if (content := read_if_exists(_path(job))) is None:
            return None
        try:
            return msgspec.json.decode(content, type=cls)
        except msgspec.DecodeError as e:
            raise ConfigError(
                f"{_path(job)} is damaged ({e}): remove it, and resume with the temperature and "
                "the token limits of the last job that trained"
            ) from e

    def write(self, job: Resolved) -> None:
        """Raises OSError."""
        write_atomic(_path(job), msgspec.json.encode(self))


def exceeds_seq_len(sample_offsets: np.ndarray, job: Resolved) -> bool:
    """The last token of a sample is no input, so it needs no position."""
    return bool(np.diff(sample_offsets).max(initial=0) > job.get("training.seq_len") + 1)


def reissue_outdated(journal: Journal, job: Resolved, events: EventSink) -> None:
    """Act on the note, before anything else uses the journal. It can be repeated after a kill.
    Raises ConfigError, JournalError, OSError."""
    if (note := ResumeNote.read(job)) is None:
        return
    now, first, batches = SampledWith.of(job), note.first_outdated_step, 0
    unusable = note.sampled_with.why_not_trained(now)
    what = unusable or "a longer training.seq_len"
    reason = f"{TOO_OLD}: sampled with {what}"
    if first is not None:
        if journal.tip.step >= first:
            step = max(note.saved_step, journal.freed_through)
            journal.rewind(step, reason=f"its batches were sampled with {what}", member="rollout")
        while batch := journal.plan.get(first):  # the later ones move up
            journal.drop_batch(batch.batch_id, reason, reissue=True)
            batches += 1
    # What follows a replaced batch may come from a policy that will not exist again.
    everything = unusable or first is not None
    accepted = [
        group.group_id
        for group in journal.accepted()
        if everything or exceeds_seq_len(group.samples["sample_offsets"], job)
    ]
    for group_id in accepted:
        journal.reissue(group_id, reason)
    unfinished, started = [], journal.started_groups()
    if why := (what if everything else note.sampled_with.why_not_continued(now)):
        pending = (group.group_id for group in journal.pending())
        unfinished = [i for i in pending if i in started or journal.partial_count(i)]
    for group_id in unfinished:
        journal.forget_turns(group_id)
    if batches or accepted or unfinished:
        cause = (
            f"generating {batches} sealed batches, {len(accepted)} accepted and {len(unfinished)} "
            f"unfinished prompt groups again: they were sampled with {why or what}"
        )
        ev.emit(events, ev.Warn, cause=cause)
    _path(job).unlink()


def _path(job: Resolved) -> Path:
    return job.run_folder.journal / "resume.json"
