"""What `run`, `check` and `doctor` find out about a host's GPUs, disk and limits."""

import os
import re
import shutil
import subprocess
import sys
import sysconfig
from pathlib import Path

import pytest
from engine_commands import prepared
from fake_gpus import with_gpus
from start_rules import Report

from torchtitan_rl_ft import cli
from torchtitan_rl_ft.base.exit_codes import is_transient
from torchtitan_rl_ft.base.host import gpus
from torchtitan_rl_ft.base.host.gpus import ON_GPUS_ENV, Gpu, assume_gpus
from torchtitan_rl_ft.base.run_folder import START_NUMBER_ENV
from torchtitan_rl_ft.cli.commands import doctor
from torchtitan_rl_ft.config.planning.disk import disk_uses
from torchtitan_rl_ft.config.planning.memory import trainer_rank
from torchtitan_rl_ft.config.resolve import resolve
from torchtitan_rl_ft.job.preflight import host_check, old_gpus
from torchtitan_rl_ft.job.preflight.devices import settle_device
from torchtitan_rl_ft.job.setup import role_env, trainer_spec
from torchtitan_rl_ft.journal.checkpoint_register import NEWEST_KEPT
from torchtitan_rl_ft.models.hub import HubModel
from torchtitan_rl_ft.models.platform import cuda_probe, torchtitan_cpu
from torchtitan_rl_ft.models.size import ModelSize
from torchtitan_rl_ft.serving.engines.launch import SGLangCommands, has_accelerator
from torchtitan_rl_ft.weights.transports.probe import Probe

pytestmark = pytest.mark.cold

MIB = 1 << 20
MODEL = ModelSize(
    parameters=MIB, layers=1, vocab_size=1, dim=1, hidden_dim=1, q_dim=1, kv_dim=1,
    tied_embeddings=False,
)  # fmt: skip
CHECKPOINT = 12 * MIB
TORCH = """
import os, types
__version__, version = "2", types.SimpleNamespace(cuda="13.0", hip=None)
Tensor = object
def fail(): raise RuntimeError("CUDA unknown error")
cuda = types.SimpleNamespace(
    init=lambda: None, device_count=lambda: 4, get_device_capability=lambda i: (9, 0),
    get_device_name=lambda i: f"Card {i}", DeferredCudaCallError=KeyError,
)
"""


def job(*keys):
    return resolve(["--job.config_file=rl_ft_debug.toml", "--job.dump_folder=run", *keys])


@pytest.fixture(autouse=True)
def in_own_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))


@pytest.fixture
def gpu_host(tmp_path, monkeypatch):
    """Makes a host with four GPUs. Child processes get stand-ins for torch, the driver and nvcc."""

    def make(torch="", driver=13, toolkit=13):
        (tmp_path / "torch.py").write_text(TORCH + torch)
        source = f"int cuDriverGetVersion(int *v) {{ *v = {driver}000; return 0; }}"
        build = ["cc", "-shared", "-fPIC", "-o", "libcuda.so.1", "-xc", "-"]
        subprocess.run(build, input=source.encode(), check=True)
        (nvcc := tmp_path / "bin" / "nvcc").parent.mkdir()
        nvcc.write_text(f"#!/bin/sh\necho Cuda compilation tools, release {toolkit}.4")
        nvcc.chmod(0o755)
        for name in ("PYTHONPATH", "LD_LIBRARY_PATH", "CUDA_HOME"):
            monkeypatch.setenv(name, str(tmp_path))

    if not shutil.which("c++"):
        pytest.skip("no compiler")
    with assume_gpus([Gpu(str(i)) for i in range(4)]):
        yield make


@pytest.mark.extended
@pytest.mark.parametrize(
    ("torch", "driver", "message", "code"),
    [
        ("cuda.init = fail", 12, "supports CUDA 12; install NVIDIA's driver 580 or newer", 2),
        ("cuda.init = fail", 13, "reset the GPU (CUDA unknown error)", 1),
        ("cuda.init = fail; version.cuda = None", 13, "install a build of torch for GPUs", 2),
        ("cuda.device_count = lambda: 3", 13, "it finds 3 of 4", 1),
        ("cuda.get_device_capability = lambda i: (7, 0)", 13, "Card 0, compute capability 7.0", 2),
        ("import absent", 13, "No module named 'absent'", 2),
        ("os.kill(os.getpid(), 9)", 13, "failed (killed by SIGKILL)", 1),
    ],
)
def test_unusable_gpus_stop_every_command(
    gpu_host, capsys, monkeypatch, torch, driver, message, code
):
    gpu_host(torch, driver)
    assert cli.main(["run", "rl_ft_debug.toml", "--job.dump_folder=run"]) == code
    (error,) = re.findall("error: .*", capsys.readouterr().err)
    assert message in error and not Path("run").exists()
    monkeypatch.setattr(
        "torchtitan_rl_ft.job.preflight.deep_checks.run", lambda job: ("tiny", MODEL)
    )
    assert cli.main(["check", "rl_ft_debug.toml"]) == code and error in capsys.readouterr().err
    monkeypatch.setattr(doctor, "probe", lambda weights: Probe(None, 0.7, "1.23.0"))
    assert cli.main(["doctor"]) == 1 and message in capsys.readouterr().out


