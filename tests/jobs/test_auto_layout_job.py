"""The job of `torchtitan init`, with the tiny model, in the layouts for one, two and three GPUs.
One run passes through all of them, with kills in each and a shutdown or SIGTERM between them. Its
trainers and engines are colocated, and must take turns throughout."""

import signal
import sys

import pytest
from colocated_turns import assert_turns
from job_run import FAKES, SUPERVISOR, Job

from torchtitan_rl_ft.commands.init import write_job
from torchtitan_rl_ft.config.resolve import Resolved
from torchtitan_rl_ft.events.log import Kind
from torchtitan_rl_ft.exit_codes import ExitCode
from torchtitan_rl_ft.host import process
from torchtitan_rl_ft.job.session import GPUS_FILE
from torchtitan_rl_ft.reports.report import summary_of

pytestmark = [pytest.mark.extended, pytest.mark.ci]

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
    file, data, reward = write_job(tmp_path / "my_job")
    data.write_text("".join(f'{{"prompt": "{n}", "answer": "{n}"}}\n' for n in range(100)))
    reward.write_text(REWARD)
    with Job(tmp_path / "run") as job:

        def start(gpus, steps=100_000):
            keys = [f"--job.dump_folder={job.folder.path}", f"--training.steps={steps}"]
            keys += ["--model.hf_assets_path=", "--rollout.max_response_tokens=4"]
            keys += ["--training.mixed_precision_param=float32"]  # to compare log-probs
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
