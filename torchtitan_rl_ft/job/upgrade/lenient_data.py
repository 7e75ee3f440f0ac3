"""The policy of `data.lenient`: that of the releases which warned where this one refuses."""

from torchtitan_rl_ft.config.policies import DataPolicy
from torchtitan_rl_ft.job.upgrade.guessed_columns import Guesser
from torchtitan_rl_ft.job.upgrade.shared_questions import rows_and_warnings

POLICY = DataPolicy(
    checks_files=False,
    checks_task=False,
    skips_refused_rows=True,
    compares_replies=False,
    has_begun=True,
    layout_finder=Guesser,
    training_rows=rows_and_warnings,
)