def test_a_trial_that_hangs_is_transient(gpu_host, monkeypatch):
    gpu_host("import signal; signal.pause()")
    monkeypatch.setattr(host_check, "PROBE_TIMEOUT_S", 0.1)
    (problem,) = Report.of(host_check.gpu_findings(job().sections)).problems
    assert "timed out" in problem and is_transient(problem)


def test_an_old_card_counts_only_if_the_job_would_use_it(gpu_host):
    gpu_host("cuda.get_device_capability = lambda i: (6, 1) if i == 1 else (9, 0)")
    (problem,) = Report.of(host_check.gpu_findings(job().sections)).problems
    assert "GPU 1 (Card 1, compute capability 6.1)" in problem
    assert "set CUDA_VISIBLE_DEVICES=0,2,3" in problem
    assert Report.of(host_check.gpu_findings(job("--rollout.engines=1").sections)).problems == []


@pytest.fixture
def driver(tmp_path, monkeypatch):
    """Makes a host whose `nvidia-smi` is this shell script."""

    def make(script, mask="0"):
        (program := tmp_path / "nvidia-smi").write_text(f"#!/bin/sh\n{script}\n")
        program.chmod(0o755)
        monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")
        monkeypatch.setenv("CUDA_VISIBLE_DEVICES", mask)
        monkeypatch.setattr(gpus, "_installed", gpus._installed.__wrapped__)
        monkeypatch.setattr(gpus, "_count_device_files", lambda: 0)

    return make


def one_gpu(name, capability):
    return f"case $1 in *cap) echo GPU-a, {capability};; *) echo GPU-a, 15360, {name};; esac"


@pytest.mark.parametrize(("command", "code"), [("run", 2), ("check", 2), ("doctor", 1)])
def test_an_old_gpu_is_refused_before_any_download(driver, monkeypatch, capsys, command, code):
    driver(one_gpu("Tesla T4", 7.5))
    monkeypatch.setattr(HubModel, "_download", lambda *_, **__: pytest.fail("a download"))
    monkeypatch.setattr(
        "torchtitan_rl_ft.task.data.hub._fetch", lambda *_: pytest.fail("a download")
    )
    monkeypatch.setattr(doctor, "probe", lambda weights: Probe(None, 0.7, "1.23.0"))
    Path("job.toml").write_text(
        'job.layout = "auto"\nmodel.hf_assets_path = "acme/tiny"\ndata.path = "acme/sums"\n'
        'rl.epochs = 1\nrl.reward = "exact_match"\n'
    )
    assert cli.main([command, "job.toml"]) == code
    assert "".join(capsys.readouterr()).count("GPU 0 (Tesla T4, compute capability 7.5)") == 1


@pytest.mark.parametrize(
    ("script", "mask", "words", "code"),
    [
        ("echo No devices were found; exit 6", "0", "No devices were found", 1),
        ("exit 6", "", "nccl needs GPUs", 2),
        (one_gpu("H100", 9.0), "0,1,2,3", "names GPU 1, which", 1),
        (one_gpu("H100", 9.0), "0", "needs 4 GPUs", 2),
    ],
    ids=["driver fails", "hidden", "vanished", "too few"],
)
def test_too_few_gpus_are_transient_if_some_have_failed(driver, capsys, script, mask, words, code):
    driver(script, mask)
    assert cli.main(["run", "rl_ft_debug.toml", "--fault_tolerance.process_group=nccl"]) == code
    assert words in capsys.readouterr().err


def test_the_probe_and_the_checks_have_the_same_minimum():
    assert cuda_probe.MIN_CAPABILITY == old_gpus.MIN_CAPABILITY


@pytest.mark.parametrize("toolkit", [12, 13])
def test_only_another_toolkit_gets_a_warning(gpu_host, toolkit):
    gpu_host("print('a banner')", toolkit=toolkit)
    report = Report.of(host_check.gpu_findings(job().sections))
    assert report.problems == []
    assert ["to CUDA 12 and torch to CUDA 13" in w for w in report.warnings] == [True] * (
        toolkit < 13
    )


def test_the_engines_own_interpreter_is_tried_too(gpu_host):
    gpu_host()
    (problem,) = Report.of(
        host_check.gpu_findings(job("--rollout.engine_python=false").sections)
    ).problems
    assert problem.startswith("with rollout.engine_python = 'false', the trial")


