"""Real trainers that publish through shared memory: the image is bitwise what was trained.
Serving is a fake with a real store (fakes/upload_reader.py)."""

from __future__ import annotations

from pathlib import Path

import pytest
from trainer_run import TrainerRun, assert_each_step_once, assert_groups_equal

pytestmark = [pytest.mark.extended, pytest.mark.timeout(400)]


class UploadRun(TrainerRun):
    def __init__(self, path: Path, **keys) -> None:
        given = {"rollout__weight_transport": "memory", "fault_tolerance__min_replica_size": 1}
        super().__init__(path, forked=True, **{**given, **keys})
        self.env["PROBE_POLICY"] = "1"

    def policies(self) -> list[dict]:
        return self._lines(self.run.path / "policies.jsonl")

    def assert_published_as_trained(self) -> None:
        """Compared with what DTensor itself gathers on a rank of the writing group."""
        published = {(p["group"], p["step"], p["sha256"]) for p in self.policies() if p["step"]}
        trained = {
            (f"trainer-{group}", line["step"], line["policy"])
            for group in range(2)
            for line in self.probes(group)
        }
        assert published and published <= trained, self.logs()

    def wait_for_a_publish_of(self, group: str) -> None:
        known = len(self.policies())
        self.wait_for(lambda: any(p["group"] == group for p in self.policies()[known:]), group)


def test_one_group_of_two_ranks_writes_each_version_and_nothing_goes_to_disk(tmp_path):
    together = {"fault_tolerance__min_replica_size": 2}
    with UploadRun(tmp_path, steps=8, groups=2, ranks=2, **together) as run:
        run.start_all()
        for group in range(2):
            assert run.wait_exit(f"trainer-{group}") == [0, 0], run.logs()
        assert_each_step_once(run)
        assert_groups_equal(run, (0, 1), at_least=8)
        run.assert_published_as_trained()
        steps = [policy["step"] for policy in run.policies()]
        assert steps[-1] == 8 and len(steps) == len(set(steps))
        assert not run.run.weights.exists() or not any(run.run.weights.iterdir())


def test_a_group_publishes_after_a_restart_in_process_and_as_a_promoted_standby(tmp_path):
    with UploadRun(tmp_path, steps=100_000, groups=2, recovery__inprocess_restart=True) as run:
        run.start_all(host_args=("--slow-s", "0.05"))
        run.start("standby-0")
        run.wait_step(4)
        run.wait_for(lambda: run.probe(1), "group 1 to train")
        lives = len(run.lives(1))
        run.order(1, "reduce", act="fail")
        run.wait_for(lambda: len(run.lives(1)) == lives + 1, "a restart in process")
        run.wait_for(lambda: run.ready("standby-0"), "the standby")
        step = len(run.metrics())
        run.wait_for(lambda: max(run.probe(1)) > step + 1, "group 1 to train again")
        run.kill("trainer-0")
        run.wait_for_a_publish_of("trainer-1")
        run.promote("standby-0", "trainer-0")
        step = len(run.metrics())
        run.wait_for(lambda: max(run.probe(0)) > step + 1, "the standby to train")
        run.kill("trainer-1")
        run.wait_for_a_publish_of("trainer-0")
        run.assert_published_as_trained()


def test_in_semi_sync_the_base_is_published(tmp_path):
    keys = {
        "fault_tolerance__semi_sync_method": "diloco",
        "fault_tolerance__sync_steps": 2,
        "fault_tolerance__num_fragments": 1,
    }
    with UploadRun(tmp_path, steps=4, groups=2, **keys) as run:
        run.start_all()
        for group in range(2):
            assert run.wait_exit(f"trainer-{group}") == [0], run.logs()
        run.assert_published_as_trained()
