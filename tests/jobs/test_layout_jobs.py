"""Real jobs get a layout and their GPUs, on a machine that only reports GPUs."""

import contextlib
import os
import signal
import subprocess
import sys
import time
from pathlib import Path

import psutil
import pytest
from colocated_turns import assert_turns
from fake_gpus import with_gpus
from job_run import FAKES, SUPERVISOR, Job

from torchtitan_rl_ft.base.events.log import Kind
from torchtitan_rl_ft.base.exit_codes import ExitCode
from torchtitan_rl_ft.base.host import process
from torchtitan_rl_ft.cli.commands.init import write_job
from torchtitan_rl_ft.config.derived.sglang_arguments import option
from torchtitan_rl_ft.config.planning.placement import engine_ranks
from torchtitan_rl_ft.config.resolve import Resolved
from torchtitan_rl_ft.job.session import GPUS_FILE
from torchtitan_rl_ft.reports.report import summary_of

pytestmark = [pytest.mark.extended]


# A run through three layouts --------------------------------------------------------------

LAYOUTS = {
    1: "1 replica group and 1 engine, colocated",
    2: "2 replica groups and 2 engines, colocated",
    3: "2 replica groups and 3 engines, colocated",
}
REWARD = """
import os, time

def compute_score(solution_str, ground_truth):
    while os.path.exists("held"):
        time.sleep(0.05)
    return sum(map(ord, solution_str)) % 2
"""


@pytest.mark.timeout(600)
def test_a_run_follows_its_gpus_through_kills_and_preemptions(tmp_path):
    """The job of `torchtitan init`, with the tiny model, in the layouts for one, two and three
    GPUs, with kills in each and a shutdown or SIGTERM between them. Its trainers and engines are
    colocated, and must take turns throughout."""
    file, data, reward = write_job(tmp_path / "my_job")
    data.write_text("".join(f'{{"prompt": "{n}", "answer": "{n}"}}\n' for n in range(100)))
    reward.write_text(REWARD)
    with Job(tmp_path / "run") as job:

        def start(gpus, steps=100_000):
            keys = [f"--job.dump_folder={job.folder.path}", f"--training.steps={steps}"]
            keys += ["--model.hf_assets_path=", "--rollout.max_response_tokens=4"]
            keys += ["--training.mixed_precision_param=float32"]  # to compare log-probs
            keys += ["--rollout.offload=true"]  # both sides would fit
            # 35 samples, which two replica groups cannot split evenly.
            keys += ["--rl.groups_per_step=5", "--rl.samples_per_prompt=7"]
            keys += ["--rl.kl_coef=0.1", *["--fault_tolerance.min_replica_size=2"] * (gpus == 2)]
            command = [sys.executable, str(FAKES / "planned_job.py"), str(gpus), "run", str(file)]
            job.spawn(SUPERVISOR, *command, *keys)

        for gpus, layout in LAYOUTS.items():
            if job.session:  # serving saw the CPU each time
                (job.session.path / GPUS_FILE).write_text('["GPU-other"]')
            kept, events, done = job.session_processes(), len(job.events()), len(job.metrics())
            start(gpus)
            job.wait_until_whole()
            assert layout in job.err() and not any(each.alive() for each in kept)
            if gpus == 2:
                kill_in_the_engines_turn(job)
            for victim in ["serving"] if gpus == 2 else ["trainer-0", f"engine-{gpus - 1}"]:
                starts = job.attempts(victim)
                job.strike(victim)
                job.wait_event(Kind.SPAWN, starts + 1, subject=victim)
                job.wait_step(job.step() + 1)  # this batch may be from before the kill
                job.wait_until_whole()
            assert job.events(Kind.COMMIT)[-1].data["participants"] == min(gpus, 2)
            if gpus == 1:
                job.shut_down()
            else:
                job.processes[SUPERVISOR].send_signal(signal.SIGTERM)
            assert job.end() == ExitCode.REQUEUE, job.story()
            assert job.newest_checkpoint() == job.step()
            trained = sum(row["participants"] for row in job.metrics()[done:])
            assert assert_turns(job, since=events) > trained
            if gpus == 2:
                assert_report_of_two_shared_devices(job)

        engine, steps = job.process_of("engine-0"), job.step() + 3
        start(3, steps)
        assert job.end() == ExitCode.DONE, job.story()
        assert "with the kept session's engines" in job.err()
        assert job.process_of("engine-0") == engine and job.step() == steps
        job.assert_whole()
        assert job.audit().problems == []
        trained = [row["step"] for row in job.metrics()]  # the lone group may have repeated one
        assert sorted(set(trained)) == list(range(1, steps + 1)) and len(trained) <= steps + 1
        # A released engine has lost its weights, so this shows that it got the right ones back.
        assert max(row["logprob_diff/mean"] for row in job.metrics()) < 1e-4
        assert_turns(job, since=events)
        assert job.left(10) == []


