"""Supplies a job's prompts from the data that its `[data]` section names.

The data is a mixture of sets, and `data.path` is a mixture of one. `DatasetSource` opens the sets,
holds out their evaluation prompts, and draws the other rows: shares.py chooses each prompt's set,
and training_set.py its row. Rollout stores the source's position in the journal, so that a resumed
job continues with the same rows in the same order.
"""

from __future__ import annotations

import contextlib
from bisect import bisect
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import asdict
from itertools import accumulate, chain
from pathlib import Path
from typing import Any

import msgspec
import numpy as np

from torchtitan_rl_ft.base.exit_codes import like
from torchtitan_rl_ft.base.run_folder import RunFolder
from torchtitan_rl_ft.config.derived.plugin_spec import BUILT_IN_REWARDS, CODE
from torchtitan_rl_ft.config.derived.set_rewards import reward_of
from torchtitan_rl_ft.config.errors import ConfigError
from torchtitan_rl_ft.config.sections.data import ALL_PROMPTS, DataSection
from torchtitan_rl_ft.config.sections.environment import EnvironmentSection
from torchtitan_rl_ft.config.sections.rl import RLSection
from torchtitan_rl_ft.models.images.packs import ImageLost, read_image
from torchtitan_rl_ft.models.vision import is_text_model
from torchtitan_rl_ft.task.data import snapshot, used_questions
from torchtitan_rl_ft.task.data.columns import Columns
from torchtitan_rl_ft.task.data.holding_out import HoldOut, Questions, rows_digest
from torchtitan_rl_ft.task.data.opening import OpenedSet, naming_set, of_set, open_datasets
from torchtitan_rl_ft.task.data.records import DataError
from torchtitan_rl_ft.task.data.rendering import Renderer
from torchtitan_rl_ft.task.data.shares import Shares
from torchtitan_rl_ft.task.data.stages import Border, Stage, name_of, positions_of
from torchtitan_rl_ft.task.data.task_checks import TaskChecks
from torchtitan_rl_ft.task.data.training_set import SET_COLUMN, TrainingSet
from torchtitan_rl_ft.task.data.used_questions import UsedQuestions
from torchtitan_rl_ft.task.plugins.protocols import PluginContext, Prompt

_NEW_RUN = "or start a new run in another job.dump_folder"


