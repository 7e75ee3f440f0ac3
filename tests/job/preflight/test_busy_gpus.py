"""`check` and `run` on GPUs whose memory other processes hold."""

import os
from pathlib import Path
from types import SimpleNamespace

import pytest
from fake_gpus import with_gpus

from torchtitan_rl_ft import cli
from torchtitan_rl_ft.base.host import gpus
from torchtitan_rl_ft.base.session_folder import ServingAt, SessionRecord
from torchtitan_rl_ft.cli.commands.check import WOULD_REFUSE
from torchtitan_rl_ft.config.planning.model_sizes import size_of
from torchtitan_rl_ft.config.resolve import resolve
from torchtitan_rl_ft.job.preflight import host_check
from torchtitan_rl_ft.job.preflight.checks import busy_gpus
from torchtitan_rl_ft.job.preflight.layout import ClusterLayout
from torchtitan_rl_ft.job.preflight.node_facts import SurveyedNode
from torchtitan_rl_ft.job.preflight.start import Command, Start
from torchtitan_rl_ft.job.roles import supervisor
from torchtitan_rl_ft.job.session import Session
from torchtitan_rl_ft.models.tiny import make_tiny_model
from torchtitan_rl_ft.supervisor.launchers.node_health import Node

KEYS = ["--job.use_gpus", "--rollout.engines=1", "--fault_tolerance.replica_groups=1"]
"""The engine gets the first of three GPUs, and the trainer the last."""

FULL, REFUSED, WARNED = 24000, False, None


@pytest.fixture(autouse=True)
def hold(tmp_path, monkeypatch):
    """Sets the MiB in use on each GPU, and the processes as (GPU, pid, MiB, name)."""

    def hold(used, *processes):
        monkeypatch.setenv("PATH", with_gpus(tmp_path, 3, 24576, used, processes)["PATH"])

    monkeypatch.chdir(tmp_path)
    for name, value in {"CUDA_VISIBLE_DEVICES": "0,1,2", gpus.ON_GPUS_ENV: "1"}.items():
        monkeypatch.setenv(name, value)
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    monkeypatch.setattr(gpus, "_installed", gpus._installed.__wrapped__)
    make_tiny_model("m", seed=0)
    hold([0, 0, 0])
    return hold


def job(*keys):
    return resolve(["--job.config_file=rl_ft.toml", *KEYS, *keys])


def find(*keys, command=Command.CHECK, **more):
    return list(busy_gpus.findings(Start(job(*keys), command, size=size_of(Path("m")), **more)))


def verdicts(*keys, **more):
    return [finding.ok for finding in find(*keys, **more)]


def test_both_commands_name_the_gpu_and_the_process(hold, monkeypatch, capsys):
    monkeypatch.setattr(supervisor, "run_job", lambda *_: 0)
    monkeypatch.setattr(host_check, "gpu_findings", lambda _: [])
    monkeypatch.setattr(busy_gpus, "WAIT_S", 0.0)
    hold([0, 0, FULL], (2, 4242, 23900, "ollama"))
    text = "other processes (pid 4242 ollama) hold 23.4 GiB of the 24.0 GiB of GPU 2, and trainer-0"
    assert cli.main(["check", "rl_ft.toml", *KEYS]) == 0
    assert f"{WOULD_REFUSE}: {text}" in capsys.readouterr().err
    assert cli.main(["run", "rl_ft.toml", *KEYS]) == 1
    assert f"error: {text}" in capsys.readouterr().err
    hold([0, 0, 0])
    assert cli.main(["run", "rl_ft.toml", *KEYS]) == 0


@pytest.mark.parametrize(
    ("used", "wanted"),
    [
        ([700, 0, 2000], []),
        ([0, FULL, 0], []),
        (["[N/A]", 0, "[Insufficient Permissions]"], []),
        ([12000, 0, 0], [WARNED]),
        ([FULL, 0, FULL], [REFUSED, REFUSED]),
    ],
)
def test_only_a_job_without_room_is_refused(hold, used, wanted):
    hold(used)
    assert verdicts() == wanted
    assert all("not visible from here" in finding.text for finding in find())
    assert verdicts("--job.no-use_gpus") == []


def test_a_job_that_can_lower_its_micro_batch_is_only_warned(hold):
    hold([0, 0, 2000])
    assert verdicts("--training.local_batch_size=512", "--training.seq_len=32768") == [WARNED]


def test_the_mask_decides_which_gpus_count(hold, monkeypatch):
    hold([FULL, 0, 0])
    for mask, wanted in {"1,2": [], "MIG-a,MIG-b": [], "1,GPU-0abc": [REFUSED]}.items():
        monkeypatch.setenv("CUDA_VISIBLE_DEVICES", mask)
        assert verdicts() == wanted


def test_unlike_gpus_may_have_other_numbers_in_cuda(hold, monkeypatch, tmp_path):
    hold([FULL, 0, 0])
    program = tmp_path / "bin" / "nvidia-smi"
    program.write_text(program.read_text().replace("H100", "T4", 1))
    monkeypatch.delenv("CUDA_DEVICE_ORDER", raising=False)
    assert verdicts() == [WARNED]
    monkeypatch.setenv("CUDA_DEVICE_ORDER", "PCI_BUS_ID")
    assert verdicts() == [REFUSED]


def test_kept_engines_are_the_jobs_own(hold):
    session = Session(job())
    me = session.owner
    session.folder.write(SessionRecord("s", "", ServingAt(me.pid, me.start_time, me.host, "", "")))
    hold([FULL, 0, 0], (0, me.pid, FULL - 20, "sglang"))
    assert verdicts() == []
    hold([FULL, 0, 0], (0, me.pid, 400, "sglang"), (0, 1, FULL - 400, "other"))
    assert "(pid 1 other) hold 23.0 GiB" in find()[0].text
    for listed in ([], [(0, 1, FULL, "[Not Found]")], [(0, me.pid, "[N/A]", "sglang")]):
        hold([FULL, 0, FULL], *listed)
        (finding,) = find()
        assert "GPU 2" in finding.text
    assert verdicts(session_lost=True) == []


def test_a_role_that_an_earlier_job_has_left_is_no_stranger(hold):
    job().run_folder.register("trainer-0", "")
    for listed in ([], [(2, os.getpid(), FULL, "python")]):
        hold([0, 0, FULL], *listed)
        assert verdicts() == []


def test_run_waits_for_a_process_that_is_exiting(hold, monkeypatch):
    states = iter([[FULL, 0, 0], [0, 0, 0]])
    clock = SimpleNamespace(monotonic=float, sleep=lambda _: hold(next(states)))
    monkeypatch.setattr(busy_gpus, "time", clock)
    hold([FULL, 0, FULL])
    (finding,) = find(command=Command.RUN)
    assert finding.ok and finding.text.startswith("waiting up to")


@pytest.mark.parametrize(("free", "wanted"), [(3, [WARNED]), (2, [])])
def test_a_node_is_named_unless_ray_has_reserved_the_gpu(hold, free, wanted):
    hold([0, FULL, 0])
    member = SurveyedNode.here(Node("id", "n1", "", total={"GPU": 3}, free={"GPU": free}))
    cluster = ClusterLayout.of(job("--cluster.launcher=ray"), [member], {})
    assert verdicts("--cluster.launcher=ray", cluster=cluster) == wanted
