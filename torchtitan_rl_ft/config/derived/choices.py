"""What a job's loss must know of the distribution that each token was sampled from."""

from __future__ import annotations

from typing import TYPE_CHECKING

from torchtitan_rl_ft.config.derived.debug_mode import DebugMode, debug_mode

if TYPE_CHECKING:
    from torchtitan_rl_ft.config.sections import RLSection, RolloutSection
    from torchtitan_rl_ft.models.token_records.choices import ChoicesKind

STOCK_TOP_K = 32
"""The largest `top_k` for a stock SGLang, which thins no set. The other half of a record's row
leaves room for tokens that tie with the last one."""


def can_report_choices(rollout: RolloutSection) -> bool:
    """Return False if the job samples from external servers whose sets would not fit a record."""
    is_external = bool(rollout.external_urls) and debug_mode(rollout) is not DebugMode.TRAIN_ONLY
    return not is_external or 0 < rollout.top_k <= STOCK_TOP_K


def choices_kind(rl: RLSection, rollout: RolloutSection) -> ChoicesKind | None:
    """Return the record that engines must report. A truncated set serves score centering too.

    A job whose engines cannot report it is refused, unless it resumes a run that began so.
    That run goes on without the record.
    """
    if not (rollout.truncating_keys or rl.score_centering) or not can_report_choices(rollout):
        return None
    from torchtitan_rl_ft.models.token_records import choices  # it imports numpy, which is slow

    return choices.TruncatedSet() if rollout.truncating_keys else choices.LikeliestTokens()
