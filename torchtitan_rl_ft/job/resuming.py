"""Compares a job with the run that it resumes, and writes only what `record` notes.

A job is refused if the run is another job's, or if stored state contradicts it. Else its changes
apply from the checkpoint on. The stored configuration may belong to a start that failed, so most
refusals rest on that state, or on the run's experiments (experiment.py).

`Resume.check` asks, in this order:

1. Is the model the run's?
2. Can the job load the checkpoint, with its optimizer, and does it keep the keys that are fixed?
3. Can its source continue from the journal's position in the data?
4. Is it the same experiment, or has the user allowed the change with `recovery.allow_changes`?

A change that shapes samples, such as another reward, discards those after the checkpoint. Any
other job trains the journal's sealed batches again, and so repeats no generation.
"""

from __future__ import annotations

import json
import os
import pickletools
import shlex
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Literal, cast

from torchtitan_rl_ft.base.events import types as ev
from torchtitan_rl_ft.base.events.jsonl import JsonlTail
from torchtitan_rl_ft.base.exit_codes import ExitCode
from torchtitan_rl_ft.base.stored_run import StoredRun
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
from torchtitan_rl_ft.config.differences import differences
from torchtitan_rl_ft.config.errors import ConfigError, listed
from torchtitan_rl_ft.config.markers import (
    FIXED,
    INITIAL_LOAD,
    PER_START,
    READ_ONCE_BY_SERVING,
    SELECTS_MODEL,
    SELECTS_OPTIMIZER,
    SELECTS_OUTER_OPTIMIZER,
    SELECTS_PROMPTS,
    Flag,
)
from torchtitan_rl_ft.config.origins import Source
from torchtitan_rl_ft.config.planning.layout import choices
from torchtitan_rl_ft.config.resolve import Resolved
from torchtitan_rl_ft.config.schema.keys import load_schema
from torchtitan_rl_ft.job import experiment, inputs, user_code
from torchtitan_rl_ft.job.experiment import Change, Experiment
from torchtitan_rl_ft.job.model_identity import model_differences
from torchtitan_rl_ft.journal.checkpoints import (
    CheckpointFolder,
    CheckpointUnusable,
    Marker,
    finder,
    flaw,
    read_marker,
)
from torchtitan_rl_ft.models.hf_config import config_digest, read_hf_config
from torchtitan_rl_ft.rollout import plugins, settings
from torchtitan_rl_ft.rollout.outdated_samples import DiscardOrder
from torchtitan_rl_ft.rollout.stages import border_at
from torchtitan_rl_ft.supervisor.exits import DRAIN_NOTE
from torchtitan_rl_ft.task.data.stages import Border, Stage, positions_of
from torchtitan_rl_ft.task.plugins.protocols import PluginContext
from torchtitan_rl_ft.task.plugins.sources import Sources
from torchtitan_rl_ft.weights.initial_checkpoint import KEY as INITIAL_KEY
from torchtitan_rl_ft.weights.initial_checkpoint import is_the_runs

if TYPE_CHECKING:
    from torchtitan_rl_ft.task.data.prompt_source import DatasetSource

ALLOW = "recovery.allow_changes"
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
    """Return the last job in the run folder. If its configuration is lost, return the job itself,
    so that no key counts as changed."""
    return choices.earlier_job(resolved) or resolved


def changed_keys(earlier: Resolved, resolved: Resolved) -> list[str]:
    """Return the keys that have another value than in the `earlier` job, without those that only
    follow from other keys."""
    ignored = {*load_schema().marked(PER_START), *earlier.missing}
    return [
        key
        for key in resolved.origins
        if earlier.get(key) != resolved.get(key)
        and key not in ignored
        and (earlier.is_set(key) or resolved.is_set(key))
    ]


def require_same_model(earlier: Resolved, resolved: Resolved, source: Path | None = None) -> None:
    """Refuse a job whose model is not the one that the run began with.

    `source` stands in for a model that the job has not provided yet. Raises ConfigError, OSError.
    """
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
    """Warn of changed keys that a kept session ignores.

    A session refuses most changes. It accepts these, which serving reads only as it starts.
    """
    for key in changed_keys(earlier_job(resolved), resolved):
        if READ_ONCE_BY_SERVING in load_schema().find(key).markers:
            yield f"{resolved.where(key)} does not apply to the kept serving role"


def border_of(job: Resolved) -> Border | None:
    """Return the checkpoint's place in the data, where the job may begin a stage with other data.

    Returns None unless the user allows changes. Raises ConfigError, OSError.
    """
    if not (job.get(ALLOW) and job.sections.data.has_rows and journaling(job.sections.rollout)):
        return None
    return border_at(job.run_folder, saved_step(job))