def test_colocated_engines_need_no_cuda_runtime_of_the_system(gpu_host, tmp_path):
    gpu_host()
    (library,) = Path(sysconfig.get_path("platlib")).glob("torch_memory_saver*preload_cu13*.so")
    loader = re.search(r"/\S*/ld-linux\S*", Path("/proc/self/maps").read_text())[0]

    def preloaded(*keys):
        rollout, folder = job(*keys).sections.rollout, job().run_folder
        engine = prepared(SGLangCommands(rollout, tmp_path, folder, on_cpu=False), 0)
        engine.scratch[""].rmdir()
        command = [loader, "--inhibit-cache", "--preload", library, shutil.which("true")]
        return subprocess.run(command, env=engine.envs[0], capture_output=True)

    assert b"libcudart.so.13" in preloaded().stderr
    assert preloaded("--rollout.placement=colocated").returncode == 0


def test_a_memory_saver_that_does_not_load_is_refused(gpu_host):
    gpu_host()
    sections = job("--rollout.placement=colocated").sections
    assert Report.of(host_check.gpu_findings(sections)).problems == []
    Path("libcudart.so.13").touch()
    (problem,) = Report.of(host_check.gpu_findings(sections)).problems
    assert "cannot load torch_memory_saver" in problem and "libcudart.so.13" in problem


@pytest.mark.extended
@pytest.mark.timeout(120)
def test_the_real_torch_notices_gpus_that_are_only_listed(tmp_path):
    env = os.environ | with_gpus(tmp_path, 4)
    env["CUDA_VISIBLE_DEVICES"] = ",".join(f"GPU-{i}abc" for i in range(4))
    command = [sys.executable, "-m", "torchtitan_rl_ft", "run", "rl_ft_debug.toml"]
    done = subprocess.run(command, env=env, capture_output=True, text=True)
    assert re.search(r"torch 2\S+ cannot use the GPUs", done.stderr)
    assert done.returncode == (2 if "install a build of torch" in done.stderr else 1)


@pytest.mark.extended
@pytest.mark.timeout(120)
@pytest.mark.parametrize("backend", ["gloo", "nccl"])
def test_a_trainer_whose_gpu_has_vanished_exits_to_be_restarted(monkeypatch, backend):
    monkeypatch.setattr(os, "environ", os.environ | {"CUDA_VISIBLE_DEVICES": "GPU-gone"})
    with assume_gpus([Gpu("0")]):
        resolved = job(f"--fault_tolerance.process_group={backend}")
        settle_device(resolved)
    resolved.write()
    folder = resolved.run_folder
    folder.register("lighthouse", "unused")
    env = role_env(folder, {**os.environ, START_NUMBER_ENV: "2"})
    command = trainer_spec(resolved.sections, folder, 0).argv
    done = subprocess.run(command, env=env, capture_output=True, text=True)
    assert done.returncode == 1, done.stderr
    assert "error: torch cannot use GPU 0 of CUDA_VISIBLE_DEVICES=GPU-gone" in done.stderr


def test_a_job_on_gpus_never_gets_the_cpu_patches(monkeypatch):
    torchtitan_cpu.refuse_fallback()
    monkeypatch.setenv(ON_GPUS_ENV, "1")
    assert has_accelerator() and not torchtitan_cpu.needed()
    with pytest.raises(torchtitan_cpu.GpuUnusable, match="cannot use GPU 0"):
        torchtitan_cpu.refuse_fallback()


@pytest.fixture
def disk(monkeypatch):
    """The report on a job of 100 steps that keeps two checkpoints, with so many bytes free."""

    def report(free, *keys, total=1 << 40):
        monkeypatch.setattr(host_check, "disk_usage", lambda folder: (total, total - free, free))
        return Report.of(host_check.capacity_findings(job("--training.steps=100", *keys), MODEL))

    return report


def test_only_checkpoints_that_cannot_fit_are_refused(disk):
    (problem,) = disk(3 * CHECKPOINT - 1).problems
    assert "at least 36.0 MiB" in problem and "checkpoint.keep_latest_k" in problem
    tight = disk(3 * CHECKPOINT)
    assert not tight.problems and "60.0 MiB, export 4.0 MiB, batches" in tight.warnings[0]
    for report in (disk(65 * MIB), disk(0, total=0)):
        assert not report.problems and not report.warnings


