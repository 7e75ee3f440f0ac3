"""`[data]`: the prompts for training and evaluation."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field, replace
from typing import Annotated, Any, Literal

from torchtitan_rl_ft.base.limits import MAX_ROW_BYTES
from torchtitan_rl_ft.base.run_format import from_upgrade
from torchtitan_rl_ft.config.markers import (
    DATA_PATH,
    FOR_EVALUATION,
    OPERATIONAL,
    PLUGIN,
    PROGRAM,
    SELECTS_PROMPTS,
    SHAPES_LEARNING,
    SHAPES_REWARD,
    SHAPES_SAMPLES,
    SHAPES_SCORES,
    OnlyStored,
    Unused,
    every_key,
    unless,
    when,
)
from torchtitan_rl_ft.config.policies import DataPolicy
from torchtitan_rl_ft.config.ranges import BELOW_ONE, Range

_ROW_SIZES = Range(lambda x: 0 < x <= 1 << 30, "be from 1 byte to 1 GiB", "[1, 2^30]")
_IMAGE_AREAS = Range(
    lambda x: 64**2 <= x <= 4096**2,
    "be a width times a height, from 4096 (64 x 64) to 16777216 (4096 x 4096)",
    "[4096, 2^24]",
)


ALL_PROMPTS = -1
"""As `rl.eval_prompts`: evaluation data is used whole."""

HELD_OUT_PROMPTS = 100


def held_out_count(eval_prompts: int) -> int:
    """The most prompts to take from the training data or from a plug-in source."""
    return HELD_OUT_PROMPTS if eval_prompts == ALL_PROMPTS else eval_prompts


def paths_of(value: str | list[str]) -> list[str]:
    """The paths that a key names."""
    return [value] * bool(value) if isinstance(value, str) else value


def columns_of(value: str | list[str]) -> list[str]:
    """The columns that `prompt_key` or `answer_key` names, in order of preference."""
    return paths_of(value)


@dataclass(kw_only=True, slots=True)
class EvalSet:
    """One `[[data.eval_sets]]` table."""

    name: str
    """Name in metrics and reports. Rewards get it in the column eval_set."""

    data_set: str = ""
    """With data.sets: the name of the set whose columns and reward apply."""

    path: Annotated[str | list[str], DATA_PATH] = ""
    """The set's prompts, in the forms of data.path. Empty: a split of data.path or, without a
    split, rows that are held out of it."""

    split: str = ""
    """Split to evaluate on. Empty: the validation, test or only split of path."""

    subset: str = ""
    """Subset of path. Empty: data.subset if both come from the same path."""

    prompt_key: str | list[str] = ""
    """Column with this set's prompts. It overrides data.prompt_key and data.prompt_template."""

    prompt_template: str = ""
    """Template for this set's prompts. It overrides data.prompt_key and data.prompt_template."""

    answer_key: str | list[str] = ""
    """Replaces data.answer_key for this set."""

    prompts: int = 0
    """Maximum number of prompts. 0: rl.eval_prompts."""

    samples_per_prompt: int = 0
    """Responses to each prompt. 0: rl.eval_samples_per_prompt."""


