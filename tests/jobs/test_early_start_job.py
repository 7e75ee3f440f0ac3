"""SGLang's import begins before the start checks end, in real jobs."""

import psutil
import pytest
from job_run import Job

from torchtitan_rl_ft.events.log import Kind
from torchtitan_rl_ft.exit_codes import ExitCode
from torchtitan_rl_ft.host import process
from torchtitan_rl_ft.run_folder import ProcessId

pytestmark = [pytest.mark.extended, pytest.mark.cold, pytest.mark.timeout(400)]


@pytest.fixture
def job(tmp_path, tmp_path_factory):
    with Job(tmp_path / "run") as job:
        job.env["TMPDIR"] = str(temporary := tmp_path_factory.mktemp("t"))
        yield job
        assert job.left() == [] and not list(temporary.glob("rl_ft-*"))


def fork_servers(parent: int) -> list[ProcessId]:
    found = process.descendants(ProcessId.of(parent))
    return [p for p in found if "sglang_fork_server" in process.command_line(p.pid)]


def test_a_refused_job_is_one_error_and_leaves_nothing(job, tmp_path):
    job.start("--model.flavor", "hf", "--model.hf_assets_path", str(tmp_path / "absent"))
    assert job.end() == ExitCode.CONFIG
    assert len(job.error_lines()) == 1 and "Traceback" not in job.err()
    assert not job.folder.path.exists()


def test_engines_are_forks_of_the_server_that_began_during_the_checks(job):
    del job.env["OMP_NUM_THREADS"]
    job.env["PYTHONPROFILEIMPORTTIME"] = "1"  # every import is in its process's log
    job.start("--training.steps", "100000", "--rollout.retain_ttl", "0", "--rollout.engines", "1")
    job.wait_step(1, timeout_s=300)
    serving, engine = job.process_of("serving"), job.process_of("engine-0")
    assert serving.start_time < job.process_of("lighthouse").start_time
    assert "serving" in psutil.Process(serving.pid).cmdline()
    assert len(fork_servers(serving.pid)) == 1
    imports = (job.folder.path / "logs/fork-server/engine-0.log").read_text()
    assert " torch.nn\n" not in imports  # that came before the log
    assert "sglang.srt.entrypoints" in imports
    assert " torch.nn\n" not in job.folder.log_file("engine-0", 1).read_text()

    job.strike("serving")
    job.wait_event(Kind.SPAWN, 2, subject="serving")
    job.wait_step(job.step() + 3)
    job.wait_until_whole()
    assert engine.alive()
    job.interrupt()
    assert job.end() == ExitCode.INTERRUPTED
