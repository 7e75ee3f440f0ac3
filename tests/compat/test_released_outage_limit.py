"""0.2.0 documented `environment.timeout_s` as the limit on the wait for an OpenEnv server."""

import pytest

from torchtitan_rl_ft.config.resolve import resolve
from torchtitan_rl_ft.rollout.judging import outage_limit_s

OPENENV = "--environment.factory=http://127.0.0.1:8000"


@pytest.mark.parametrize(
    ("arguments", "limit_s"),
    [
        ([OPENENV], 1800),
        ([OPENENV, "--environment.timeout_s=3600"], 3600),
        ([OPENENV, "--environment.timeout_s=3600", "--environment.outage_timeout_s=60"], 60),
        (["--environment.factory=game:Game", "--environment.timeout_s=3600"], 1800),
    ],
)
def test_a_long_call_limit_still_lengthens_the_wait_for_openenv(tmp_path, arguments, limit_s):
    assert outage_limit_s(resolve([f"--job.dump_folder={tmp_path}", *arguments])) == limit_s
