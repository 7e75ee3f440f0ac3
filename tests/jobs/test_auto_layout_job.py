"""The job of `torchtitan init`, with the tiny model, in the layouts for one, two and three GPUs.
One run passes through all of them, with kills in each and a SIGTERM between them."""

import signal
import sys

import pytest
from job_run import FAKES, SUPERVISOR, Job

from torchtitan_rl_ft.commands.init import write_job
from torchtitan_rl_ft.events.log import Kind
from torchtitan_rl_ft.exit_codes import ExitCode
from torchtitan_rl_ft.job.session import GPUS_FILE

pytestmark = [pytest.mark.extended, pytest.mark.ci]

LAYOUTS = {
    1: "1 replica group and 1 engine, colocated",
    2: "2 replica groups and 2 engines, colocated",
    3: "2 replica groups and 3 engines, colocated",
}


@pytest.mark.timeout(600)
def test_a_run_follows_its_gpus_through_kills_and_preemptions(tmp_path):
    file, data, reward = write_job(tmp_path / "my_job")
    data.write_text("".join(f'{{"prompt": "{n}", "answer": "{n}"}}\n' for n in range(100)))
    reward.write_text(
        "def compute_score(solution_str, ground_truth):\n"
        "    return sum(map(ord, solution_str)) % 2\n"
    )
    with Job(tmp_path / "run") as job:

        def start(gpus, steps=100_000):
            keys = [f"--job.dump_folder={job.folder.path}", f"--training.steps={steps}"]
            keys += ["--model.hf_assets_path=", "--rollout.max_response_tokens=4"]
            # 35 samples, which two replica groups cannot split evenly.
            keys += ["--rl.groups_per_step=5", "--rl.samples_per_prompt=7"]
            command = [sys.executable, str(FAKES / "planned_job.py"), str(gpus), "run", str(file)]
            job.spawn(SUPERVISOR, *command, *keys)

        for gpus, layout in LAYOUTS.items():
            if job.session:  # serving saw the CPU each time
                (job.session.path / GPUS_FILE).write_text('["GPU-other"]')
            kept = job.session_processes()
            start(gpus)
            job.wait_until_whole()
            assert layout in job.err() and not any(process.alive() for process in kept)
            for victim in ("trainer-0", f"engine-{gpus - 1}"):
                starts = job.attempts(victim)
                job.strike(victim)
                job.wait_event(Kind.SPAWN, starts + 1, subject=victim)
                job.wait_until_whole()
            assert job.events(Kind.COMMIT)[-1].data["participants"] == min(gpus, 2)
            job.processes[SUPERVISOR].send_signal(signal.SIGTERM)
            assert job.end() == ExitCode.REQUEUE, job.story()
            assert job.newest_checkpoint() == job.step()

        engine, steps = job.process_of("engine-0"), job.step() + 3
        start(3, steps)
        assert job.end() == ExitCode.DONE, job.story()
        assert "with the kept session's engines" in job.err()
        assert job.process_of("engine-0") == engine and job.step() == steps
        job.assert_whole()
        assert job.audit().problems == []