def kill_in_the_engines_turn(job):
    def engines_have_memory():
        last = job.events(Kind.MEMORY)[-1]
        return (last.name, last.phase) == ("serving", "take")

    heals = len(job.events(Kind.HEAL))
    job.hold_rewards()
    job.wait_for(engines_have_memory, "the engines' turn")
    for name in ("trainer-1", "engine-0"):
        process.kill(job.process_of(name))
    job.release_rewards()
    job.wait_event(Kind.HEAL, heals + 1)


def assert_report_of_two_shared_devices(job):
    report = summary_of(Resolved.read(job.folder.path))
    assert report.ettr and report.ettr.slot_s == pytest.approx(2 * report.ettr.wall_s)
    assert min(report.phase_s[name] for name in ("take_device", "release_device", "quorum")) > 0
    assert 0 < report.in_wait_batch_s["engine_proof"] < report.phase_s["wait_batch"]


# The GPUs of the processes that the real launch code starts -------------------------------

JOB = [sys.executable, str(Path(__file__).parents[1] / "fakes" / "placed_job.py")]
RUN = ["run", "rl_ft.toml", "--job.dump_folder", "run", "--rollout.weight_transport", "disk"]
RUN += ["--rollout.engine_args", '["--tp-size=2"]']
RUN += ["--job.use_gpus"]
RUN += ["--rollout.engine_python", sys.executable]  # the fakes need no CUDA toolkit
TWO_RANKS = ["--fault_tolerance.ranks_per_group", "2"]
MASK = "11,10,9,8,7,6,5,4,3,2"


class Machine:
    def __init__(self, folder):
        self.folder, self.jobs = folder, []
        self.env = os.environ | with_gpus(folder, 12) | {"CUDA_VISIBLE_DEVICES": MASK}
        self.env["PLACED_IN"] = str(folder)

    def start(self, *argv, **env):
        self.jobs.append(subprocess.Popen([*JOB, *argv], cwd=self.folder, env=self.env | env))
        return self.jobs[-1]

    def command(self, *argv, **env):
        return subprocess.run(
            [*JOB, *argv], cwd=self.folder, env=self.env | env, capture_output=True, text=True
        )

    def gpus(self):
        """The GPUs that each engine and rank would open, as SGLang and TorchTitan choose them."""
        found = {}
        for each in psutil.process_iter():
            with contextlib.suppress(psutil.Error):
                argv, env = each.cmdline(), each.environ()
                if env.get("PLACED_IN") != str(self.folder):
                    continue
                visible = [int(i) for i in env["CUDA_VISIBLE_DEVICES"].split(",")]
                if first := option(argv, ["--base-gpu-id"]):
                    assert "PYTORCH_ALLOC_CONF" not in env
                    found[f"engine@{first}"] = visible[int(first) :][: engine_ranks(argv)]
                elif "LOCAL_RANK" in env:
                    assert env["PYTORCH_ALLOC_CONF"] == "expandable_segments:True"
                    name = f"trainer-{env['TORCHTITAN_RL_FT_REPLICA_ID']}.{env['RANK']}"
                    found[name] = [visible[int(env["LOCAL_RANK"])]]
        return found

    def until(self, wanted):
        """Judge the reading that ends the wait. A later one can miss a new rank, because a process
        shows no environment while it executes its next program."""
        end = time.monotonic() + 30
        while (found := self.gpus()) != wanted and time.monotonic() < end:
            time.sleep(0.1)
        assert found == wanted


@pytest.fixture
def machine(tmp_path):
    made = Machine(tmp_path)
    yield made
    for job in made.jobs:
        job.send_signal(signal.SIGINT)
        job.wait(30)
    made.command("stop", "run")


def group(n, *gpus):
    return {f"trainer-{n}.{rank}": [gpu] for rank, gpu in enumerate(gpus)}