class DatasetSource:
    """The built-in data source, which turns the rows of a user's data into prompts.

    It implements the protocols DataSource and HeldOutSource. `Prompt.index` is the row's position
    in its data, in which the sets of a mixture follow one another. The constructor reads and checks
    the data, and raises ConfigError if it cannot be used.

    Args:
        data: The `[data]` section.
        context: The job's seed, tokenizer and model folder.
        eval_prompts: The most prompts in an evaluation set that names no number of its own. With 0,
            nothing is held out. With ALL_PROMPTS, a set that has its own data is used whole.
        state: The `state_dict` that the caller will load, if the run resumes. It pins the commits
            of hub data sets.
        environment: The `[environment]` section.
        epochs: The source ends after this many passes over the data. With 0 it never ends.
        rl: The `[rl]` section, which only affects warnings.
        inputs: The folder with the job's own copies of the data. Those are read instead of the
            user's files.
        stages: The folder with what the run's stages have trained on and held out.
        border: Where a new stage begins, if the data differs from that of its position. Without
            it, the source is in the stage of `state`.

    Attributes:
        sets: The sets of the mixture, by name. The only set of `data.path` has an empty name.
        stage: The stage of the run that the source supplies.
        shares: Chooses the set of each prompt.
        rows: The number of rows, before any are held out.
        training_rows: The number of prompts in one epoch: the training rows of all sets whose
            weight is not 0.
        warnings: What the user should know about the data.
        asking_rows: The number of rows that are left out of training because they ask a question
            of the evaluation. It does not count held-out prompts.
        begins_stage: Whether the data is not that on which the run has trained so far.
        template_warnings: Those of `warnings` that depend on the model's chat template.
        description: One line that says which columns are the prompt and the answer.
        image_count: The number of images in the training and evaluation data.
        image_bytes: The disk space that those images take.
    """

    def __init__(
        self,
        data: DataSection,
        context: PluginContext,
        eval_prompts: int,
        state: Any = None,
        environment: EnvironmentSection | None = None,
        epochs: float = 0.0,
        rl: RLSection | None = None,
        inputs: Path | None = None,
        stages: Path = Path(),
        border: Border | None = None,
    ) -> None:
        self._stages, self._border = stages, border
        self._rl = rl or RLSection()
        self._epochs = epochs
        self._config = data
        self._environment = environment or EnvironmentSection()
        self._context = context
        self._eval_prompts = eval_prompts
        self._read(state, inputs)

    def _read(self, state: Any, inputs: Path | None) -> None:
        """Open the data, collect its warnings, and split it into training and evaluation rows."""
        data, context = self._config, self._context
        evaluates, text_model = bool(self._eval_prompts), is_text_model(context.model_path)
        try:
            opened = open_datasets(
                data,
                self._rl,
                evaluates,
                self._environment,
                state,
                inputs,
                text_model,
                new_stage=self._border is not None,
            )
            self._renderer = Renderer(data, context)
            for each in opened:
                with naming_set(each.table.name):
                    for with_images in (d for d in each.datasets if d.pack):
                        self._renderer.of_set(each.table.name).show_images(with_images)
        except ValueError as e:
            raise ConfigError(like(e, line) for line in str(e).split("\n")) from e
        self._opened = opened
        self._datasets = [dataset for each in opened for dataset in each.datasets]
        packs = {each.pack.checksum: each.pack for each in self._datasets if each.pack}.values()
        self.image_count = sum(p.count for p in packs)
        self.image_bytes = sum(p.size for p in packs)
        self.template_warnings: list[str] = []
        warnings = [text for each in opened for text in self._check_set(each, opened)]
        warnings += self._key_warnings()
        try:
            self._choose_stage(opened, state)
        except DataError as e:
            raise ConfigError(str(e)) from e
        sets = self._in_order = list(self.sets.values())
        warnings += (of_set(each.name, text) for each in sets for text in each.hold_out.warnings)
        self.warnings = list(dict.fromkeys(warnings))
        self.rows = sets[-1].indices.stop
        self.training_rows = sum(len(each.train_rows) for each in sets if each.weight)
        self.asking_rows = sum(each.hold_out.asking_rows for each in sets)
        self.description = "; ".join(
            f"{each.name}: " * bool(each.name) + each.data.describe() for each in sets
        )
        for each in sets:
            if next(self.rendered(each.indices), None) is None:
                self.row(each.indices[0])  # raises the reason

    def _choose_stage(self, opened: list[OpenedSet], state: Any) -> None:
        """Continue the stage at the border if this is its data, and else begin the next one.

        Raises DataError, OSError.
        """
        border, self._begins_after = self._border, None
        self.begins_stage = False
        state = border.state if border else state
        seeds = {each.get("seed") for each in positions_of(state).values()}
        if not (border and seeds == {self._context.seed}):
            return self._enter(Stage.of(state), opened, state)
        with contextlib.suppress(DataError):  # that stage could not have had this data
            self._enter(Stage.of(state), opened, state)
            if self.continues(state):
                return
        self._enter(Stage.after(border), opened, None)
        self._begins_after, self.begins_stage = state, True

    def _enter(self, stage: Stage, opened: list[OpenedSet], state: Any) -> None:
        self.stage = stage
        self.sets = {each.name: each for each in self._split(opened, state)}
        self.shares = Shares({name: s.weight for name, s in self.sets.items()}, self._context.seed)

    def continues(self, state: Any) -> bool:
        """Return whether `state` is a position in this source's stage."""
        return name_of(state) == name_of(self.state_dict())

    def record_stage(self) -> None:
        """Store what this stage trains on and holds out, for the later ones. Raises OSError."""
        sets = self._in_order
        trained = [each.hold_out.rows(each.train_rows) for each in sets if each.weight]
        held_out = [s.hold_out.rows(a.rows, a.data) for s in sets for a in s.hold_out.asked]
        used_questions.record(self._stages, name_of(self.state_dict()), trained, held_out)

    def _split(self, opened: list[OpenedSet], state: Any) -> Iterator[TrainingSet]:
        """Hold out the evaluation prompts of all sets, and then choose each one's training rows.

        Raises DataError.
        """
        context = self._context
        earlier = UsedQuestions.read(self._stages, self.stage.earlier)
        firsts = list(accumulate((len(each.train) for each in opened[:-1]), initial=0))
        hold_outs = []
        for each, first in zip(opened, firsts, strict=True):
            with naming_set(each.table.name):
                hold_outs.append(HoldOut(each, self._eval_prompts, earlier, first))
        questions = Questions([asked for each in hold_outs for asked in each.asked])
        positions = positions_of(state)
        for each, hold_out, first in zip(opened, hold_outs, firsts, strict=True):
            name = each.table.name
            with naming_set(name):
                rows = hold_out.training_rows(questions, positions.get(name))
            renderer, epoch = self._renderer.of_set(name), self.stage.first_epoch
            yield TrainingSet(each, hold_out, rows, first, renderer, context, epoch)

    def row(self, index: int) -> Prompt:
        """Return the row at `index`, in file order, as a prompt.

        Raises ConfigError if the chat template refuses it.
        """
        owner = self.set_of(index)
        return owner.prompt(owner.data, index - owner.indices.start, 0)

    def rendered(self, rows: Iterable[int]) -> Iterator[Prompt]:
        """Yield the prompts of these rows, without the bad rows that the job skips.

        Raises ConfigError if the chat template refuses a row that the job may not skip.
        """
        for index in map(int, rows):
            owner = self.set_of(index)
            prompt = owner.try_prompt(owner.data, index - owner.indices.start, 0)
            if prompt:
                yield prompt

    def set_of(self, index: int) -> TrainingSet:
        """Return the set that has the row with this `Prompt.index`."""
        return self._in_order[bisect(self._in_order, index, key=lambda s: s.indices.start) - 1]

    @property
    def extremes(self) -> Sequence[int]:
        """The rows that a limit or the chat template is most likely to refuse."""
        return [i for each in self._in_order for i in each.extremes(len(each.data) / self.rows)]

    @property
    def training_indices(self) -> np.ndarray:
        """The `Prompt.index` of each training row, in the sets whose weight is not 0."""
        return np.concatenate([s.indices.start + s.train_rows for s in self._in_order if s.weight])

    def image(self, digest: str) -> bytes:
        """Return the bytes of the image file with this `digest`, by which a prompt's text names it.

        Raises ImageLost if the data has no such image.
        """
        lost = ImageLost(f"{self._datasets[0].name} has no image {digest}")
        for folder in {data.store.pack.parent for data in self._datasets if data.pack}:
            try:
                return read_image(folder, digest)
            except ImageLost as e:
                lost = e
        raise lost

    def image_sizes(self) -> set[tuple[int, int]]:
        """Return every (width, height) that an image of the training or evaluation data has."""
        return {size for data in self._datasets for size in data.image_sizes()}

    def require_used_columns(self) -> None:
        """Raises ConfigError if the model's chat template leaves out a column such as `documents`.
        Only the caller knows whether the template is a stand-in's."""
        found = [
            of_set(each.name, text)
            for each in self._in_order
            for data in each.opened.datasets
            for text in each.renderer.unused_columns(data)
        ]
        if found and self._config.policy.checks_task:
            raise ConfigError(found)

    def save_images(self, run: RunFolder) -> None:
        """Store the data's images in the run folder, where serving and the trainers read them.

        Raises OSError.
        """
        for data in self._datasets:
            snapshot.save_images(data, run)

    def next(self, n: int) -> Sequence[Prompt]:
        """Return the next `n` training prompts, and advance the position.

        Fewer than `n` are returned once the data has ended. Raises ConfigError like `rendered`.
        """
        prompts: list[Prompt] = []
        sets = self._in_order
        while len(prompts) < n and not all(each.is_unusable for each in sets if each.weight):
            drawn = sum(each.visits.drawn for each in sets)
            if self._epochs and drawn >= self._epochs * self.training_rows:
                break
            prompt = self.sets[self.shares.next()].next()
            if prompt:
                prompts.append(prompt)
        return prompts

    def held_out(self, n: int) -> Sequence[Prompt]:
        """Return up to `n` evaluation prompts, taken from the evaluation sets in their order."""
        prompts = [
            p for s in self._in_order for name in s.hold_out.chosen for p in s.held_out(name)
        ]
        return prompts if n == ALL_PROMPTS else prompts[:n]

    def prompts_of(self, eval_set: str) -> list[Prompt]:
        """Return the prompts of one evaluation set. Raises ConfigError like `rendered`."""
        (owner,) = (each for each in self._in_order if eval_set in each.hold_out.chosen)
        return list(owner.held_out(eval_set))

    def training_prompts(self) -> Iterator[Prompt]:
        """Yield every training prompt once, in file order, without advancing the position."""
        return self.rendered(self.training_indices)

    @property
    def training_key(self) -> object:
        """Equal only for sources whose `training_prompts` have the same texts, given the same code
        and `run_date`."""
        sets = [(s.data.rows_key, asdict(s.opened.config)) for s in self._in_order]
        rows, chat = rows_digest(self.training_indices), vars(self._renderer.chat)
        return sets, rows, chat, asdict(self._config), self._environment.sets_task

    def state_dict(self) -> dict[str, Any]:
        """Return the position in the data, with the fingerprints by which `load_state_dict`
        recognizes the same data."""
        state: dict[str, Any] = {"images": self._config.images}
        commits = {name: c for data in self._datasets for name, c in data.commits.items()}
        if commits:
            state["commits"] = commits
        if self.stage.earlier:
            state["stage"] = msgspec.json.decode(msgspec.json.encode(self.stage))
        if not self._config.sets:
            return self.sets[""].state_dict() | state
        counts, share = self.shares.counts, self.shares.share
        state["sets"] = [
            each.state_dict() | {"name": name, "share": share(name), "count": counts[name]}
            for name, each in self.sets.items()
        ]
        return state

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Continue from the position that `state_dict` returned, or begin the stage at its border.

        Raises ValueError if the sets, their weights, data or columns, or the held-out rows have
        changed since then, because the position would then stand for other prompts.
        """
        if state == self._begins_after:
            return
        positions = positions_of(state)
        if not positions:
            key = self._config.source_key
            raise ValueError(
                f"the run was started with rl.data_source; unset {key}, or start a new run"
            )
        images = state.get("images", self._config.images)
        if images != self._config.images:
            raise ValueError(
                f"the run was started with data.images = {images!r}; restore it, or start a new run"
            )
        if list(positions) != list(self.sets):
            began = "data.path" if "" in positions else f"the data.sets {', '.join(positions)}"
            raise ValueError(f"the run was started with {began}; restore that, {_NEW_RUN}")
        for name, position in positions.items():
            with naming_set(name):
                self.sets[name].load_state_dict(position)
        shares = {name: position.get("share", 1.0) for name, position in positions.items()}
        if any(share != self.shares.share(name) for name, share in shares.items()):
            began = ", ".join(f"{name} {share:.4g}" for name, share in shares.items())
            raise ValueError(
                f"the run was started with the shares {began}; restore the weights in data.sets, "
                + _NEW_RUN
            )
        self.shares.counts = {name: int(each.get("count", 0)) for name, each in positions.items()}

    def _check_set(self, own: OpenedSet, opened: list[OpenedSet]) -> list[str]:
        """Return the warnings about one set, and add those about the chat template to
        `template_warnings`. Raises ConfigError if its task is incomplete, or reveals the answer."""
        name, template = own.table.name, own.config.prompt_template
        built_in = {*BUILT_IN_REWARDS, *BUILT_IN_REWARDS.values()} - {CODE}
        compared = not built_in.isdisjoint(reward_of(self._rl, own.table).specs)
        checks = TaskChecks(own.config, self._context.model_path, own.whole_rows, compared)
        alike = [d for s in opened if s.config.prompt_template == template for d in s.datasets]
        with naming_set(name):
            found = checks.run(own.train, own.evaluation, alike)
        for data in own.datasets:
            found += data.warnings
            if self._config.eval_sets and SET_COLUMN in data.columns:
                found.append(
                    f"{data.name}: data.eval_sets replaces the column '{SET_COLUMN}'; rename it"
                )
            of_template = self._renderer.of_set(name).warnings(data)
            self.template_warnings += of_template
            found += of_template
        return found

    def _key_warnings(self) -> Iterator[str]:
        """Yield warnings about keys that have no effect, or an unintended one."""
        yield from self.unknown_ignored_columns()
        yield from self.unused_system_prompts(every_row=False)
        for owner, sets in self._users_of("image_folder"):
            if not any(data.pack for each in sets for data in each.datasets):
                yield of_set(owner, "data.image_folder has no effect: the job reads no images")

    def unknown_ignored_columns(self) -> Iterator[str]:
        """Describe each name in `data.ignore_columns` that no column has."""
        for owner, sets in self._users_of("ignore_columns"):
            columns = Columns("", [e.columns for s in sets for d in s.datasets for e in d.sample])
            for name in sets[0].config.ignore_columns:
                if not columns.find(name):
                    yield of_set(
                        owner, f"data.ignore_columns: there is no column '{name}'; {columns}"
                    )

    def unused_system_prompts(self, *, every_row: bool) -> Iterator[str]:
        """Describe each `data.system_prompt` that no row gets. Without `every_row`, only a sample
        is read."""
        for owner, sets in self._users_of("system_prompt"):
            messages = self._renderer.of_set(owner).messages
            datasets = [data for each in sets for data in each.datasets]
            rows = chain(
                (example for data in datasets for example in data.sample),
                (data[i] for data in datasets if every_row for i in range(len(data))),
            )
            if sets[0].config.system_prompt not in (messages(row)[0]["content"] for row in rows):
                yield of_set(
                    owner,
                    "data.system_prompt is not used: the inspected rows have their own system "
                    "message. Remove the key or those messages; data.ignore_columns leaves out a "
                    "system column",
                )

    def _users_of(self, key: str) -> Iterable[tuple[str, list[OpenedSet]]]:
        """The sets that have a value for `key`, by the name of the set that states it. A key of
        `[data]` need only have an effect in one of the sets that take it from there."""
        by_owner: dict[str, list[OpenedSet]] = defaultdict(list)
        for each in (each for each in self._opened if getattr(each.config, key)):
            by_owner[each.table.name if getattr(each.table, key) else ""].append(each)
        return by_owner.items()
