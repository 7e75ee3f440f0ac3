"""Compares a job with the run that it resumes, and writes nothing.

A changed key applies unless stored state contradicts it. Most refusals rest on that state, because
the stored configuration may belong to a start that failed.
"""

from __future__ import annotations

import functools
import json
import os
import pickletools
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Literal

import numpy as np

from torchtitan_rl_ft.config.derived import decay
from torchtitan_rl_ft.config.derived.converted_model import (
    TEMPLATE_KEY,
    job_conversion,
    kept_template,
)
from torchtitan_rl_ft.config.derived.debug_mode import journaling
from torchtitan_rl_ft.config.derived.homes import CHECKPOINTS, former_homes
from torchtitan_rl_ft.config.derived.model_folder import KEY as MODEL_KEY
from torchtitan_rl_ft.config.derived.model_folder import model_errors, model_folder
from torchtitan_rl_ft.config.errors import ConfigError
from torchtitan_rl_ft.config.markers import (
    FIXED,
    INITIAL_LOAD,
    PER_START,
    READ_ONCE_BY_SERVING,
    SELECTS_MODEL,
    SELECTS_OPTIMIZER,
    SELECTS_OUTER_OPTIMIZER,
    SELECTS_PROMPTS,
    SHAPES_SAMPLES,
    Flag,
)
from torchtitan_rl_ft.config.origins import Source
from torchtitan_rl_ft.config.resolve import Resolved
from torchtitan_rl_ft.config.schema.keys import load_schema
from torchtitan_rl_ft.job.model_identity import model_differences
from torchtitan_rl_ft.journal.batch_files import FOLDER_NAME, BatchFiles
from torchtitan_rl_ft.journal.checkpoints import (
    CheckpointFolder,
    CheckpointUnusable,
    Marker,
    finder,
    flaw,
    read_marker,
)
from torchtitan_rl_ft.journal.protocol import BatchRef
from torchtitan_rl_ft.journal.records import BatchCorrupt, SealedBatch
from torchtitan_rl_ft.journal.stored_run import StoredRun
from torchtitan_rl_ft.models.hf_config import config_digest, read_hf_config
from torchtitan_rl_ft.planning.layout import choices
from torchtitan_rl_ft.plugins.protocols import PluginContext
from torchtitan_rl_ft.rollout import plugins, settings
from torchtitan_rl_ft.rollout.outdated_samples import ResumeNote, SampledWith, exceeds_seq_len

TRAINS_NOTHING = "this job trains nothing"
REMEDY = "restore the earlier value, or set job.dump_folder to another folder"

_OPTIMIZER_ENTRIES = {
    "Adam": "exp_avg",
    "AdamW": "exp_avg",
    "amsgrad": "max_exp_avg_sq",
    "SGD": "lr",
    "momentum": "momentum_buffer",
}
"""An optimizer or one of its options -> an entry by which its checkpoints are recognized."""


def earlier_job(resolved: Resolved) -> Resolved:
    """The last job in the run folder. Without its configuration, no key counts as changed."""
    return choices.earlier_job(resolved) or resolved


def changed_keys(earlier: Resolved, resolved: Resolved) -> list[str]:
    """Leaves out the values that only follow from other keys."""
    ignored = {*load_schema().marked(PER_START), *earlier.missing}
    return [
        key
        for key in resolved.origins
        if earlier.get(key) != resolved.get(key)
        and key not in ignored
        and (earlier.is_set(key) or resolved.is_set(key))
    ]


def require_same_model(earlier: Resolved, resolved: Resolved, source: Path | None = None) -> None:
    """Raises ConfigError, OSError."""
    with model_errors(resolved):
        parts = model_differences(earlier, resolved, source)
    if parts == ["chat template"] and (earlier.get(TEMPLATE_KEY) or resolved.get(TEMPLATE_KEY)):
        raise ConfigError(
            f"cannot resume with this {TEMPLATE_KEY} ({resolved.origins[TEMPLATE_KEY]}): the run "
            f"began with another template{kept_template(resolved)}; {REMEDY}"
        )
    if parts:
        was = earlier.get(MODEL_KEY) or model_folder(earlier)
        raise ConfigError(
            f"{resolved.where(MODEL_KEY)}: the run in {resolved.run_folder.path} belongs to "
            f"another model ({was} at its last start); this one differs in: "
            f"{', '.join(parts)}. Use the original model, or set job.dump_folder to another folder"
        )