@pytest.mark.timeout(120)
def test_every_process_has_its_own_gpus_through_scaling_and_a_new_job(machine):
    engines = {"engine@0": [11, 10], "engine@2": [9, 8]}
    placed = engines | group(0, 3, 2) | group(1, 5, 4)
    first = machine.start(*RUN, *TWO_RANKS, "--keep-serving")
    machine.until(placed)

    assert "room for 1 more" in machine.command("scale", "run", "--replica-groups", "4").stderr
    assert machine.command("scale", "run", "--engines", "3").returncode == 0
    machine.until(placed | {"engine@4": [7, 6]})
    assert "both need GPU" in machine.command("scale", "run", "--replica-groups", "3").stderr
    assert "both need GPU" in machine.command("scale", "run", "--engines", "4").stderr
    machine.command("scale", "run", "--engines", "2")
    machine.until(placed)
    assert machine.command("scale", "run", "--replica-groups", "3").returncode == 0
    machine.until(placed | group(2, 7, 6))

    first.send_signal(signal.SIGINT)
    first.wait(30)
    machine.until(engines)
    moved = machine.command(*RUN, CUDA_VISIBLE_DEVICES="0,1,2,3,4,5,6,7")
    assert moved.returncode == 2 and "list the same GPUs first" in moved.stderr
    machine.start(*RUN, CUDA_VISIBLE_DEVICES="11,10,9,8,7,6")
    machine.until(engines | group(0, 6) | group(1, 7))


def test_a_job_with_too_few_gpus_does_not_start(machine):
    done = machine.command(*RUN, CUDA_VISIBLE_DEVICES="GPU-3abc,GPU-4abc")
    assert done.returncode == 2 and "needs 6 GPUs (4 for engines, 2 x 1 " in done.stderr
    assert not (machine.folder / "run").exists()


def test_groups_that_are_started_by_hand(machine):
    by_hand = [*RUN, "--role", "trainer", "--fault_tolerance.replica_id"]
    machine.env["TORCHFT_LIGHTHOUSE"] = "unused"  # the ranks only wait
    machine.start(*by_hand, "1")  # among the GPUs of the whole job
    machine.until(group(1, 3))
    machine.start(*by_hand, "0", CUDA_VISIBLE_DEVICES="0")  # on its own GPU
    machine.until(group(1, 3) | group(0, 0))
    unclear = machine.command(*by_hand, "0", CUDA_VISIBLE_DEVICES="0,1")
    assert unclear.returncode == 2 and "to its own 1, or to the 6" in unclear.stderr


def test_the_default_job_runs_on_the_cpu_of_a_host_with_one_gpu(machine):
    def masks():
        found = {}
        for each in psutil.process_iter():
            with contextlib.suppress(psutil.Error):
                env = each.environ()
                if env.get("PLACED_IN") == str(machine.folder) and "LOCAL_RANK" in env:
                    found[env["TORCHTITAN_RL_FT_REPLICA_ID"]] = env["CUDA_VISIBLE_DEVICES"]
        return found

    job = machine.start(
        *(word for word in RUN if word != "--job.use_gpus"), CUDA_VISIBLE_DEVICES="0"
    )
    while len(found := masks()) < 2 and job.poll() is None:
        time.sleep(0.1)
    assert found == {"0": "", "1": ""}


@pytest.mark.timeout(120)
def test_an_automatic_layout_follows_the_gpus_of_each_start(machine):
    (machine.folder / "auto.toml").write_text('job.layout = "auto"\njob.dump_folder = "run"\n')
    run = ["run", "auto.toml", "--rollout.weight_transport=disk", "--keep-serving"]
    run += ["--rollout.engine_python", sys.executable]
    first = machine.start(*run, CUDA_VISIBLE_DEVICES="5")
    machine.until({"engine@0": [5]} | group(0, 5))
    first.send_signal(signal.SIGINT)
    first.wait(30)
    machine.until({"engine@0": [5]})
    said = machine.command(
        "check", "--quick", *run[1:3], *run[4:], CUDA_VISIBLE_DEVICES="7,6"
    ).stderr
    assert "replaces the kept engines" in said and "would refuse" not in said
    machine.until({"engine@0": [5]})
    machine.start(*run, CUDA_VISIBLE_DEVICES="7,6")
    machine.until({"engine@0": [7], "engine@1": [6]} | group(0, 7) | group(1, 6))