def saved_step(job: Resolved) -> int:
    """Return the step of the checkpoint from which the job resumes, or 0. Raises ConfigError,
    OSError."""
    saved = _newest_checkpoint(earlier_job(job), job)
    return saved[1].step if saved else 0


def order_discard(job: Resolved, after_step: int) -> None:
    """Have all samples after a step generated again.

    Only the rollout role writes to the journal, so this leaves a numbered order for it. Raises
    ConfigError, OSError.
    """
    order = DiscardOrder.read(job)
    last = max(StoredRun(job.run_folder.journal).last_order(), order.number if order else 0)
    DiscardOrder(after_step, last + 1).write(job)


def step_to_compare(job: Resolved) -> int:
    """For a job that trains on and has been recorded, the newest step whose scores its reward must
    still give, or 0. Raises ConfigError, OSError."""
    if not (journaling(job.sections.rollout) and saved_step(job) < job.get("training.steps")):
        return 0
    return _last_of_own(job, experiment.recorded(job.run_folder))


def _last_of_own(job: Resolved, experiments: list[Experiment]) -> int:
    """The last step that the journal keeps, if the last of `experiments` would have sampled and
    scored it in the same way, and the job is one that compares its scores. Else 0."""
    if not (job.sections.rl.check_reward and _needed_its_user(job)):
        return 0
    journal, order = StoredRun(job.run_folder.journal), DiscardOrder.read(job)
    step = journal.last_sealed_step()
    if order and order.number > journal.last_order():
        step = min(step, order.saved_step)
    earlier = [each for each in experiments if each.after_step < step]
    if not earlier:
        return 0
    own, maker = experiments[-1], earlier[-1]
    changes = own.changes(maker, job.run_folder.latest_inputs())
    return 0 if any(c.shapes_samples and own.is_certain(c, maker) for c in changes) else step


def _needed_its_user(job: Resolved) -> bool:
    """Whether a job has ended since the last commit in a way that no scheduler restarts.

    After a preemption or a failure, a run must go on with nobody there. A reward that counts its
    calls, or whose programs timed out on a busy host, then repeats another score although nothing
    has changed.
    """

    def commit_or_final_end(line: bytes) -> ev.Commit | ev.Run | None:
        event = ev.decode_line(line)
        match event:
            case ev.Commit() | ev.Run(exit_code=ExitCode.DONE | ExitCode.CONFIG | ExitCode.NUMERIC):
                return event
            case ev.Run(exit_code=ExitCode.INTERRUPTED) if "SIGTERM" not in (event.cause or ""):
                return event
        return None

    last = JsonlTail(job.run_folder.events, parse=commit_or_final_end).last(1)
    return any(isinstance(event, ev.Run) for event in last)


def trains_nothing(job: Resolved) -> str:
    """Return the message for a job whose run is already complete."""
    return (
        f"this job trains nothing: the run in {job.run_folder.path} is complete. To train on, "
        f"raise {_length_key(job)}"
    )


