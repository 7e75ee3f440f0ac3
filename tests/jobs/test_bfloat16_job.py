"""A float32 trainer and a real engine in bfloat16, as on GPUs."""

from __future__ import annotations

import json
from pathlib import Path

import pytest
from job_run import Job

from torchtitan_rl_ft.events.log import Kind
from torchtitan_rl_ft.export.checkpoint import export_checkpoint
from torchtitan_rl_ft.weights.manifest import checkpoint_manifest

pytestmark = [pytest.mark.extended, pytest.mark.timeout(240)]


def test_versions_are_halved_and_the_export_is_exact(tmp_path: Path) -> None:
    run = tmp_path / "run"
    with Job(run) as job:
        job.start(
            *("--rollout.engines", "1", "--rollout.engine_args=--dtype=bfloat16"),
            *("--fault_tolerance.replica_groups", "1", "--fault_tolerance.ranks_per_group", "2"),
            *("--training.steps", "4", "--training.local_batch_size", "8"),
        )
        assert job.end(timeout_s=200) == 0, job.story()
        installs = [(e.data["transport"], e.data["proof"]) for e in job.events(Kind.INSTALL)]
        assert installs == [("nixl", "exact")] * 5
        assert not job.events(Kind.FAULT)
        sizes = {event.data["nbytes"] for event in job.events(Kind.FETCH)}
    exported = checkpoint_manifest(run / "export")
    assert sizes == {exported.nbytes // 2}
    assert json.loads((run / "export/export.json").read_text())["dtype"] == "float32"
    export_checkpoint(run, tmp_path / "out")
    assert checkpoint_manifest(tmp_path / "out").model_digest == exported.model_digest
