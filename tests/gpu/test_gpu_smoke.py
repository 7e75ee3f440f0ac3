"""`torchtitan doctor --smoke` on one GPU."""

import pytest
from gpu_job import TIMEOUT_S, GpuJob
from job_run import COMMAND

from torchtitan_rl_ft.base.exit_codes import ExitCode
from torchtitan_rl_ft.base.run_folder import RunFolder
from torchtitan_rl_ft.cli.commands.smoke import KINDS

pytestmark = [pytest.mark.gpu, pytest.mark.timeout(TIMEOUT_S)]

RESIDENT = ("sliding", "lora")
"""Their trainer and engine both stay on the GPU. The others take turns at its memory."""


@pytest.mark.parametrize("kind", KINDS, indirect=True)
def test_every_check_passes_and_no_guard_acts(tmp_path, kind):
    with GpuJob(tmp_path) as job:
        options = [f"--smoke-model={kind}", f"--job.dump_folder={tmp_path}"]
        options += ["--rollout.offload=false"] if kind in RESIDENT else []
        job.spawn("doctor", *COMMAND, "doctor", "--smoke", *options)
        job.wait_for(lambda: any(tmp_path.glob("smoke-*")), "the smoke test's folder")
        job.folder = RunFolder(next(tmp_path.glob("smoke-*")) / "run")
        assert job.wait_exit("doctor") == ExitCode.DONE, job.out("doctor")
        job.assert_logprobs_agree()
        job.assert_unharmed()
