"""Sessions and commands of a job on a cluster, without Ray."""

from __future__ import annotations

import dataclasses
import json
import os
import signal
import socket
import sys
from pathlib import Path

import pytest
from config_jobs import GOOD, job
from inprocess_places import PretendRay

from torchtitan_rl_ft import cli
from torchtitan_rl_ft.base.exit_codes import ExitCode
from torchtitan_rl_ft.base.run_folder import ProcessId, RoleAddress
from torchtitan_rl_ft.base.session_folder import Owner, ServingAt, SessionFolder, SessionRecord
from torchtitan_rl_ft.config.derived.session_identity import differences, frozen
from torchtitan_rl_ft.config.errors import ConfigError
from torchtitan_rl_ft.config.planning.cluster_plan import ClusterPlan
from torchtitan_rl_ft.job.run_lock import exclusive
from torchtitan_rl_ft.job.scaling import without_room
from torchtitan_rl_ft.job.session import Session, living_processes
from torchtitan_rl_ft.reports.liveness import is_running
from torchtitan_rl_ft.serving.session.free_places import free
from torchtitan_rl_ft.supervisor import ray_job
from torchtitan_rl_ft.supervisor.launchers.base import Needs, ProcessSpec
from torchtitan_rl_ft.supervisor.launchers.node_health import Node

HERE = socket.gethostname()
ON_RAY = ("--cluster.launcher", "ray", "--rollout.session_id", "s")


