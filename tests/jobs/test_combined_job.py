"""One job of the soak's pairwise plan, and its twin without faults."""

import pytest

from benchmarks.soak.combinations import plan, running
from benchmarks.soak.verdicts import OF_COMBINATIONS, VERDICTS

pytestmark = pytest.mark.extended


@pytest.mark.timeout(600)
def test_features_and_faults_in_combination(tmp_path):
    job = plan.draw(0)[plan.sample(0)]
    result = running.run(job, tmp_path)
    assert result["problems"] == {verdict: [] for verdict in VERDICTS | OF_COMBINATIONS}
    assert result["steps"] == job.steps