@dataclass(kw_only=True, slots=True)
class TrainSet:
    """One `[[data.sets]]` table."""

    name: str
    """Name in metrics and reports."""

    path: Annotated[str | list[str], DATA_PATH]
    """The set's rows, in the forms of data.path."""

    weight: float | None = None
    """The set's share of the prompts, relative to the other weights. 0: only evaluate the set.
    None: its number of training rows."""

    reward: Annotated[str | list[str], PLUGIN, SHAPES_REWARD] = ""
    """Replaces rl.reward and rl.reward_weights for this set."""

    reward_weights: Annotated[list[float], SHAPES_REWARD] = field(default_factory=list)
    """Replaces rl.reward_weights for this set."""

    split: str = ""
    """Replaces data.split for this set."""

    subset: str = ""
    """Replaces data.subset for this set."""

    prompt_key: str | list[str] = ""
    """Column with this set's prompts. It overrides data.prompt_key and data.prompt_template."""

    prompt_template: str = ""
    """Template for this set's prompts. It overrides data.prompt_key and data.prompt_template."""

    answer_key: str | list[str] = ""
    """Replaces data.answer_key for this set."""

    ignore_columns: list[str] = field(default_factory=list)
    """Replaces data.ignore_columns for this set."""

    system_prompt: str = ""
    """Replaces data.system_prompt for this set."""

    image_folder: Annotated[str, DATA_PATH] = ""
    """Replaces data.image_folder for this set."""

    pass_rate: list[float] = field(default_factory=list)
    """Replaces data.pass_rate for this set."""

    eval_path: Annotated[str | list[str], DATA_PATH] = ""
    """The set's evaluation prompts. Empty: rows are held out of its path."""

    eval_split: str = ""
    """Replaces data.eval_split for this set."""

    tools: Annotated[str | list[str], PLUGIN, SHAPES_REWARD] = ""
    """As environment.tools. A set with tools, a factory or an agent takes none of the three from
    [environment], nor its options."""

    factory: Annotated[str, PLUGIN, SHAPES_REWARD] = ""
    """As environment.factory."""

    agent: Annotated[str, PLUGIN, SHAPES_REWARD] = ""
    """As environment.agent."""

    options: dict[str, Any] = field(default_factory=dict)
    """Replaces environment.options for this set."""

    python: Annotated[str, OPERATIONAL, PROGRAM] = ""
    """Replaces environment.python for this set."""

    workers: Annotated[int | None, OPERATIONAL] = None
    """Replaces environment.workers for this set."""

    max_turns: int | None = None
    """Replaces environment.max_turns for this set."""

    max_reply_tokens: int | None = None
    """Replaces environment.max_reply_tokens for this set."""

    max_episode_tokens: int | None = None
    """Replaces environment.max_episode_tokens for this set."""

    max_observation_tokens: int | None = None
    """Replaces environment.max_observation_tokens for this set."""

    max_calls: int | None = None
    """Replaces environment.max_calls for this set."""

    timeout_s: Annotated[float | None, OPERATIONAL] = None
    """Replaces environment.timeout_s for this set."""

    recovery: Annotated[Literal["auto", "replay", "resume", "abandon"] | None, OPERATIONAL] = None
    """Replaces environment.recovery for this set."""

    replay_ignore: str | list[str] = ""
    """Replaces environment.replay_ignore for this set."""

    max_prompt_tokens: int | None = None
    """Replaces rollout.max_prompt_tokens for this set."""

    max_response_tokens: int | None = None
    """Replaces rollout.max_response_tokens for this set."""

    def own(self, keys: Iterable[str]) -> dict[str, Any]:
        """The values that the table gives to any of `keys`."""
        return {key: v for key in keys if (v := getattr(self, key)) not in (None, "", [], {})}

    @property
    def replacements(self) -> dict[str, dict[str, Any]]:
        """By section, the values that replace the job's for this set. A set that names code takes
        none of the job's, nor the options for that."""
        environment = self.own(ENVIRONMENT_KEYS)
        if self.own(CODE_KEYS):
            environment |= {key: getattr(self, key) for key in (*CODE_KEYS, "options")}
        return {"environment": environment, "rollout": self.own(LIMIT_KEYS)}


CODE_KEYS = ("tools", "factory", "agent")
ENVIRONMENT_KEYS = (
    *CODE_KEYS,
    *("options", "python", "workers", "timeout_s", "recovery", "replay_ignore"),
    *("max_turns", "max_reply_tokens", "max_episode_tokens", "max_observation_tokens", "max_calls"),
)
"""The keys of `[environment]` that a `TrainSet` can replace."""

LIMIT_KEYS = ("max_prompt_tokens", "max_response_tokens")
"""Those of `[rollout]`."""

SET_KEYS = (
    "path",
    "split",
    "subset",
    "prompt_key",
    "prompt_template",
    "answer_key",
    "ignore_columns",
    "system_prompt",
    "image_folder",
    "pass_rate",
    "eval_path",
    "eval_split",
)
"""The keys of `[data]` that a `TrainSet` can replace."""


