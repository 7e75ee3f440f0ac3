"""A real job with the reward `code`. Each token of its tiny model is a whole program."""

import json

import pytest
from code_sandbox import needs_sandbox
from data_files import jsonl, write
from job_run import Job

from torchtitan_rl_ft.models.tiny import make_tiny_model

pytestmark = [
    pytest.mark.extended,
    pytest.mark.timeout(480),
    needs_sandbox,
]

JOB = """
job.layout = "manual"
model.hf_assets_path = "model"
training.steps = 4
optimizer.lr = 0.01
fault_tolerance.replica_groups = 1
data.path = "code.jsonl"
rollout = {engines = 1, max_prompt_tokens = 32, max_response_tokens = 1}

[rl]
mode = "sync"
groups_per_step = 4
samples_per_prompt = 8
eval_prompts = 0
reward = "code"
code_time_s = 1
"""

RIGHT = "f = lambda x: 2 * x\nif __name__ == '__main__': print(f(int(input())))"
PROGRAMS = {
    **{digit: f"{RIGHT}  # {digit}" for digit in "3456"},
    "7": "while True: pass",
    "8": "exit()",
    "9": "f = abs",
}
TESTS = [
    {"test_list": ["assert f(1) == 2", "assert f(2) == 4"]},
    {"test": "def check(g):\n    assert g(1) == 2", "entry_point": "f"},
    {"input_output": json.dumps({"inputs": ["1", ["2"]], "outputs": ["2", ["4"]]})},
    {"test": "from solution import f\ndef test_f():\n    assert f(3) == 6"},
    {"input_output": json.dumps({"inputs": [[1]], "outputs": [[2]], "fn_name": "f"})},
]


def test_a_model_learns_to_write_the_right_program_through_a_kill(tmp_path):
    path = make_tiny_model(tmp_path / "model", 0) / "tokenizer.json"
    tokenizer = json.loads(path.read_text())
    vocabulary = tokenizer["model"]["vocab"]
    for digit, program in PROGRAMS.items():
        vocabulary[f"```python\n{program}\n```"] = vocabulary.pop(digit)
    path.write_text(json.dumps(tokenizer))
    rows = ({"prompt": "1" * n + ">"} | tests for n, tests in enumerate(TESTS, 1))
    write(tmp_path / "code.jsonl", jsonl(*rows))
    with Job(tmp_path / "run") as job:
        job.config = str(write(tmp_path / "job.toml", JOB))
        job.start().wait_step(1)
        job.strike("rollout")
        assert job.end() == 0 and job.attempts("rollout") == 2, job.story()
    metrics = job.metrics()
    assert all(line["rewards/code/failed"] == line["reward/missing"] == 0 for line in metrics)
    assert 0 < metrics[0]["reward/mean"] < metrics[-1]["reward/mean"] - 0.2
