"""Trainer ranks write a job's export, and its bytes pass through no other host."""

import pytest
from export_traffic import measure
from pretrained import require_smollm2

pytestmark = pytest.mark.timeout(900)


@pytest.fixture(autouse=True)
def _model():
    require_smollm2()


def check(found):
    print(found)
    assert not found.differences and not found.leftovers and found.unrounded > 0.9
    assert found.head_share < 0.01 and found.engine_share < 0.01
    assert found.moved["trainers"]["written"] > 0.99 * found.export_bytes
    # Nor did the weights get to the head beforehand. In bfloat16 they would be 50 %.
    assert found.since_commit["head"].total() < 0.25 * found.export_bytes


def test_the_export_bypasses_the_head_and_the_engine(tmp_path):
    check(found := measure(tmp_path))
    assert found.files == ["model.safetensors"] and found.trainer_starts == 1
    assert found.since_commit["engine"]["received"] < 0.55 * found.export_bytes  # one version


def test_a_split_export_is_whole_after_its_writers_are_killed(tmp_path):
    check(found := measure(tmp_path, kill=True, max_shard_size_gb=0.2))
    assert len(found.files) == 3 and found.trainer_starts == 2
