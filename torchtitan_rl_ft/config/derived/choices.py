"""What a job's loss must know of the distribution that each token was sampled from."""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from torchtitan_rl_ft.config.sections import RLSection, RolloutSection
    from torchtitan_rl_ft.models.token_records.choices import ChoicesKind


def choices_kind(rl: RLSection, rollout: RolloutSection) -> ChoicesKind | None:
    """Return the record that engines must report. A truncated set serves score centering too."""
    if not (rollout.truncating_keys or rl.score_centering):
        return None
    from torchtitan_rl_ft.models.token_records import choices  # it imports numpy, which is slow

    return choices.TruncatedSet() if rollout.truncating_keys else choices.LikeliestTokens()
