"""How the processes of a real job start: as forks, during the checks, or by hand."""

from __future__ import annotations

import os
import signal
import sys

import psutil
import pytest
from job_run import FAKES, SUPERVISOR, Job

from torchtitan_rl_ft.base.events.log import Kind
from torchtitan_rl_ft.base.exit_codes import ExitCode
from torchtitan_rl_ft.base.host import process
from torchtitan_rl_ft.base.liveness import phase_file
from torchtitan_rl_ft.base.run_folder import RUN_ENV, SECRET_ENV, ProcessId, RunFolder

pytestmark = [pytest.mark.extended, pytest.mark.timeout(300)]


# Ranks are forks of the fork server -------------------------------------------------------


def ranks(job: Job) -> dict[str, psutil.Process]:
    found = phase_file.records(job.folder.phases)
    return {r.rank: psutil.Process(r.pid) for r in found if r.name == "trainer-0" and r.id.alive()}


def kill_and_train_on(job: Job, victim: psutil.Process) -> None:
    os.kill(victim.pid, signal.SIGKILL)
    job.wait_step(job.step() + 3)
    job.wait_until_whole()


@pytest.mark.ci
@pytest.mark.cold
def test_ranks_return_without_imports_and_end_with_the_supervisor(tmp_path):
    """The group has two ranks, and the job's volume has no links."""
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


# SGLang's import begins before the start checks end ---------------------------------------


@pytest.fixture
def job(tmp_path, tmp_path_factory):
    with Job(tmp_path / "run") as job:
        job.env["TMPDIR"] = str(temporary := tmp_path_factory.mktemp("t"))
        yield job
        assert job.left() == [] and not list(temporary.glob("rl_ft-*"))


def fork_servers(parent: int) -> list[ProcessId]:
    found = process.descendants(ProcessId.of(parent))
    return [p for p in found if "sglang_fork_server" in process.command_line(p.pid)]


@pytest.mark.cold
def test_a_refused_job_is_one_error_and_leaves_nothing(job, tmp_path):
    job.start("--model.flavor", "hf", "--model.hf_assets_path", str(tmp_path / "absent"))
    assert job.end() == ExitCode.CONFIG
    assert len(job.error_lines()) == 1 and "Traceback" not in job.err()
    assert not job.folder.path.exists()


@pytest.mark.cold
@pytest.mark.timeout(400)
def test_engines_are_forks_of_the_server_that_began_during_the_checks(job):
    del job.env["OMP_NUM_THREADS"]
    job.env["PYTHONPROFILEIMPORTTIME"] = "1"  # every import is in its process's log
    job.start(
        *("--training.steps", "100000", "--rollout.retain_ttl", "0", "--rollout.engines", "1"),
        *("--fault_tolerance.replica_groups", "1", "--rl.eval_prompts", "0"),
    )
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


# Roles start one by one, as a scheduler does it -------------------------------------------

STEPS = 6  # of rl_ft_debug.toml
TITAN = ("-m", "torchtitan.train", "--module", "torchtitan_rl_ft", "--config")
TORCHRUN = (sys.executable, "-m", "torch.distributed.run", "--nproc_per_node=1")


def registered(folder: RunFolder, *names: str) -> bool:
    found = (folder.role(name) for name in names)
    return all(role is not None and role.alive() for role in found)


def test_by_hand_and_by_torchtitans_entry_point(tmp_path):
    """Each of three replica groups starts in another way."""
    keys = ["--rollout.engines=1", "--fault_tolerance.replica_groups=3", "--rl.groups_per_step=3"]
    keys += ["--fault_tolerance.min_replica_size=3"]  # or one may finish while another imports
    with Job(tmp_path / "run") as job:
        services = ("lighthouse", "serving", "rollout")
        for role in services:
            job.start_role(role, *keys)
        job.start_role("trainer", *keys, "--fault_tolerance.replica_id=2")
        job.wait_for(lambda: registered(job.folder, *services), "services")
        env = {RUN_ENV: str(job.folder.path)}
        job.spawn("shipped", *TORCHRUN, *TITAN, "rl_ft_debug", **env)  # group 0 is the default
        job.spawn("from_run", *TORCHRUN, *TITAN, "from_run", **env, TORCHTITAN_RL_FT_REPLICA_ID="1")
        for name in ("shipped", "from_run", "trainer", "rollout"):
            assert job.end(name) == ExitCode.DONE, job.story()
        for name in ("serving", "lighthouse"):
            job.processes[name].send_signal(signal.SIGTERM)
            assert job.end(name, timeout_s=30) == ExitCode.DONE, job.story()
        assert job.left() == []
        assert [row["step"] for row in job.metrics()] == list(range(1, STEPS + 1))
        assert job.metrics()[-1]["participants"] == 3
        assert job.audit().problems == [] and len(job.audit().history) == STEPS
        assert SECRET_ENV not in job.folder.resolved_config.read_text()


@pytest.mark.parametrize(
    ("run", "message"),
    [
        (None, f"name its folder in {RUN_ENV}"),
        ("missing", "run folder {folder} does not exist"),
        ("empty", "role rollout of the run in {folder} never came up: start it with"),
    ],
)
def test_torchtitans_entry_point_says_what_is_missing(tmp_path, run, message):
    with Job(tmp_path / "run") as job:
        env = {RUN_ENV: str(job.folder.path)} if run else {}
        if run == "empty":
            job.folder.path.mkdir()
            job.folder.secret(create=True)
        job.spawn("train", sys.executable, *TITAN, "rl_ft_debug", **env)
        assert job.end("train") != ExitCode.DONE
        last = job.err("train").strip().splitlines()[-1]
        assert message.format(folder=job.folder.path) in last