@pytest.mark.parametrize(
    ("keys", "least"),
    [
        ("--checkpoint.interval=100", CHECKPOINT),
        ("--checkpoint.interval=60", 2 * CHECKPOINT),
        ("--checkpoint.interval=60 --recovery.disable_last_saving", CHECKPOINT),
        ("--checkpoint.keep_latest_k=0", 2 * CHECKPOINT),
        ("--optimizer.name=SGD", 3 * 4 * MIB),
        ("--training.dtype=bfloat16", 3 * 6 * MIB),
    ],
)
def test_the_least_room_follows_the_job(disk, keys, least):
    assert disk(least - 1, *keys.split()).problems and not disk(least, *keys.split()).problems


def test_run_refuses_a_full_disk_before_any_role_starts(disk, capsys):
    disk(1000)
    assert cli.main(["run", "rl_ft_debug.toml", "--job.dump_folder=run"]) == 2
    assert "error: the disk must hold at least" in capsys.readouterr().err
    assert not Path("run/logs").exists()


def test_a_resume_counts_the_checkpoints_that_it_has(disk):
    for step in (2, 4):
        (folder := Path(f"run/checkpoint/step-{step}-abc")).mkdir(parents=True)
        (folder / "commit.json").touch()
        with open(folder / "__0_0.distcp", "wb") as shard:
            shard.truncate(CHECKPOINT)
    assert not disk(CHECKPOINT).problems
    assert "besides the 24.0 MiB" in disk(CHECKPOINT - 1).problems[0]
    assert not disk(0, "--training.steps=4").problems  # nothing is left to save


@pytest.mark.parametrize(("every", "count"), [(0, 5), (1, 12), (3, 7), (20, 5)])
def test_lasting_checkpoints_are_counted(every, count):
    keys = "--training.steps=100", "--checkpoint.interval=10"
    uses = disk_uses(job(*keys, f"--recovery.keep_every_nth_checkpoint={every}"), MODEL)
    assert next(uses).most == count * CHECKPOINT


@pytest.mark.parametrize(("keep", "count"), [(0, 10), (3, 4)])
def test_saves_by_time_add_two_checkpoints(keep, count):
    keys = "--training.steps=100", "--checkpoint.interval=10", f"--checkpoint.keep_latest_k={keep}"
    for minutes, more in ((0, 0), (10, NEWEST_KEPT)):
        uses = disk_uses(job(*keys, f"--recovery.checkpoint_interval_in_mins={minutes}"), MODEL)
        assert next(uses).most == (count + more) * CHECKPOINT


@pytest.mark.parametrize(("steps", "count"), [(20, 2), (100, 4)])
def test_the_checkpoint_of_a_slow_upload_is_counted(steps, count):
    keys = f"--training.steps={steps}", "--checkpoint.interval=10", "--checkpoint.mirror=mirror"
    keys += ("--recovery.checkpoint_interval_in_mins=0",)
    assert next(disk_uses(job(*keys), MODEL)).most == count * CHECKPOINT


def test_rare_checkpoints_keep_many_batches():
    keys = """--training.steps=9999 --checkpoint.interval=500 --checkpoint.keep_latest_k=3
        --rl.groups_per_step=128 --rollout.max_response_tokens=8176"""
    sizes = {use.name: use.most for use in disk_uses(job(*keys.split()), MODEL)}
    assert round(sizes["batches"] / 1e9) == 107


@pytest.mark.parametrize(("key", "copies"), [("num_fragments=2", 3), ("fragment_sync_delay=1", 4)])
def test_only_streaming_keeps_another_copy_of_the_parameters(key, copies):
    made = job("--fault_tolerance.semi_sync_method=local_sgd", f"--fault_tolerance.{key}")
    assert trainer_rank(made, MODEL, on_gpu=True).device["semi-sync"] == copies * 4 * MIB


def limited(soft, hard, code):
    limit = f"import resource; resource.setrlimit(resource.RLIMIT_NOFILE, ({soft}, {hard}))\n"
    return subprocess.check_output([sys.executable, "-c", limit + code], text=True)


def test_every_launched_process_gets_the_hard_limit_of_open_files():
    code = """import asyncio, pathlib
from torchtitan_rl_ft.base.host import process
child = process.spawn(["/bin/sh", "-c", "ulimit -n"], log=pathlib.Path("log"), env={})
asyncio.run(child.wait())"""
    limited(256, 2048, code)
    assert Path("log").read_text() == "2048\n"


def test_a_hard_limit_that_is_too_low_for_the_job_gets_a_warning():
    code = """from torchtitan_rl_ft.config.resolve import resolve
from torchtitan_rl_ft.job.preflight.host_check import open_files_warning
for groups in (64, 128, 512):
    keys = [f"--rl.groups_per_step={groups}", "--rollout.max_concurrent_groups=4096"]
    print(open_files_warning(resolve(keys)))"""
    few, split, many = limited(256, 1024, code).splitlines()
    assert split.startswith("128 concurrent")  # too many only with a connection for each sample
    assert few == "None" and many.startswith("512 concurrent") and "allows 1,024" in many