@pytest.fixture(autouse=True)
def home(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    monkeypatch.chdir(tmp_path)


@pytest.fixture
def resolved(tmp_path):
    made = job(tmp_path, GOOD, *ON_RAY, "--job.dump_folder", str(tmp_path / "run"))
    made.write()
    ClusterPlan(head_address="127.0.0.1", resource="GPU").write(made.run_folder)
    return made


@pytest.fixture
def closed():
    """HOST:PORT at which nobody listens."""
    with socket.socket() as reserved:
        reserved.bind(("127.0.0.1", 0))
        yield f"127.0.0.1:{reserved.getsockname()[1]}"


@pytest.fixture
def listening():
    with socket.create_server(("127.0.0.1", 0)) as server:
        yield f"127.0.0.1:{server.getsockname()[1]}"


@dataclasses.dataclass
class Cluster:
    at: str
    places: int = 0

    def address(self):
        return self.at

    def actors(self, prefix):
        return [prefix] * self.places


def kept_session(cluster, *, head=HERE, serving=""):
    """Its processes on the head are dead. Its engine has this process's pid on its node."""
    folder, me = SessionFolder("s"), vars(ProcessId.current())
    at = ServingAt(1, 1.0, head, f"http://{serving}", "")
    folder.write(SessionRecord("s", "", at, Owner(1, 1.0, head, "a", "/run"), retain_ttl_s=60.0))
    folder.hold_cluster(cluster)
    engine = {
        "slot": 0, "group": "policy", "duty": "active", "url": "", "fingerprint": "", "node": "n1",
        "processes": [{**me, "log": "", "node": "n1", "place": "p"}],
        "members": [], "scratch": None, "shared_memory": [], "bootstrap_port": None,
    }  # fmt: skip
    folder.engines.write_text(json.dumps({"0": engine}))
    return folder


# Sessions -----------------------------------------------------------------------------------


def test_pids_of_nodes_mean_nothing_here_and_stop_works_without_ray(closed, capsys):
    folder = kept_session(closed)
    assert folder.living() and not living_processes(folder)
    assert cli.main(["status", "s"]) == ExitCode.DONE
    assert f"engine-0  unknown  process {os.getpid()} on n1" in capsys.readouterr().out
    assert cli.main(["stop", "s"]) == ExitCode.DONE
    assert f"the Ray cluster at {closed} is gone" in capsys.readouterr().out
    assert not folder.path.exists()


@pytest.mark.parametrize("places", [0, 2])
def test_a_session_without_serving_lasts_as_long_as_its_places(resolved, closed, places):
    folder = kept_session(closed)
    Session(resolved).forget_if_lost(Cluster(closed, places))
    assert folder.living() is bool(places)


def test_a_session_on_another_living_cluster_is_refused(resolved, closed, listening):
    folder = kept_session(listening)
    with pytest.raises(ConfigError, match=f"runs on the Ray cluster at {listening}, but this job"):
        Session(resolved).forget_if_lost(Cluster(closed))
    assert folder.living()


def test_the_session_of_a_dead_head_blocks_nothing(resolved, closed, capsys):
    folder = kept_session(closed, head="old", serving=closed)
    Session(resolved).forget_if_lost(Cluster("new:1"))
    assert not folder.path.exists()
    kept_session(closed, head="old", serving=closed)
    assert cli.main(["stop", "s"]) == ExitCode.DONE
    assert "its head is gone" in capsys.readouterr().out and not folder.path.exists()


@pytest.mark.parametrize("sign", ["serving_lock", "reaper_lock", "port"])
def test_the_session_of_a_head_that_may_be_alive_is_protected(resolved, closed, listening, sign):
    folder = kept_session(closed, head="old", serving=listening if sign == "port" else closed)
    session = Session(resolved)
    with open(os.devnull) if sign == "port" else getattr(folder, sign)():
        session.forget_if_lost(Cluster("new:1"))
        with pytest.raises(ConfigError, match="on old.*cannot be checked from this host"):
            session.take_over()
        assert cli.main(["stop", "s"]) == ExitCode.CONFIG
    assert folder.read() is not None


def test_equal_ids_of_two_users_do_not_share_places(tmp_path):
    mine, theirs = SessionFolder("s"), SessionFolder("s", tmp_path / "theirs")
    assert mine.places_owner != theirs.places_owner


async def test_freeing_places_ends_their_processes(tmp_path):
    async with PretendRay({"n1": 2}) as ray:
        launcher = ray.launcher("s", keep_s=60.0)
        (place,) = await launcher.reserve(Needs("engine-0", devices=2))
        spec = ProcessSpec(["sleep", "600"], dict(os.environ), tmp_path / "log")
        process = await launcher.start(place, spec)
        await free(ray.actors("s/"))
        assert not process.id.alive() and ray.nodes()[0].free == {"GPU": 2}


def test_keys_that_do_not_affect_engines_may_change(tmp_path, resolved):
    keys = ["--cluster.address", "h:1", "--cluster.nodes_per_group", "1"]
    changed = job(tmp_path, GOOD, *ON_RAY, *keys, "--cluster.join_timeout_s", "7")
    assert differences(frozen(resolved), frozen(changed)) == []
    assert differences(frozen(resolved), frozen(job(tmp_path, GOOD))) != []


# Commands -----------------------------------------------------------------------------------


def test_commands_on_another_host_say_where_the_job_runs(resolved, capsys):
    folder = resolved.run_folder
    folder.announce(RoleAddress("supervisor", "", os.getpid(), 1.0, 1, "head"))
    with exclusive(folder):
        assert is_running(folder)
        for command, *more in (["stop"], ["scale"], ["chaos", "kill rollout"]):
            assert cli.main([command, str(folder.path), *more]) == ExitCode.CONFIG
            assert f"on host head: run `torchtitan {command}` there" in capsys.readouterr().err
        assert cli.main(["status", str(folder.path)]) == ExitCode.DONE
        assert "the job runs on host head" in capsys.readouterr().out
    assert not is_running(folder)  # the head has died
    assert cli.main(["status", str(folder.path)]) == ExitCode.DONE
    assert "on head, attempt 1 (dead)" in capsys.readouterr().out


def test_stop_on_another_host_does_not_overlook_a_kept_session(resolved, listening, capsys):
    folder = resolved.run_folder
    folder.announce(RoleAddress("serving", f"http://{listening}", 1, 1.0, 1, "head"))
    assert cli.main(["stop", str(folder.path)]) == ExitCode.CONFIG
    assert "runs on host head: run `torchtitan stop` there" in capsys.readouterr().err


def test_scale_counts_what_has_no_room(resolved):
    nodes = [Node("1", "a", "", {}, {"GPU": 2}), Node("2", "b", "", {}, {"GPU": 8}, draining=True)]
    assert without_room(resolved, nodes, {"engines": -1, "replica_groups": 2}) == {}
    assert without_room(resolved, nodes, {"engines": 3, "replica_groups": 1}) == {
        "engines": 1,
        "replica_groups": 1,
    }


# ray job submit -----------------------------------------------------------------------------


@pytest.fixture
def submit(tmp_path, monkeypatch):
    """Resolves a job as the driver of `ray job submit --working-dir` would."""
    monkeypatch.setenv(ray_job.JOB_CONFIG_ENV, "{}")
    monkeypatch.setattr(sys, "path", list(sys.path))
    mask = signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGINT})

    def resolve(package, files, dump_folder=str(tmp_path / "run")):
        folder = tmp_path / ray_job.RAYS_FOLDER / package
        folder.mkdir(parents=True)
        for name in files:
            (folder / name).write_text(package)
        monkeypatch.chdir(folder)
        monkeypatch.setenv("PWD", str(folder))
        monkeypatch.setenv("PYTHONPATH", f"{folder}:/other")
        keys = ["--rl.reward", "reward.py:score", "--job.dump_folder", dump_folder]
        return ray_job.settle(job(folder, GOOD, *ON_RAY, *keys))

    yield resolve
    signal.pthread_sigmask(signal.SIG_SETMASK, mask)


def test_a_submitted_job_works_in_a_copy_whose_path_never_changes(tmp_path, submit):
    first = submit("_ray_pkg_1", ["reward.py", "old.jsonl"])
    copy = tmp_path / "run" / ray_job.COPY
    inode = copy.stat().st_ino
    second = submit("_ray_pkg_2", ["reward.py"])
    assert second.sections.rl.reward == f"{copy}/reward.py:score"
    assert differences(frozen(first), frozen(second)) == []
    assert ray_job.RAYS_FOLDER not in json.dumps([second.values, second.origins])
    assert (copy / "reward.py").read_text() == "_ray_pkg_2" and not (copy / "old.jsonl").exists()
    assert (Path.cwd(), copy.stat().st_ino) == (copy, inode)
    assert os.environ["PYTHONPATH"] == f"{copy}:/other"
    assert signal.SIGINT not in signal.pthread_sigmask(signal.SIG_BLOCK, ())


@pytest.mark.parametrize("dump_folder", ["outputs", "../outputs"])
def test_a_relative_run_folder_is_refused(submit, dump_folder):
    with pytest.raises(ConfigError, match="job.dump_folder.*temporary: give an absolute path"):
        submit("_ray_pkg_1", ["reward.py"], dump_folder)
