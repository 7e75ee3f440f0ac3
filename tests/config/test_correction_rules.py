"""A job is refused if its loss could not correct for the way that it samples."""

import shlex

import pytest
from start_rules import check
from upgrade.harness import unpack

from torchtitan_rl_ft.config.derived.token_records import needed_kinds
from torchtitan_rl_ft.config.resolve import resolve

CENTERED, ENGINE = "--rl.score_centering=true", "--rl.clip_against=engine"
EXTERNAL = "--rollout.external_urls=http://127.0.0.1:1"
NGRAM = """'--rollout.engine_args=["--speculative-algorithm=NGRAM"]'"""
ON_POLICY = """'--rollout.engine_args=["--rl-on-policy-target=fsdp"]'"""
MIN_P = r"""'--rollout.engine_args=["--preferred-sampling-params={\"min_p\": 0.1}"]'"""


def job_of(keys):
    return resolve(shlex.split(keys))


@pytest.mark.parametrize(
    ("keys", "names"),
    [
        ("", []),
        ("--rl.eval_top_p=0.5 --rl.max_sample_ratio=1.1", []),
        ("--rollout.top_k=1", []),
        ("--rollout.temperature=0 --rollout.top_p=0.5", []),
        ("--rollout.top_k=2", ["truncated_set"]),
        (f"--rollout.top_p=0.99 {CENTERED}", ["truncated_set"]),
        (CENTERED, ["likeliest_tokens"]),
    ],
)
def test_the_records_that_a_job_needs(keys, names):
    assert [kind.name for kind in needed_kinds(job_of(keys))] == names


@pytest.mark.parametrize(
    ("keys", "error"),
    [
        (f"{CENTERED} {ENGINE}", "does not suit the clip of grpo"),
        (f"{CENTERED} {ENGINE} --rl.loss=gspo", "does not suit the clip of gspo"),
        (f"{CENTERED} --rl.loss_function=math:exp", "needs a built-in loss"),
        (f"{CENTERED} --rl.updates_per_batch=2", "needs one update"),
        (f"{CENTERED} --rl.trust_region=0.2", "would bring back the drift"),
        (f"{CENTERED} --rollout.top_k=1", "greedy decoding has no distribution"),
        (f"{CENTERED} {EXTERNAL}", "an external server reports only"),
        (f"--rollout.top_p=0.9 {EXTERNAL}", "rollout.top_k of 2 to 32"),
        (f"--rollout.top_k=33 {EXTERNAL}", "rollout.top_k of 2 to 32"),
        (f"--rollout.top_p=0.9 {NGRAM}", "does not report with --speculative-algorithm"),
        (f"{CENTERED} {ON_POLICY}", "does not report with --rl-on-policy-target"),
        (MIN_P, "engine_args set min_p"),
        ("--rl.max_sample_ratio=0.9", "must be above 1, or be 0"),
    ],
)
def test_refusals(keys, error):
    assert error in "".join(check(job_of(keys)).problems)


@pytest.mark.parametrize(
    "keys",
    [
        *(f"{CENTERED} --rl.loss={loss}" for loss in ("grpo", "gspo", "tis", "cispo")),
        *(f"{CENTERED} {ENGINE} --rl.loss={loss}" for loss in ("tis", "cispo")),
        f"{CENTERED} --rollout.top_p=0.9 --rollout.top_k=32 {EXTERNAL}",
        "--rollout.top_k=50000 --rl.updates_per_batch=2 --rl.max_sample_ratio=1.01",
    ],
)
def test_accepted_jobs(keys):
    assert check(job_of(keys)).problems == []


def test_a_stored_run_with_large_external_sets_resumes_without_records(tmp_path):
    keys = f"--job.dump_folder={unpack(tmp_path)} --rollout.top_p=0.9"
    job_of(keys).write()
    resumed = job_of(f"{keys} {EXTERNAL}")
    assert "rollout.top_k of 2 to 32" in "".join(check(resumed).problems)
    resumed.write()
    report = check(resumed)
    assert report.problems == [] and "rollout.top_k of 2 to 32" in "".join(report.warnings)
    assert needed_kinds(resumed) == []
    assert check(job_of(f"{keys} {EXTERNAL} {CENTERED}")).problems
