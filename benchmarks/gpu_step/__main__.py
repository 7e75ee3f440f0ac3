"""A sync step on one GPU, against a plain loop of SGLang and transformers.

    python -m benchmarks.gpu_step [--loads 0.6B ...] [--sides ours plain liger] [--out FILE]

A step samples 8 responses to each of 32 prompts, trains on them once, and reloads the engine. The
prompts are generated, and the reward is a hash of the response, so every sample has a gradient.

0.6B, 1.7B, 4B-lora: Qwen3 with random weights, which hardly ever end a response before its limit of
    512, 2,048 and 512 tokens. 4B-lora trains an adapter of rank 16.
smollm2: the pretrained SmolLM2-135M-Instruct, whose responses vary in length up to 512 tokens.
tiny: a few short responses of a tiny model. It only tests this benchmark, also without a GPU.

ours: `torchtitan run` with default keys, but without evaluation. It is stopped before its first
    checkpoint. Its events give the phases of the steps.
plain: one process drives SGLang's Engine and trains with transformers. SGLang has its defaults,
    but takes 60 % of the GPU's memory, and sleeps during training. The weights reach it by CUDA
    IPC. The trainer has TRL's defaults, which plain_trainer.py lists, and TRL's fused output layer.
    It has no logging, checks or snapshots. Its warm-up runs each shape once.
liger: the same trainer with Liger's kernels, in bfloat16, without recomputation or an attention
    mask, and with larger micro-batches. It runs in the plain loop's process, on four micro-batches
    of its last batch, whose time is scaled to the whole batch.

Aims: our step takes half the plain loop's time. Our trainer is faster than Liger's, and reaches
40 % MFU at 1.7B. We generate at 95 % of plain SGLang's rate. All else takes 5 % of our step: the
hand-over, publishing, checks and snapshots, and also the optimizer, rewards and the journal.

The sides run one after the other on the first visible GPU. Each is added to --out when it ends, and
the others in that file stay. Missing libraries are installed into a cache folder.
"""

from __future__ import annotations

import argparse
import contextlib
import sys
from collections.abc import Iterator, Sequence
from pathlib import Path

from benchmarks import report
from benchmarks.gpu_step import figures, loads, our_side, plain_side
from benchmarks.gpu_step.figures import LIGER, OURS, PLAIN, SIDES, Part

from torchtitan_rl_ft.base.host import gpus


def main() -> int:
    parser = _parser()
    args = parser.parse_args()
    gpu = gpus.visible_gpus()[:1]
    names = args.loads or (["tiny"] if args.quick else loads.MEASURED)
    sides = args.sides if args.sides is not None else SIDES if gpu else (OURS, PLAIN)
    if not gpu and (set(names) != {"tiny"} or LIGER in sides):
        parser.error("no GPU is visible: only --quick runs without one, and not the side liger")
    if LIGER in sides and PLAIN not in sides:
        parser.error("the side liger trains on the plain loop's batch: add plain to --sides")
    parts = loads.stored_parts(parser, args, names)
    try:
        libraries = plain_side.libraries() if PLAIN in sides else None
    except ValueError as e:
        parser.error(str(e))

    def measure(task: loads.Task) -> Iterator[tuple[str, Part]]:
        return _measure(task, sides, args, libraries)

    return loads.measure_all("gpu_step", args, names, gpu, parts, figures=figures, measure=measure)


def _parser() -> argparse.ArgumentParser:
    parser = report.options(__doc__, quick="run the load tiny")
    add = parser.add_argument
    add("--loads", nargs="+", choices=loads.LOADS, help="default: all but tiny")
    add("--sides", nargs="*", choices=SIDES, help="default: all. With none, only make the models")
    add("--steps", type=int, default=3, help="timed steps of each side, after its warm-up")
    add("--warm-up", type=int, default=3, help="untimed steps of our job, which pin its buffers")
    add("--set", nargs="+", action="extend", default=[], metavar="KEY=VALUE", help="our job's keys")
    add("--sglang", action="append", default=[], help="for plain SGLang: --sglang=--OPTION=VALUE")
    add("--folder", type=Path, help="keep each load's run folder and logs here")
    add("--models", type=Path, default=loads.MODELS, help="keeps the random models (13 GB)")
    return parser


def _measure(
    task: loads.Task, sides: Sequence[str], args: argparse.Namespace, libraries: Path | None
) -> Iterator[tuple[str, Part]]:
    """Yield each side's result as soon as it is known. The plain loop imports its libraries while
    our job starts, and is idle while that is timed."""
    with contextlib.ExitStack() as stack:
        theirs = [side for side in (PLAIN, LIGER) if side in sides]
        plain = None
        if theirs:
            plain = stack.enter_context(plain_side.waiting(task, theirs, args.sglang, libraries))
        if OURS in sides:
            yield OURS, our_side.measure(task, args.warm_up, args.set)
        if plain is not None:
            yield from plain


if __name__ == "__main__":
    sys.exit(main())
