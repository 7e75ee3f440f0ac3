"""Real trainers on a device that is not the host, with groups that reject host tensors as NCCL does
(fakes/simulated_device.py)."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest
from simulated_runs import GUARDS, STREAMED, SYNC, commits
from trainer_run import TrainerRun, assert_each_step_once

pytestmark = [pytest.mark.extended, pytest.mark.timeout(400)]  # every operation goes through Python

STRICTNESS = """
import pytest, simulated_device, torch, torch.distributed as dist
from torchtitan_rl_ft.trainer.replica.shards import DataParallel
from torchtitan_rl_ft.trainer.step import coverage

device = simulated_device.install()
simulated_device.reject_host_collectives()
dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
there, here = torch.ones(3, device=device), torch.ones(3)
assert (there * torch.tensor(2.0) + torch.tensor([1.0] * 3, device=device)).tolist() == [3.0] * 3
for mixed in (lambda: there + here, lambda: here.sum().add_(there.sum()), there.numpy):
    with pytest.raises((RuntimeError, TypeError), match="same device|to numpy"):
        mixed()
vector = coverage.abstain(8, leader=True)
with pytest.raises(RuntimeError, match=simulated_device.NO_BACKEND):
    DataParallel(0, 2).sum(vector)
DataParallel(0, 2).sum(vector.to(device))
"""


def test_the_device_rejects_what_a_gpu_rejects():
    fakes = Path(__file__).parents[1] / "fakes"
    script = f"import sys; sys.path.insert(0, {str(fakes)!r})\n{STRICTNESS}"
    done = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True)
    assert done.returncode == 0, done.stderr


@pytest.mark.parametrize("keys", [SYNC, STREAMED], ids=["sync", "semi_sync"])
def test_groups_train_publish_heal_save_and_restore_on_the_device(tmp_path, keys):
    keys = GUARDS | keys | {"checkpoint__interval": 2}
    with TrainerRun(tmp_path / "run", steps=1000, groups=2, forked=True, **keys) as run:
        run.env["PROBE_DEVICE"] = "1"
        run.start("host", "lighthouse", "trainer-0")
        commits(run, 1)
        run.start("trainer-1")
        commits(run, 2)
        run.kill_near(1, "allreduce")
        commits(run, 1)
        assert run.events("heal") and run.events("refuse")
        assert "publish" in {e["phase"] for e in run.events("phase")}
        assert_each_step_once(run)
        for step, healed in run.probe(1).items():  # semi-sync groups' inner optimizers differ
            assert all(healed[part] == run.probe(0)[step][part] for part in ("parameters", "outer"))

        run.wait_for(lambda: run.events("checkpoint"), "a checkpoint")
        run.kill("trainer-0")
        held = len(run.probes(1))
        run.start("trainer-1")
        run.wait_for(lambda: len(run.probes(1)) > held, "a step after the restore", 60)
        assert run.events("restore") and not run.events("fault")
        assert {line["device"] for g in (0, 1) for line in run.probes(g)} == {"sim"}
