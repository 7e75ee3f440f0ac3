"""Writes the files that the rows work on."""

from __future__ import annotations

import json
import shutil
from pathlib import Path

from upgrade import harness

from benchmarks import mixture_start

from torchtitan_rl_ft.models.tiny import TinySpec, make_tiny_model

SMALL = {"rows": 10_000, "steps": 10, "programs": 10, "prompts": 20, "layers": 1, "batches": 20}
"""The counts of the small input. `batches` are those in the journal of an old run."""

JOB = """\
job = {{ dump_folder = "run", use_gpus = false }}
model.hf_assets_path = "model"
data.path = "rows.jsonl"
training = {{ steps = {steps}, local_batch_size = 16 }}
fault_tolerance.replica_groups = 1
checkpoint = {{ interval = {interval}, mirror = "mirror" }}
rollout = {{ engines = 1, max_prompt_tokens = 16, max_response_tokens = 2 }}
rl = {{ reward = "task.py:reward", groups_per_step = 4, samples_per_prompt = 4, eval_prompts = 16 }}
"""
TASK = """\
import os
import time


def reward(prompt, response):
    while os.path.exists(os.environ["HOLD_FILE"]):
        time.sleep(0.1)
    return sum(response.token_ids) % 2
"""
MORE_HISTORY = (
    """WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < ?)
    INSERT INTO batches SELECT NULL, 'dropped', 'too old', digest, payload, meta, samples, tokens, 0
    FROM n, batches WHERE id = 6""",
    """WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 100 * ?)
    INSERT INTO groups (id, prompt, state, reason, issued_wall_s, changed_wall_s)
    SELECT -i, prompt, state, reason, 0, 0
    FROM n, (SELECT * FROM groups WHERE state = 'dropped' LIMIT 1)""",
)
"""Adds batches to the old run, and 100 earlier prompt groups for each."""


def write(folder: Path, counts: dict[str, int]) -> None:
    make_tiny_model(folder / "model", 0, TinySpec(layers=counts["layers"]))
    rows = (json.dumps({"prompt": f"{n}>", "answer": str(n)}) for n in range(counts["rows"]))
    (folder / "rows.jsonl").write_text("\n".join(rows) + "\n")
    (folder / "task.py").write_text(TASK)
    (folder / "job.toml").write_text(JOB.format(interval=counts["steps"] // 2, **counts))
    mixture_start.write_jobs(folder, counts["rows"])


def write_old_run(folder: Path, batches: int) -> None:
    """Replaces `folder`."""
    shutil.rmtree(folder, ignore_errors=True)
    harness.unpack(folder)
    for statement in MORE_HISTORY:
        harness.edit_journal(folder, statement, batches)
