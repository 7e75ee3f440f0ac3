"""The small form of the benchmark. Its scripted ranks check every token of the batch."""

import pytest

from benchmarks.real_size.__main__ import measure
from benchmarks.real_size.load import Load

pytestmark = [pytest.mark.extended, pytest.mark.alone]


def test_a_long_job_with_long_samples_loses_nothing_with_rollout(tmp_path):
    load = Load(128, 8192, engines=4, replica_groups=2, ranks_per_group=2, finished_steps=2000)
    found = measure(load, tmp_path)
    assert found["false_deaths"] == []
    assert found["ledger_problems"] == []
    assert 10 < found["kept_responses"] < load.samples
    assert 0 <= found["repeated_share"] < 0.5  # 0.75 if the samples began again


def test_each_token_keeps_its_routes_when_rollout_is_killed(tmp_path):
    parts = {"engines": 2, "replica_groups": 2, "ranks_per_group": 1, "finished_steps": 0}
    found = measure(Load(32, 8192, tokens_per_s=30_000, routes=True, **parts), tmp_path)
    assert found["false_deaths"] == found["ledger_problems"] == []
    assert found["repeated_share"] < 0.5
