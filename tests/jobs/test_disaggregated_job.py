"""A job on a real prefill and a real decode engine. Each is killed in the middle of an answer."""

from __future__ import annotations

from pathlib import Path

import pytest
from gated_job import STEPS, GatedJob
from job_run import CONFIG

from torchtitan_rl_ft.events.log import Kind

pytest.importorskip("nixl_cu13", reason="the KV transfer needs the extra ucx")
pytestmark = [pytest.mark.extended, pytest.mark.alone, pytest.mark.timeout(480)]

PREFILL, DECODE = "engine-0", "engine-1"
KEYS = """
    --fault_tolerance.replica_groups 1 --rl.samples_per_prompt 2 --rl.eval_prompts 0
    --rollout.engine_args=--disaggregation-transfer-backend=nixl
"""


def write_config(path: Path) -> str:
    text = (Path(__file__).parents[2] / "configs" / CONFIG).read_text().replace("engines = 2\n", "")
    tables = (f'[[rollout.groups]]\nname = "{r}"\nrole = "{r}"\n' for r in ("prefill", "decode"))
    path.write_text(text + "".join(tables))
    return str(path)


def test_both_engines_are_killed_and_the_log_probs_match_the_trainers(tmp_path: Path) -> None:
    with GatedJob(tmp_path / "job", KEYS) as job:
        job.config = write_config(tmp_path / "job.toml")
        job.allow_half_of(2)
        job.start(*job.keys)
        for step, victim in ((3, PREFILL), (6, DECODE)):
            job.run_into_answers_of(step, DECODE)
            earlier = len(job.events(Kind.MOVE))
            job.strike(victim)
            job.run_to_half_of(step)
            assert any(move.data["tokens"] for move in job.events(Kind.MOVE)[earlier:])
        job.finish()
        assert job.attempts(PREFILL) == job.attempts(DECODE) == 3
        assert job.left(within_s=10) == []
        rows = job.metrics()
    # A decode engine never reads the prompt, so this needs the KV cache of the current weights.
    assert len(rows) == STEPS and all(row["grad_norm"] > 0 for row in rows)
    assert max(row["logprob_diff/mean"] for row in rows) < 1e-5
