"""The CPU time of an agent's turn, against another checkout.

    python -m benchmarks.episodes.turns --baseline CHECKOUT [--out FILE]

256 episodes of 16 turns run at once, with real workers and scripted replies. A turn adds 2,000
characters of Python and a reply that thinks, and the template has the traits of Qwen3's. The time
is that of rollout and of all workers, without engines and without the journal's disk.

tool: the text is a tool's result, so the thinking stays and an episode is one sequence.
user: the text is a user's message, so the template drops the thinking and each turn opens a
    sequence. This is the most expensive case.

Aim for both: no more time than the baseline. Use commit 18480655, the last one that appended each
turn to a sequence without rendering the request.
"""

from __future__ import annotations

import json
import os
import random
import subprocess
import sys
import tempfile
from pathlib import Path

from tokenizers import Tokenizer, decoders, models, normalizers, pre_tokenizers, trainers

from benchmarks import report
from benchmarks.episodes.turn_agent import TEXT, excerpt
from benchmarks.report import Aim

from torchtitan_rl_ft.models.tiny import TinySpec, make_tiny_model

HERE = Path(__file__).resolve().parent
TAGS = [f"<{end}{tag}>" for tag in ("tool_call", "tool_response", "think") for end in ("", "/")]


def write_model(folder: Path) -> None:
    """A tokenizer with Qwen3's tags, whose tokens are about as long as real ones."""
    make_tiny_model(folder, 0, TinySpec(max_positions=2**16))
    tokenizer = Tokenizer(models.BPE())
    tokenizer.normalizer = normalizers.NFC()
    tokenizer.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False)
    tokenizer.decoder = decoders.ByteLevel()
    trainer = trainers.BpeTrainer(
        special_tokens=["<|endoftext|>", "<|im_start|>", "<|im_end|>"],
        initial_alphabet=pre_tokenizers.ByteLevel.alphabet(),
        vocab_size=4000,
        show_progress=False,
    )
    tokenizer.train_from_iterator([TEXT], trainer)
    tokenizer.add_tokens(TAGS)
    tokenizer.save(str(folder / "tokenizer.json"))
    settings = {"eos_token": "<|im_end|>", "chat_template": (HERE / "thinking.jinja").read_text()}
    (folder / "tokenizer_config.json").write_text(json.dumps(settings))
    (folder / "generation_config.json").unlink(missing_ok=True)
    config = json.loads((folder / "config.json").read_text())
    config |= {f"{name}_token_id": 0 for name in ("bos", "eos", "pad")}
    (folder / "config.json").write_text(json.dumps(config | {"vocab_size": 4096}))


def write_job(folder: Path, role: str, episodes: int, turns: int) -> None:
    rng, replies = random.Random(0), []
    for _ in range(1000):
        text = excerpt(rng, 200)
        call = json.dumps({"name": "read", "arguments": {"pattern": text}})
        action = f"<tool_call>\n{call}\n</tool_call>" if role == "tool" else text
        replies.append(f"<think>\n{excerpt(rng, 600)}\n</think>\n\n{action}<|im_end|>")
    (folder / "replies.json").write_text(json.dumps(replies))
    keys = {
        "job.dump_folder": str(folder / "run"),
        "model.hf_assets_path": str(folder / "model"),
        "environment.agent": f"{HERE}/turn_agent.py:play",
        "environment.workers": episodes,
        "environment.max_turns": turns,
        "environment.options.turns": turns,
        "environment.options.role": role,
        "rollout.max_prompt_tokens": 4096,
        "rollout.max_response_tokens": 32768,
    }
    (folder / "job.toml").write_text("".join(f"{k} = {json.dumps(v)}\n" for k, v in keys.items()))


def cost(folder: Path, checkout: Path) -> dict[str, float]:
    command = [sys.executable, "-P", str(HERE / "turn_probe.py"), str(folder)]
    variables = os.environ | {"PYTHONPATH": str(checkout)}
    done = subprocess.run(command, cwd=folder, env=variables, stdout=subprocess.PIPE, check=True)
    return json.loads(done.stdout.splitlines()[-1])


def main() -> int:
    parser = report.options(__doc__, quick="one trial of 16 episodes")
    parser.add_argument("--baseline", type=Path, required=True, help="a checkout to compare with")
    parser.add_argument("--trials", type=int, default=3)
    parser.add_argument("--turns", type=int, default=16)
    args = parser.parse_args()
    if not (args.baseline / "torchtitan_rl_ft").is_dir():
        parser.error(f"--baseline {args.baseline} is no checkout: make one with git worktree add")
    episodes, trials = (16, 1) if args.quick else (256, args.trials)
    checkouts = {"ours": HERE.parents[1], "baseline": args.baseline.resolve()}
    figures, aims = {}, {}
    with tempfile.TemporaryDirectory() as name:
        write_model((folder := Path(name)) / "model")
        for role in ("tool", "user"):
            write_job(folder, role, episodes, args.turns)
            found = figures[role] = {side: [] for side in checkouts}
            for side in [*checkouts] * trials:
                found[side].append(cost(folder, checkouts[side]))
                print(role, side, *(f"{k} {v:.2f}" for k, v in found[side][-1].items()), flush=True)
            ours, baseline = ([each["total_ms"] for each in found[side]] for side in checkouts)
            aims[f"{role}_time_ratio"] = Aim.ratio(ours, baseline, 1.0)
    figures |= {"episodes": episodes, "turns": args.turns}
    return report.finish("episode_turns", figures, aims, verify=args.verify, out=args.out)


if __name__ == "__main__":
    sys.exit(main())