class Resume:
    """A job in a run folder that holds a checkpoint or a journal.

    The start checks call `check`, which only reads. Once the job is admitted, `setup.py` prints its
    `changes` and their `consequences`, and calls `record`.

    Attributes:
        earlier: The last job in the folder.
        saved_step: The step of the newest intact checkpoint, or 0.
    """

    def __init__(self, resolved: Resolved, code: Sources | None = None) -> None:
        """Read the run's state. `code` is what the job has read of the user's files. Raises
        ConfigError, OSError."""
        self._job, self.earlier = resolved, earlier_job(resolved)
        self._changed = changed_keys(self.earlier, resolved)
        self._checkpoint = _newest_checkpoint(self.earlier, resolved)
        self.saved_step = self._checkpoint[1].step if self._checkpoint else 0
        continues = journaling(resolved.sections.rollout)
        self._journal = StoredRun(resolved.run_folder.journal if continues else None)
        self._sealed_step = self._journal.last_sealed_step()
        self._order = DiscardOrder.read(resolved)
        self._past = experiment.history(self.earlier)
        self._code = user_code.read(resolved, code)
        self._own = Experiment.starting(resolved, self._code, self.saved_step)
        self._outdating = self._changes_to_samples() if self._journal.has_groups() else []
        self._new_stage: Stage | None = None  # known once the data has been opened

    def check(
        self, source: Path | None = None, data: Literal["never", "cheap", "always"] = "cheap"
    ) -> None:
        """Raise ConfigError with every reason why the job cannot resume, or OSError.

        `source` holds the model of a job that has not prepared it. `data` says when to open the
        data: a plug-in source may be costly, so "cheap" asks it only if its keys changed.
        """
        require_same_model(self.earlier, self._job, source)
        cheap = self._job.sections.data.has_rows or self._keys(
            "data.path", "data.sets", "rl.data_source", "rl.seed"
        )
        with tempfile.TemporaryDirectory() as scratch:
            model = model_folder(self._job)
            if source is not None:
                model = job_conversion(self._job, source).preview(Path(scratch))
            problems = list(self._checkpoint_problems(model))
            problems += self._refuse("a run keeps the value that it began with", FIXED)
            if data == "always" or (data == "cheap" and cheap):
                problems += self._data_problems(model)
        if not problems:
            problems = list(self._ownership_problems())[:1]
        if problems:
            raise ConfigError(problems)

    def step_to_rescore(self) -> int:
        """The last step of a complete run whose scores the reward must still give, or 0."""
        return 0 if self._job.get(ALLOW) or not self._sealed_step else self._final_step()

    def step_to_compare(self) -> int:
        """What `step_to_compare` will give, if a changed score then refuses the job. Else 0."""
        goes_on = 0 < self.saved_step < self._job.get("training.steps") and self._sealed_step
        if self._job.get(ALLOW) or self._outdating or not goes_on:
            return 0
        kept = [each for each in self._past if each.after_step < self.saved_step]
        return _last_of_own(self._job, [*kept, self._own])

    def find_stage(self) -> None:
        """Open the data if it may be that of another stage. `check` does so too."""
        if not border_of(self._job):
            return
        found = list(self._data_problems(model_folder(self._job)))
        if found:
            raise ConfigError(found)

    def position(self) -> str:
        """Where the run continues, for the user."""
        origin = f"checkpoint {self._checkpoint[0]}" if self._checkpoint else "the initial model"
        text = f"from step {self.saved_step} ({origin})"
        is_open = self._order and self._order.number > self._journal.last_order()
        if self._sealed_step > self.saved_step and not (
            self._outdating or self._new_stage or is_open
        ):
            text += f", with the journal's batches up to step {self._sealed_step}"
        return text

    def changes(self) -> list[str]:
        """Describe each changed key with its new and its old value."""
        return [self._change(key) for key in self._changed]

    def consequences(self) -> Iterator[str]:
        """What follows from the changes, for the user."""
        job, saved = self._job, self.saved_step
        if job.get("training.steps") <= saved:
            yield trains_nothing(job)
        elif self._new_stage:
            yield (
                f"the data or its weights have changed, so stage {self._new_stage.number} of the "
                f"run trains from step {saved + 1} on; later samples of other data are discarded"
            )
        elif self._outdating:
            yield (
                f"all samples after step {saved} are generated and scored again, because of the "
                f"change of {listed(list(dict.fromkeys(c.code or c.key for c in self._outdating)))}"
            )
        before, now = decay.schedule_steps(self.earlier), decay.schedule_steps(job)
        if 0 < saved < now and before != now and decay.named_by(job) and decay.decays(job):
            yield (
                f"the learning rate jumps at step {saved + 1}, because its schedule now has {now} "
                f"steps instead of {before}; {decay.TOTAL} fixes that length"
            )

    def record(self) -> None:
        """Add this job to the run's experiments. Raises OSError."""
        if self._new_stage:
            inputs.keep_images_of_stage(self._job.run_folder)
        if self._outdating or self._new_stage:  # first, because the next job will see no change
            order_discard(self._job, self.saved_step)
        experiment.write(self._job.run_folder, self._past, self._own)

    def _changes_to_samples(self) -> list[Change]:
        """Return the changes that outdate the samples after the checkpoint.

        The job is compared with each experiment that may have made one of them.
        """
        first = self._trainer_of(self.saved_step + 1)
        latest = self._job.run_folder.latest_inputs()
        found = (self._own.changes(each, latest) for each in self._past[first:])
        return [change for changes in found for change in changes if change.shapes_samples]

    def _trainer_of(self, step: int) -> int:
        """The index of the experiment that has trained `step`, or would have."""
        return max((i for i, each in enumerate(self._past) if each.after_step < step), default=0)

    def _differences(self, earlier: Experiment) -> list[Change]:
        """Return what the user has changed since an earlier experiment."""
        found = self._own.changes(earlier, self._job.run_folder.latest_inputs())
        return self._own.deliberate(found, earlier)

    def _changes_to_reward(self) -> list[Change]:
        """Return how the job's reward differs from the one that has trained the checkpoint.

        The result is empty if the user has already allowed this reward to go on from there, or if
        the job trains from the initial model again.
        """
        trainer, *later = self._past[self._trainer_of(self.saved_step) :]
        if self.earlier.get("training.steps") <= self.saved_step:
            later = []  # the last job was only allowed to evaluate

        def against(earlier: Experiment) -> list[Change]:
            found = self._differences(earlier)
            found = [c for c in found if c.is_of_reward and self._own.is_certain(c, earlier)]
            if earlier is self._past[-1]:
                return [change for change in found if not earlier.is_mended_by(change, self._code)]
            return found

        accepted = [*(each for each in later if each.after_step == self.saved_step), trainer]
        return min(map(against, accepted), key=len) if self.saved_step else []

    def _ownership_problems(self) -> Iterator[str]:
        """Yield why the run's result would not be this job's, the strongest reason first.

        A resume is automatic, so two experiments that share a folder by mistake must not continue
        one another, or return one another's model.
        """
        job, saved, last = self._job, self.saved_step, self._past[-1]
        if not (saved or self._sealed_step):
            return
        steps, allowed = job.get("training.steps"), job.get(ALLOW)
        run = f"the run in {job.run_folder.path}"
        own_run = f"For a run of its own, change {job.where('job.dump_folder')}"
        if steps < saved:
            yield (
                f"{run} is at step {saved}, beyond this job's {steps} steps. {own_run}. To get the "
                f"model of step {steps}, use `torchtitan rollback`; to train on, raise "
                f"{_length_key(job)}"
            )
        if steps == saved and self._new_stage:
            yield (
                f"{run} is complete, and was trained without this job's data or weights. {own_run}"
                f". To train on with them, raise {_length_key(job)}"
            )
        final_step = self._final_step()
        if final_step:
            changes = self._differences(self._past[self._trainer_of(final_step)])
            only_reward = all(change.is_of_reward for change in changes)
            if changes and not (allowed and only_reward):
                more = ""
                if any(change.is_of_reward for change in changes):
                    more += f" and set {ALLOW}"
                if only_reward:
                    more += "; to only evaluate and export, set that key alone"
                yield (
                    f"{run} is complete, and was trained without this job's {self._named(changes)}"
                    f". {own_run}. To train on from its model, raise {_length_key(job)}{more}"
                )
        changes, take = self._differences(last), f"To continue that run with this job, set {ALLOW}"
        loads = [change for change in changes if change.key in self._marked(INITIAL_LOAD)]
        if loads and job.get(INITIAL_KEY) and not is_the_runs(job):
            yield (
                f"{run} began without this job's {self._named(loads)}. {own_run}. To continue "
                f"that run, remove {INITIAL_KEY}"
            )
        if allowed:
            return
        other = self._own.other_origin(last)
        if other:
            is_named = job.origins["job.dump_folder"].source is Source.COMMAND_LINE
            is_sibling = other == last.file and os.path.isfile(other) and not is_named
            if changes or (is_sibling and Path(other).name != Path(self._own.file).name):
                yield f"{run} belongs to another job, {other}. {own_run}. {take}"
        swept = [c for c in changes if c.key in last.typed and not (c.code or c.is_of_reward)]
        same_execution = last.execution and last.execution == self._own.execution
        if same_execution and saved < self.earlier.get("training.steps"):
            swept = changes  # the script went on to its next experiment after a failure or a stop
        if swept:
            yield (
                f"{run} belongs to another command, without this job's {self._named(swept)}. "
                f"{own_run}. {take}"
            )
        changes = self._changes_to_reward()
        if changes:
            yield (
                f"{run} was trained up to step {saved} with another reward, without this job's "
                f"{self._named(changes)}. {start_over(job)}. To continue from those weights, set "
                f"{ALLOW}"
            )

    def _final_step(self) -> int:
        """The last step of a complete run that the job would return as its result, or else 0."""
        if self._job.get("training.steps") == self.saved_step:
            return self.saved_step
        has_ended = not self._job.get(ALLOW) and self._has_ended()
        return max(self.saved_step, self._sealed_step) if has_ended else 0

    def _has_ended(self) -> bool:
        """Whether the last job ended with all that this one asks for. It may have saved nothing, or
        run out of data."""
        run = self._job.run_folder
        match JsonlTail(run.events, parse=ev.decode_line).last(1):
            case [ev.Run(phase="end", exit_code=0)] if not (run.path / DRAIN_NOTE).exists():
                return self._job.get("training.steps") <= self.earlier.get("training.steps")
        return False

    def _named(self, changes: list[Change]) -> str:
        """List changes for a message."""

        def name(change: Change) -> str:
            if change.code:
                return f"version of {change.code}"
            return self._change(change.key) if self._keys(change.key) else change.key

        return listed(list(dict.fromkeys(map(name, changes))))

    def _checkpoint_problems(self, model: Path) -> Iterator[str]:
        """Yield why the job cannot load the run's checkpoint, or cannot do without one."""
        job = self._job
        if self._checkpoint is None:
            yield from self._left_behind()
            if not is_the_runs(job):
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
        """Refuse a copy of a run that lacks the checkpoints which were outside the original's
        folder."""
        run = self._job.run_folder
        copied = [home for home in former_homes(run) if home.copied]
        if self._journal.needs_checkpoint() and copied:
            home = copied[-1]
            yield (
                f"{run.path} is a copy of {home.folder} without its checkpoints: copy "
                f"{home.outputs.get(CHECKPOINTS)} to {run.path / self._job.get(CHECKPOINTS)}, or "
                "make the copy with `torchtitan rollback --into`"
            )

    def _data_problems(self, model: Path) -> Iterator[str]:
        """Yield why the job's source cannot continue from the journal's position.

        This opens the data. It also notes whether the job leaves the stage of the run's last
        prompt.
        """
        sections, border = self._job.sections, border_of(self._job)
        cursor = self._journal.cursor()
        if cursor is None:
            return
        try:
            tokenizer = settings.load_codec(self._job, model).tokenizer
            context = PluginContext(sections.rl.seed, tokenizer, model)
            source = plugins.open_source(sections, context, border=border)
        except ConfigError as e:
            yield from e.problems
            return
        state, rows = json.loads(cursor), cast("DatasetSource", source)
        has_stages = sections.data.has_rows and bool(positions_of(state))
        if border and has_stages and not rows.continues(state):
            self._new_stage, state = rows.stage, border.state
            if state is None:  # the run starts over
                return
        try:
            source.load_state_dict(state)
        except (ValueError, KeyError, TypeError) as e:  # the position of another source
            keys = self._marked(SELECTS_PROMPTS)
            named = sections.data.source_key
            where = ", ".join(map(self._change, keys)) or self._job.where(named)
            may_begin = has_stages and not (border or "rl.seed" in keys)
            hint = f". To go on with this data as a new stage, set {ALLOW}" if may_begin else ""
            yield f"cannot resume with {where}: {e}{hint}"

    def _refuse(self, why: str, flag: Flag) -> Iterator[str]:
        """Yield a refusal if any key with this marker has changed."""
        keys = self._marked(flag)
        if keys:
            yield f"cannot resume with {', '.join(map(self._change, keys))}: {why}; {REMEDY}"

    def _marked(self, flag: Flag) -> list[str]:
        """Return the changed keys that have this marker."""
        return self._keys(*load_schema().marked(flag))

    def _keys(self, *among: str) -> list[str]:
        """Return the changed keys that are `among` these."""
        return [key for key in self._changed if key in among]

    def _change(self, key: str) -> str:
        """Describe a changed key. Of a table, only the entries that differ are shown."""
        values = {"now": self._job.get(key), "was": self.earlier.get(key)}
        found = list(differences(key, values)) or [(key, values)]
        return ", ".join(f"{name} = {of['now']!r} (was {of['was']!r})" for name, of in found)


def start_over(job: Resolved) -> str:
    """The remedy for a run that was trained with a wrong reward."""
    command = shlex.join(["torchtitan", "rollback", str(job.run_folder.path), "--to-step", "0"])
    return f"To start over, change {job.where('job.dump_folder')}, or run `{command}`"


def _length_key(job: Resolved) -> str:
    return "rl.epochs" if job.sections.rl.epochs else "training.steps"


def _newest_checkpoint(*jobs: Resolved) -> tuple[Path, Marker] | None:
    """Find the newest intact checkpoint in the checkpoint folder of any of these jobs. Raises
    ConfigError if its format is unknown."""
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
    is_excluded = "optimizer" in job.get("checkpoint.exclude_from_loading")
    if is_excluded or not job.sections.recovery.save_optimizer:
        return False
    needed = set()
    groups = job.get("optimizer.param_groups") or [{"optimizer_name": job.get("optimizer.name")}]
    for group in groups:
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