def kept_session_warnings(resolved: Resolved) -> Iterator[str]:
    """A session refuses most changes. It accepts these, which serving reads only as it starts."""
    for key in changed_keys(earlier_job(resolved), resolved):
        if READ_ONCE_BY_SERVING in load_schema().find(key).markers:
            yield f"{resolved.where(key)} does not apply to the kept serving role"


def trains_nothing(job: Resolved, step: int) -> str:
    length = "rl.epochs" if job.sections.rl.epochs else "training.steps"
    mirror = " and name another checkpoint.mirror" * bool(job.get("checkpoint.mirror"))
    return (
        f"{TRAINS_NOTHING}: the run in {job.run_folder.path} is complete at step "
        f"{step}, and edits to the job or its reward do not change its model. To start "
        f"over, set job.dump_folder to another folder{mirror}; to train on, raise {length}"
    )


class Resume:
    """A job in a run folder that holds a checkpoint or a journal."""

    def __init__(self, resolved: Resolved) -> None:
        self._job, self.earlier = resolved, earlier_job(resolved)
        self._changed = changed_keys(self.earlier, resolved)
        self._checkpoint = _newest_checkpoint(self.earlier, resolved)
        self.saved_step = self._checkpoint[1].step if self._checkpoint else 0
        continues = journaling(resolved.sections.rollout)
        self._journal = StoredRun(resolved.run_folder.journal if continues else None)
        self._sealed_step = self._journal.last_sealed_step()
        note = ResumeNote.read(resolved)
        self._sampled_with = note.sampled_with if note else SampledWith.of(self.earlier)
        self._unusable = self._sampled_with.why_not_trained(SampledWith.of(resolved))

    def check(
        self, source: Path | None = None, data: Literal["never", "cheap", "always"] = "cheap"
    ) -> None:
        """Raise ConfigError with every reason why the job cannot resume, or OSError.

        `source` holds the model of a job that has not prepared it. `data` says when to open the
        data: a plug-in source may be costly, so "cheap" asks it only if its keys changed.
        """
        require_same_model(self.earlier, self._job, source)
        cheap = self._job.get("data.path") or self._keys("data.path", "rl.data_source", "rl.seed")
        with tempfile.TemporaryDirectory() as scratch:
            model = model_folder(self._job)
            if source is not None:
                model = job_conversion(self._job, source).preview(Path(scratch))
            problems = [*self._checkpoint_problems(model), *self._batch_problems()]
            problems += self._refuse("a run keeps the value that it began with", FIXED)
            if data == "always" or (data == "cheap" and cheap):
                problems += self._data_problems(model)
        if problems:
            raise ConfigError(problems)

    def position(self) -> str:
        """Where the run continues, for the user."""
        origin = f"checkpoint {self._checkpoint[0]}" if self._checkpoint else "the initial model"
        text = f"from step {self.saved_step} ({origin})"
        kept = self._outdated[0] - 1 if self._outdated else self._sealed_step
        if kept > self.saved_step:
            text += f", with the journal's batches up to step {kept}"
        return text

    def changes(self) -> list[str]:
        return [self._change(key) for key in self._changed]

    def note(self) -> ResumeNote | None:
        """Tells rollout which samples to generate again. None without a journal."""
        if not self._journal.has_groups():
            return None
        first = self._outdated[0] if self._outdated else None
        return ResumeNote(self._sampled_with, self.saved_step, first)

    def warnings(self) -> Iterator[str]:
        """What may surprise: a complete run, another job's run, and keys that apply in part."""
        job, saved = self._job, self.saved_step
        if job.get("training.steps") <= saved:
            yield trains_nothing(job, saved)
        before, now = decay.schedule_steps(self.earlier), decay.schedule_steps(job)
        if 0 < saved < now and before != now and decay.named_by(job) and decay.decays(job):
            yield (
                f"the learning rate jumps at step {saved + 1}, because its schedule now has {now} "
                f"steps instead of {before}; {decay.TOTAL} fixes that length"
            )
        if other := self._other_job_file():
            yield (
                f"this job continues the run of {other}, which has the same run folder. For a run "
                f"of its own, change {job.where('job.dump_folder')}"
            )
        batches = max(0, self._sealed_step - saved)
        groups = self._journal.unsealed_groups()
        if self._outdated or self._unusable:
            batches, groups = self._outdated[0] - 1 - saved if self._outdated else 0, 0
        if (batches or groups) and (keys := self._marked(SHAPES_SAMPLES)):
            yield (
                f"the change of {', '.join(keys)} applies to new samples; the journal's {batches} "
                f"sealed batches and {groups} unsealed prompt groups are kept if they "
                "still fit"
            )
        unused = self._marked(INITIAL_LOAD) if job.get("checkpoint.initial_load_path") else []
        if job.get("training.steps") < saved:
            unused.append("training.steps")
        for key in unused:
            yield f"{job.where(key)} does not apply: the run resumes from step {saved}"

    def _other_job_file(self) -> Path | None:
        """The last job's file, if the folder is shared only because two files name it."""
        was, now = (Path(job.sections.job.config_file) for job in (self.earlier, self._job))
        named = self._job.origins["job.dump_folder"].source is Source.FILE
        both = named and os.path.isfile(was) and os.path.isfile(now)
        return was if both and not was.samefile(now) else None

    def _checkpoint_problems(self, model: Path) -> Iterator[str]:
        job = self._job
        if self._checkpoint is None:
            yield from self._left_behind()
            yield from self._refuse(
                "the journal continues from the run's initial weights", INITIAL_LOAD
            )
            return
        (path, marker), ft = self._checkpoint, job.sections.fault_tolerance
        if marker.model != config_digest(read_hf_config(model), job.get("model.flavor")):
            yield from self._refuse(f"checkpoint {path} belongs to another model", SELECTS_MODEL)
        if self._marked(SELECTS_OPTIMIZER) and _lacks_optimizer(path, job):
            yield from self._refuse(
                f"checkpoint {path} has no state for this optimizer", SELECTS_OPTIMIZER
            )
        if (
            ft.semi_sync_method == "diloco"
            and ft.outer_momentum
            and "outer_optimizer" not in marker.parts
        ):
            yield from self._refuse(
                f"checkpoint {path} has no outer momentum", SELECTS_OUTER_OPTIMIZER
            )

    def _left_behind(self) -> Iterator[str]:
        """A copy of a run lacks the checkpoints that were outside its folder."""
        run = self._job.run_folder
        copied = [home for home in former_homes(run) if home.copied]
        for home in copied[-1:] if self._journal.needs_checkpoint() else ():
            yield (
                f"{run.path} is a copy of {home.folder} without its checkpoints: copy "
                f"{home.outputs.get(CHECKPOINTS)} to {run.path / self._job.get(CHECKPOINTS)}, or "
                "make the copy with `torchtitan rollback --into`"
            )

    def _batch_problems(self) -> Iterator[str]:
        """Sealed batches after the checkpoint are trained with this job's settings."""
        if self._outdated is None or self._job.sections.recovery.regenerate_batches:
            return
        step, why, keys = self._outdated
        values = ", ".join(map(self._change, self._keys(*keys))) or self._job.where(keys[0])
        yield (
            f"cannot resume with {values}: the sealed batches of steps {step} to "
            f"{self._sealed_step} hold {why}. Add --recovery.regenerate_batches to generate them "
            "again from the same prompts, or first resume with the earlier value and "
            f"--training.steps {self._sealed_step}"
        )

    @functools.cached_property
    def _outdated(self) -> tuple[int, str, tuple[str, ...]] | None:
        """The first step whose sealed batch this job cannot train, why, and the keys at fault."""
        steps = range(self.saved_step + 1, self._sealed_step + 1)
        if steps and self._sampled_with.temperature != SampledWith.of(self._job).temperature:
            keys = ("rollout.temperature", "rollout.top_k")
            return steps[0], "log-probs at the earlier temperature", keys
        if steps and self._unusable:
            keys = ("rl.teacher",) if self._keys("rl.teacher") else ("rl.teacher", "rollout.groups")
            return steps[0], f"samples that {self._unusable} has scored", keys
        if step := next(filter(self._too_long, steps), None):
            return step, "longer samples", ("training.seq_len", *self._sampled_with.token_limits)
        return None

    def _too_long(self, step: int) -> bool:
        if (stored := self._journal.batch(step)) is None:
            return False
        batch_id, digest, inline = stored
        files = BatchFiles(self._job.run_folder.journal / FOLDER_NAME)
        try:
            data = inline or np.memmap(files.path(BatchRef(batch_id, digest or "")), mode="r").data
            batch = SealedBatch.from_bytes(memoryview(data))
        except (OSError, ValueError, BatchCorrupt):  # the rollout role reports damage
            return False
        return exceeds_seq_len(batch.arrays["sample_offsets"], self._job)

    def _data_problems(self, model: Path) -> Iterator[str]:
        sections = self._job.sections
        if (cursor := self._journal.cursor()) is None:
            return
        try:
            tokenizer = settings.load_codec(self._job, model).tokenizer
            context = PluginContext(sections.rl.seed, tokenizer, model)
            source = plugins.open_source(sections, context)
        except ConfigError as e:
            yield from e.problems
            return
        try:
            source.load_state_dict(json.loads(cursor))
        except (ValueError, KeyError, TypeError) as e:  # the position of another source
            keys = self._marked(SELECTS_PROMPTS)
            named = "data.path" if sections.data.path else "rl.data_source"
            where = ", ".join(map(self._change, keys)) or self._job.where(named)
            yield f"cannot resume with {where}: {e}"

    def _refuse(self, why: str, flag: Flag) -> Iterator[str]:
        if keys := self._marked(flag):
            yield f"cannot resume with {', '.join(map(self._change, keys))}: {why}; {REMEDY}"

    def _marked(self, flag: Flag) -> list[str]:
        return self._keys(*load_schema().marked(flag))

    def _keys(self, *among: str) -> list[str]:
        return [key for key in self._changed if key in among]

    def _change(self, key: str) -> str:
        return f"{key} = {self._job.get(key)!r} (was {self.earlier.get(key)!r})"


