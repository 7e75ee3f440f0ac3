"""Keeps `torchtitan eval` from scoring a run on questions that it has trained on."""

from __future__ import annotations

from collections.abc import Collection

from torchtitan_rl_ft.config.errors import ConfigError
from torchtitan_rl_ft.config.resolve import Resolved

_DATA_KEYS = frozenset(("data.eval_path", "data.eval_split", "data.eval_subset", "data.eval_sets"))


def require_unseen(run: Resolved, typed: Collection[str]) -> None:
    """`run` is a run's job with the `typed` keys of the command line. Raises ConfigError."""
    keys = sorted(_DATA_KEYS.intersection(typed))
    if not keys or not {"data.path", "data.sets"}.isdisjoint(typed):
        return
    trained = training_rows(Resolved.read(run.run_folder.path))
    # These rows are what the run would have left out, had it known the evaluation data.
    seen = trained - training_rows(run)
    if seen:
        raise ConfigError(
            f"{run.where(keys[0])} has the questions of {len(seen):,} of the run's training rows: "
            "remove them, or score the run's export with a TOML file and --model"
        )


def training_rows(job: Resolved) -> set[int]:
    """The `Prompt.index` of each row on which `job` trains. Raises ConfigError."""
    from torchtitan_rl_ft.job.preflight.inputs import opened  # slow to import

    if not job.sections.data.has_rows:
        return set()
    with opened(job, may_be_missing=True) as inputs:
        return set(inputs.dataset.training_indices.tolist()) if inputs.dataset else set()
