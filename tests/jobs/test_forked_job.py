"""Groups of two ranks that are forks of the fork server, on a real job. Its volume has no links."""

import os
import signal

import psutil
import pytest
from job_run import FAKES, SUPERVISOR, Job

from torchtitan_rl_ft.events.log import Kind
from torchtitan_rl_ft.liveness import phase_file

pytestmark = [pytest.mark.extended, pytest.mark.cold, pytest.mark.ci, pytest.mark.timeout(300)]


def ranks(job: Job) -> dict[str, psutil.Process]:
    found = phase_file.records(job.folder.phases)
    return {r.rank: psutil.Process(r.pid) for r in found if r.name == "trainer-0" and r.id.alive()}


def kill_and_train_on(job: Job, victim: psutil.Process) -> None:
    os.kill(victim.pid, signal.SIGKILL)
    job.wait_step(job.step() + 3)
    job.wait_until_whole()


def test_ranks_return_without_imports_and_end_with_the_supervisor(tmp_path):
    with Job(tmp_path / "run") as job:
        job.env["PYTHONPROFILEIMPORTTIME"] = "1"  # every import is in its process's log
        job.env["LINKLESS"] = str(tmp_path)
        job.import_from(FAKES / "linkless_site")
        job.start(
            *("--training.steps", "100000", "--rollout.retain_ttl", "0", "--rollout.engines", "1"),
            *("--fault_tolerance.replica_groups", "1", "--fault_tolerance.min_replica_size", "1"),
            *("--fault_tolerance.ranks_per_group", "2", "--recovery.inprocess_restart"),
            *("--checkpoint.interval", "4"),
        )
        job.wait_step(3)
        # Before the kills, after which the supervisor has orphans to reap.
        children = psutil.Process(job.processes[SUPERVISOR].pid).children()
        (server,) = (p for p in children if "fork_server" in " ".join(p.cmdline()))
        first = ranks(job)
        assert first["1"].ppid() == first["launcher"].pid == job.process_of("trainer-0").pid
        assert first["1"].environ()["RANK"] == "1"
        kill_and_train_on(job, first["1"])
        assert ranks(job)["0"] == first["0"] and ranks(job)["1"] != first["1"]
        kill_and_train_on(job, first["launcher"])
        assert job.attempts("trainer-0") == 2

        kill_and_train_on(job, server)
        assert job.attempts("trainer-0") == 2
        assert any("fork server has ended" in e.cause for e in job.events(Kind.WARN))

        def imports_torch(pattern: str) -> bool:
            logs = job.folder.path.glob(f"logs/{pattern}/*.log")
            of_trainers = (log for log in logs if not log.name.startswith("engine-"))
            return any(" torch.nn\n" in log.read_text() for log in of_trainers)

        assert imports_torch("fork-server") and not imports_torch("trainer-*")
        assert job.newest_checkpoint() >= 4 and (tmp_path / "refused").read_text()
        job.kill()
        job.wait_for_none_alive(30.0)
