"""A pair of sync jobs with one seed. One is left alone, and the other loses every role and then the
whole job. They must train on the same tokens and end with the same weights."""

import pytest
from twin_jobs import (
    EVALUATES,
    NO_EVALUATION,
    UnhurriedJob,
    layout,
    run_calmly,
    trace_of_kills,
)

pytestmark = pytest.mark.timeout(480)


def test_kills_saves_and_evaluation_change_no_token_and_no_bit_of_the_weights(tmp_path):
    keys = f"{layout(seed=0, groups=2, minimum=1)} --rollout.top_p 0.95"  # tokens have records
    saves_by_time = f"{NO_EVALUATION} --recovery.checkpoint_interval_in_mins 1e-6"
    calm = run_calmly(tmp_path / "calm", f"{keys} {saves_by_time}")
    killed = UnhurriedJob(tmp_path / "killed", f"{keys} {EVALUATES}")
    assert trace_of_kills(calm, killed, groups=2, minimum=1) == 0