@every_key(SELECTS_PROMPTS)
@dataclass(kw_only=True, slots=True)
class DataSection:
    path: Annotated[str | list[str], SHAPES_LEARNING, DATA_PATH] = ""
    """Training prompts: a file, a folder, a glob, a Hugging Face data set, or a list of these
    (docs/reference/data.md). Empty: prompts come from data.sets or rl.data_source."""

    sets: Annotated[list[TrainSet], SHAPES_SAMPLES] = field(default_factory=list)
    """A mixture of data sets, as [[data.sets]] tables, instead of path. Each can have its own
    weight, columns, reward, environment and token limits (docs/reference/mixtures.md)."""

    eval_path: Annotated[str | list[str], OPERATIONAL, DATA_PATH, FOR_EVALUATION] = ""
    """Evaluation prompts, in the same forms. Empty: rows are held out of data.path."""

    eval_sets: Annotated[list[EvalSet], OPERATIONAL, FOR_EVALUATION] = field(default_factory=list)
    """Named evaluation sets, as [[data.eval_sets]] tables, instead of eval_path and eval_split
    (docs/reference/evaluation.md)."""

    eval_fraction: Annotated[
        float,
        OPERATIONAL,
        BELOW_ONE,
        FOR_EVALUATION,
        Unused(unless("data.eval_path", "")),
        Unused(unless("data.eval_split", "")),
    ] = 0.1
    """Fraction of data.path to hold out for evaluation, up to rl.eval_prompts rows."""

    same_question: Annotated[
        Literal["auto", "last_message", "conversation", "prompt"], OPERATIONAL, FOR_EVALUATION
    ] = "auto"
    """What a row must share with an evaluation prompt to be left out of training: the last user
    message, also the earlier turns, or the whole prompt. auto: the last message, but refuse
    doubtful data (docs/reference/evaluation.md#questions-shared-with-the-evaluation)."""

    pass_rate: Annotated[list[float], SHAPES_LEARNING] = field(default_factory=list)
    """[lowest, highest]: train only on the rows whose column pass_rate is in this range, ends
    included. `torchtitan eval --pass-rates` writes it (docs/reference/data.md#pass-rates). Empty:
    train on all rows."""

    shuffle: Annotated[bool, SHAPES_LEARNING] = True
    """Shuffle the rows in each epoch. False: draw them in their stored order, as a curriculum
    needs."""

    prompt_key: Annotated[str | list[str], SHAPES_LEARNING] = ""
    """Column with the prompt, as text or chat messages. Of a list, each file takes the first that
    it has. Empty: detect it. "none": environment.factory or agent writes the whole prompt."""

    prompt_template: Annotated[str, SHAPES_LEARNING] = ""
    """Builds the prompt from several columns, as in "{passage} {question}"
    (docs/reference/data.md). Replaces data.prompt_key."""

    answer_key: Annotated[str | list[str], SHAPES_LEARNING] = ""
    """Column with the reference answer; "a.b" names a nested field. Of a list, each file takes the
    first that it has. The prompt's own column stands for the reply that ends its messages. Empty:
    detect it. "none": the rows have no answer."""

    ignore_columns: Annotated[list[str], SHAPES_SAMPLES, SHAPES_SCORES] = field(
        default_factory=list
    )
    """Columns that the model must not see, although they look like its input, such as context or
    an image. Rewards still get them."""

    system_prompt: Annotated[str, SHAPES_SAMPLES, SHAPES_SCORES] = ""
    """System message for prompts that have none."""

    chat_template: Annotated[
        str, SHAPES_LEARNING, DATA_PATH, Unused(when("data.apply_chat_template", False))
    ] = ""
    """Your own chat template, as a Jinja file or as its text. It replaces the model's, also in
    exports. A resume refuses another template. Empty: the model's."""

    chat_template_kwargs: Annotated[dict[str, Any], SHAPES_SAMPLES, SHAPES_SCORES] = field(
        default_factory=dict
    )
    """Arguments for the model's chat template, such as `{enable_thinking = false}`."""

    apply_chat_template: Annotated[bool, SHAPES_SAMPLES, SHAPES_SCORES] = True
    """Format prompts with the chat template, unless they already are. False: the model continues
    the raw text. Set it to true to format even a message that has a chat's special tokens."""

    split: Annotated[str, SHAPES_LEARNING] = ""
    """Split of a folder or a Hugging Face data set to train on. Empty: train, or the only one."""

    subset: Annotated[str, SHAPES_LEARNING] = ""
    """Subset of data.path: a Hugging Face data set's config, or a subfolder."""

    eval_split: Annotated[str, OPERATIONAL, FOR_EVALUATION] = ""
    """Split to evaluate on, of eval_path or else of path. Empty: eval_path's validation, test or
    only split."""

    eval_subset: Annotated[str, OPERATIONAL] = ""
    """Subset of the evaluation data. Empty: data.subset if both come from the same path."""

    encoding: Annotated[str, SHAPES_LEARNING] = ""
    """Encoding of all the job's text files, such as "cp1252", "gbk" or "utf-16". Empty: UTF-8."""

    guess_text: Annotated[bool, SHAPES_LEARNING, OnlyStored()] = False
    """Guess the encoding and compression of text files, and drop a CSV file's rows of totals. This
    can garble text. Only a stored run that began so has it."""

    lenient: Annotated[bool, SHAPES_LEARNING, OnlyStored()] = False
    """Selects another `policy`. Only a stored run that began so has it."""

    hold_out_by_row: Annotated[bool, SHAPES_LEARNING, OnlyStored()] = False
    """With a factory or an agent, choose the evaluation prompts by all columns of their rows.
    Only a stored run that began so has it."""

    skip_bad_rows: Annotated[bool, SHAPES_LEARNING] = False
    """Leave out unusable rows with a warning instead of refusing the data."""

    max_row_bytes: Annotated[int, SHAPES_LEARNING, _ROW_SIZES] = MAX_ROW_BYTES
    """Maximum size of one row in bytes, as JSON with all its columns but without images."""

    images: Annotated[Literal["auto", "all", "none"], SHAPES_LEARNING] = "auto"
    """The image columns that the model sees. auto: by their names, and a doubtful choice is
    refused (docs/reference/images.md). all: every one. none: no column is read as images."""

    image_folder: Annotated[str, SHAPES_LEARNING, DATA_PATH] = ""
    """Folder in which the data's relative image paths start, such as bare file names. Empty: each
    data file's folder, or the working directory for a script's rows."""

    max_image_pixels: Annotated[int, _IMAGE_AREAS, SHAPES_SAMPLES, SHAPES_SCORES] = 1_048_576
    """Larger images are scaled down to this area (width times height), which saves tokens."""

    @property
    def policy(self) -> DataPolicy:
        return from_upgrade("lenient_data:POLICY") if self.lenient else DataPolicy()

    @property
    def has_rows(self) -> bool:
        """Whether the prompts come from data, as opposed to `rl.data_source`."""
        return bool(self.path or self.sets)

    @property
    def source_key(self) -> str:
        """The key that supplies the prompts."""
        return "data.sets" if self.sets else "data.path" if self.path else "rl.data_source"

    @property
    def training_sets(self) -> list[TrainSet]:
        """Without tables, the job has a mixture of one set, whose name is empty."""
        return self.sets or [TrainSet(name="", path=self.path)]

    @property
    def evaluation_sets(self) -> list[EvalSet]:
        """Those of each training set in turn."""
        return [each for table in self.training_sets for each in self.evaluation_sets_of(table)]

    def evaluation_sets_of(self, table: TrainSet) -> list[EvalSet]:
        """A training set that no table of `eval_sets` names has one, with its own name."""
        return [each for each in self.eval_sets if each.data_set == table.name] or [
            EvalSet(
                name=table.name,
                data_set=table.name,
                path=table.eval_path or self.eval_path,
                split=table.eval_split or self.eval_split,
                subset=self.eval_subset,
            )
        ]

    def of_set(self, table: TrainSet) -> DataSection:
        """This section with the keys of one training set in place of its own."""
        own = {key: value for key in SET_KEYS if (value := getattr(table, key))}
        if table.prompt_key or table.prompt_template:
            own |= {"prompt_key": table.prompt_key, "prompt_template": table.prompt_template}
        return replace(self, sets=[], **own)