def _newest_checkpoint(*jobs: Resolved) -> tuple[Path, Marker] | None:
    folders = {job.run_folder.path / job.get("checkpoint.folder") for job in jobs}
    found = [checkpoint for folder in folders for checkpoint in finder(folder)()]
    for checkpoint in sorted(found, key=CheckpointFolder.recency, reverse=True):
        path = Path(checkpoint.path)
        if flaw(path, checkpoint.step, checkpoint.ref.token) is None:
            try:
                return path, read_marker(path)
            except CheckpointUnusable as e:
                raise ConfigError(str(e)) from None
    return None


def _lacks_optimizer(checkpoint: Path, job: Resolved) -> bool:
    """Whether the job's optimizers would load a kind of entry that the checkpoint does not have."""
    if not job.sections.recovery.save_optimizer or "optimizer" in job.get(
        "checkpoint.exclude_from_loading"
    ):
        return False
    needed = set()
    for group in job.get("optimizer.param_groups") or [
        {"optimizer_name": job.get("optimizer.name")}
    ]:
        used = [
            group["optimizer_name"],
            *(k for k, v in group.get("optimizer_kwargs", {}).items() if v),
        ]
        needed |= {_OPTIMIZER_ENTRIES[name] for name in used if name in _OPTIMIZER_ENTRIES}
    try:  # unpickling DCP's index would import torch
        index = [text for _, text, _ in pickletools.genops((checkpoint / ".metadata").read_bytes())]
    except ValueError:  # the trainer skips a damaged checkpoint
        return False
    return not needed <= {text.rpartition(".")[2] for text in index if isinstance(text, str)}
