"""Trains smollm2_135m.toml while a trainer group and an engine are killed, audits the ledger, and
scores the initial and the exported model on the held-out prompts with transformers alone.

    python examples/demo.py --run-folder outputs/demo [--rl.seed 1 ...]
"""

import argparse
import contextlib
import json
import re
import subprocess
import sys
import time
from pathlib import Path
from typing import Any

import psutil
from peak_memory import PeakMemory

TORCHTITAN = [sys.executable, "-m", "torchtitan_rl_ft"]
FAULTS = ["kill trainer-1 at step 2", "kill engine-1 at step 6"]
MIN_GAIN = 0.5
BATCH = 25


def train(folder: Path, overrides: list[str]) -> int:
    """Run the job; returns its peak memory in bytes."""
    command = [*TORCHTITAN, "run", "smollm2_135m.toml", "--job.dump_folder", str(folder)]
    # The faults need a new run, with two replica groups and two engines.
    command += ["--job.layout", "manual"]
    command += ["--recovery.no-auto-continue-train", "--recovery.no-exit-signal-handler"]
    command += ["--chaos.enable", "--chaos.faults", json.dumps(FAULTS), *overrides]
    with PeakMemory() as peak, subprocess.Popen(command) as job:
        while job.poll() is None:
            with contextlib.suppress(KeyboardInterrupt):  # the job gets it too, and cleans up
                job.wait()
    if job.returncode:
        sys.exit(job.returncode)
    return peak.bytes


def accuracy(model_path: str, rows: list[dict[str, Any]], max_new_tokens: int) -> float:
    """Share of greedy responses that are the answer alone, apart from case and punctuation."""
    import torch  # after the job, which needs the memory
    from transformers import AutoModelForCausalLM, AutoTokenizer

    torch.set_num_threads(len(psutil.Process().cpu_affinity()))
    tokenizer = AutoTokenizer.from_pretrained(model_path, padding_side="left")
    model = AutoModelForCausalLM.from_pretrained(model_path, dtype=torch.float32)
    responses = []
    for start in range(0, len(rows), BATCH):
        chats = [row["prompt"] for row in rows[start : start + BATCH]]
        inputs = tokenizer.apply_chat_template(
            chats, add_generation_prompt=True, padding=True, return_tensors="pt", return_dict=True
        )
        tokens = model.generate(**inputs, max_new_tokens=max_new_tokens, do_sample=False)
        new_tokens = tokens[:, inputs["input_ids"].shape[1] :]
        responses += tokenizer.batch_decode(new_tokens, skip_special_tokens=True)
    right = [
        re.findall(r"\w+", response.lower()) == [row["answer"].lower()]
        for response, row in zip(responses, rows, strict=True)
    ]
    return sum(right) / len(right)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, allow_abbrev=False)
    parser.add_argument("--run-folder", type=Path, required=True)
    args, overrides = parser.parse_known_args()
    folder, started = args.run_folder, time.monotonic()

    peak = train(folder, overrides)
    clean = subprocess.run([*TORCHTITAN, "report", "--ledger", str(folder)]).returncode == 0

    print("\nscoring the initial and the exported model with transformers", flush=True)
    config = json.loads((folder / "config.resolved.json").read_bytes())["values"]
    held_out = {a["question"] for a in json.loads((folder / "eval.json").read_bytes())["answers"]}
    data = map(json.loads, Path(config["data"]["path"]).read_text().splitlines())
    rows = [row for row in data if row["prompt"][-1]["content"] in held_out]
    limit = config["rollout"]["max_response_tokens"]
    before = accuracy(config["model"]["hf_assets_path"], rows, limit)
    after = accuracy(str(folder / "export"), rows, limit)

    print(f"accuracy   {before:.0%} -> {after:.0%} on {len(rows)} held-out prompts")
    print(f"ledger     {'clean' if clean else 'NOT clean'}")
    print(
        f"took       {(time.monotonic() - started) / 60:.1f} min, peak memory {peak / 1e9:.1f} GB"
    )
    print(f"model      {folder / 'export'}")
    return 0 if clean and after - before >= MIN_GAIN else 1


if __name__ == "__main__":
    sys.exit(main())
