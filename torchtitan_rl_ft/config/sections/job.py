"""`[job]`, `[model]` and `[export]`: where a run lives, what it starts from and what it writes."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated, Literal

from torchtitan_rl_ft.config.markers import (
    FOR_EVALUATION,
    MUTABLE,
    NODE_FOLDER,
    OPERATIONAL,
    OUTPUT_PATH,
    PER_START,
    REAL_PATH,
    SELECTS_MODEL,
    SETS_PACE,
    SHAPES_LEARNING,
    Unlisted,
    every_key,
)
from torchtitan_rl_ft.config.ranges import NonNegativeFloat


@every_key(MUTABLE)
@dataclass(kw_only=True, slots=True)
class JobSection:
    config_file: Annotated[str, OPERATIONAL, PER_START] = ""
    """The job's TOML file: a path, or the name of a file shipped with the package. Command line
    only."""

    module: Annotated[str, SHAPES_LEARNING] = "torchtitan_rl_ft"
    """Module whose config registry supplies the base configuration (TorchTitan's --module)."""

    config: Annotated[str, SHAPES_LEARNING] = "base"
    """Function of that registry to call (TorchTitan's --config)."""

    dump_folder: Annotated[str, OPERATIONAL, OUTPUT_PATH, PER_START] = "./outputs/rl_ft"
    """The run folder. It receives the run's checkpoints, journal, logs, events and exports."""

    use_gpus: Annotated[bool, OPERATIONAL] = True
    """Use the visible GPUs, if there are any. False: run on the CPU."""

    layout: Annotated[Literal["manual", "auto"], OPERATIONAL] = "auto"
    """auto: fit the job to the GPUs, by choosing colocation, engines, replica groups, their ranks
    and the micro-batch size. Keys that you set are kept (docs/reference/gpus.md). manual: unset
    keys have their defaults."""

    description: Annotated[str, OPERATIONAL] = ""
    """Free text, stored in config.resolved.json."""


@every_key(SHAPES_LEARNING, SELECTS_MODEL)
@dataclass(kw_only=True, slots=True)
class ModelSection:
    name: Annotated[str, Unlisted()] = "qwen3"
    """Model family, for a flavor from TorchTitan's registry. Leave it out for a model with a
    config.json."""

    flavor: str = "tiny"
    """With "tiny" or "hf", the architecture is read from the config.json in hf_assets_path; "tiny"
    without a path creates a tiny random model in the run folder. Any other value names a flavor in
    TorchTitan's registry, such as "8B"."""

    hf_assets_path: Annotated[str, NODE_FOLDER, REAL_PATH, SETS_PACE] = ""
    """The initial model: a Hugging Face folder with config.json, tokenizer and safetensors, or a
    hub name (docs/reference/models.md). Empty: use the tiny model."""

    revision: str = ""
    """Branch, tag or commit of a hub model. Empty: main. A run records the commit that it
    downloaded and resumes with it."""

    init_seed: int = 0
    """Seed for the tiny model's random weights."""


@every_key(OPERATIONAL, MUTABLE)
@dataclass(kw_only=True, slots=True)
class ExportSection:
    final: bool = True
    """Write the final model to RUN/export, in Hugging Face format."""

    best: bool = False
    """Keep the model with the highest evaluation reward in RUN/export_best."""

    best_set: Annotated[str, FOR_EVALUATION] = ""
    """Name of the evaluation set whose reward selects the best model. Empty: all sets together."""

    max_shard_size_gb: NonNegativeFloat = 0.0
    """Split an exported model into files of at most so many GB (10^9 bytes), with an index. A
    larger tensor gets its own file. 0: write one model.safetensors."""
