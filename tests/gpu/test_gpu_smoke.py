"""`torchtitan doctor --smoke` on one GPU."""

import pytest
from gpu_job import TIMEOUT_S, GpuJob
from job_run import COMMAND

from torchtitan_rl_ft.base.events import types as ev
from torchtitan_rl_ft.base.exit_codes import ExitCode
from torchtitan_rl_ft.base.run_folder import RunFolder
from torchtitan_rl_ft.cli.commands.smoke import KINDS

pytestmark = [pytest.mark.gpu, pytest.mark.timeout(TIMEOUT_S)]

ROLES = ("trainer", "engine")

RESIDENT = ("sliding", "lora")
"""Their trainer and engine both stay on the GPU. The others take turns at its memory."""

WARM = ("dense", "lora")
"""Their kills are met by warm replacements. Those of all kinds would need too much of the host."""


@pytest.mark.parametrize("kind", KINDS, indirect=True)
def test_every_check_passes_and_no_guard_acts(tmp_path, kind):
    with GpuJob(tmp_path) as job:
        options = [f"--smoke-model={kind}", f"--job.dump_folder={tmp_path}"]
        options += ["--rollout.offload=false"] if kind in RESIDENT else []
        options += [f"--recovery.warm_{role}s={kind in WARM}".lower() for role in ROLES]
        job.spawn("doctor", *COMMAND, "doctor", "--smoke", *options)
        job.wait_for(lambda: any(tmp_path.glob("smoke-*")), "the smoke test's folder")
        job.folder = RunFolder(next(tmp_path.glob("smoke-*")) / "run")
        assert job.wait_exit("doctor") == ExitCode.DONE, job.out("doctor")
        job.assert_logprobs_agree()
        job.assert_unharmed()
    if kind in WARM:
        trainer, engine = (report_recovery(job, f"{role}-0") for role in ROLES)
        assert trainer.phase == "promoted"
        (warm, *_) = (note for note in job.typed(ev.Note) if note.phase == "warm")
        assert warm.mono_s < engine.mono_s and "engine-0.next" in engine.log


def report_recovery(job, name):
    """Print how long the kill has held up training, and return the replacement's start."""
    (kill,) = (e for e in job.typed(ev.Chaos) if e.subject == name)
    start = next(e for e in job.typed(ev.Spawn, kill.mono_s) if e.subject == name)
    commits = job.typed(ev.Commit, start.mono_s)[:2]  # one may have needed only the other role
    print(f"{name}: two steps {commits[-1].mono_s - kill.mono_s:.1f} s after the kill")
    return start
