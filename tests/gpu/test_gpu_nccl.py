"""Two replica groups share the card over NCCL, and each loses the other inside the all-reduce."""

import json
import signal

import pytest
from gpu_job import TIMEOUT_S, GpuJob
from job_run import SUPERVISOR

from torchtitan_rl_ft.base.events import types as ev
from torchtitan_rl_ft.base.exit_codes import ExitCode
from torchtitan_rl_ft.cli.commands.smoke.layout import BASE_FILE, SmokeLayout
from torchtitan_rl_ft.cli.commands.smoke.models import make_model

pytestmark = [pytest.mark.gpu, pytest.mark.timeout(TIMEOUT_S)]

PARTS, STEPS = 3, 5


def test_a_group_survives_a_peer_that_is_killed_or_frozen_in_the_all_reduce(tmp_path):
    keys = SmokeLayout.for_gpus(PARTS).keys() | {"rl.kl_coef": 0.0, "checkpoint.interval": 1000}
    flags = [f"--{k}={v if isinstance(v, str) else json.dumps(v)}" for k, v in keys.items()]
    with GpuJob(tmp_path, parts=PARTS) as job:
        job.config = BASE_FILE
        job.start(*flags, f"--model.hf_assets_path={make_model(tmp_path / 'model', 'dense')}")
        wait_for_both_groups(job, 0.0)
        job.assert_unharmed()
        lose(job, "trainer-1", signal.SIGKILL, survivor="trainer-0")
        lose(job, "trainer-0", signal.SIGSTOP, survivor="trainer-1")
        job.assert_whole()
        job.processes[SUPERVISOR].terminate()
        assert job.wait_exit(SUPERVISOR) == ExitCode.REQUEUE, job.story()
        job.assert_logprobs_agree()
        job.assert_unharmed()
    assert [row["step"] for row in job.metrics()] == list(range(1, job.step() + 1))


def wait_for_both_groups(job, after_s):
    """Returns the first of their steps."""

    def steps():
        return [commit for commit in job.typed(ev.Commit, after_s) if commit.participants == 2]

    job.wait_for(lambda: len(steps()) >= STEPS, f"{STEPS} steps of both groups")
    return steps()[0]


def lose(job, victim, signum, survivor):
    starts = job.attempts(victim), job.attempts(survivor)
    lost_s = job.signal_in_all_reduce(victim, signum)
    whole = wait_for_both_groups(job, lost_s)
    alone = job.typed(ev.Commit, lost_s)[0]
    refusals = [refusal for refusal in job.typed(ev.Refuse, lost_s) if refusal.name == survivor]
    print(
        f"{signum.name} to {victim}: {survivor} committed after {alone.mono_s - lost_s:.1f} s, and "
        f"both after {whole.mono_s - lost_s:.1f} s"
    )
    assert refusals and refusals[0].mono_s < alone.mono_s and alone.participants == 1, job.story()
    assert victim in [heal.subject for heal in job.typed(ev.Heal, lost_s)]
    assert (job.attempts(victim), job.attempts(survivor)) == (starts[0] + 1, starts[1])
    assert survivor not in [restart.subject for restart in job.typed(ev.Restart, lost_s)]
