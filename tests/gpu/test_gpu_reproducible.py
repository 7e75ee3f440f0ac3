"""With `debug.deterministic`, a job on one GPU that loses every role and is preempted ends with
bitwise the weights of a calm one. The two jobs run side by side."""

import json

import pytest
import reproducible_pair as pair
from gpu_job import LIMIT_S, TIMEOUT_S, GpuJob
from job_run import FAKES, SUPERVISOR

from torchtitan_rl_ft.base.events.log import Kind
from torchtitan_rl_ft.base.exit_codes import ExitCode
from torchtitan_rl_ft.cli.commands.smoke.layout import BASE_FILE, SmokeLayout
from torchtitan_rl_ft.cli.commands.smoke.models import make_model

pytestmark = [pytest.mark.gpu, pytest.mark.timeout(TIMEOUT_S)]

LONG_ANSWERS = {
    "rollout.max_response_tokens": 96,
    "rollout.stream_interval_tokens": 4,
    "recovery.partial_interval_tokens": 16,
    "training.seq_len": 128,
}
"""So that the faults meet samples of which a part has been sent."""


def flags(keys):
    return [f"--{k}={v if isinstance(v, str) else json.dumps(v)}" for k, v in keys.items()]


def prepared(folder):
    folder.mkdir()
    job = GpuJob(folder)
    job.config = BASE_FILE
    job.import_from(FAKES)
    return job


def test_kills_of_every_role_and_a_preemption_change_no_bit_of_the_weights(tmp_path):
    model = make_model(tmp_path / "model", "dense")
    keys = SmokeLayout.for_gpus(1).keys() | pair.KEYS | LONG_ANSWERS
    keys["model.hf_assets_path"] = str(model)
    with prepared(tmp_path / "calm") as calm, prepared(tmp_path / "faulted") as faulted:
        calm.start(*flags(keys))
        faulted.start(*flags(keys | {"chaos.enable": True, "chaos.faults": pair.FAULTS}))
        pair.preempt_after_the_faults(faulted, LIMIT_S)
        faulted.start(*flags(keys))
        for job in (calm, faulted):
            assert job.wait_exit(SUPERVISOR) == ExitCode.DONE, job.story()
        print(f"{len(faulted.events(Kind.MOVE))} requests were interrupted")
        calm.assert_logprobs_agree()
        calm.assert_unharmed()
        assert not (faulted.crashes() or faulted.audit().problems), faulted.story()
        pair.assert_same_result(calm, faulted, model)
