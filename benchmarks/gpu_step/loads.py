"""What all sides train: the models, the prompts and the sizes of a batch. Also the loop
over these loads, which benchmarks.gpu_faults shares."""

from __future__ import annotations

import argparse
import os
import random
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterable, Sequence
from pathlib import Path
from types import ModuleType
from typing import Any, NamedTuple

from benchmarks import ROOT, report
from benchmarks.common import provenance
from benchmarks.versus_trl import install

from examples.make_destinations import CITIES
from torchtitan_rl_ft.base.host import gpus

PRETRAINED = "HuggingFaceTB/SmolLM2-135M-Instruct"
"""The random models have its tokenizer too."""

MODELS = install.default_folder({"random": "qwen3"})

LEARNING_RATE = 1e-6

Part = dict[str, Any]
"""What one side or case has measured for one load."""


class Load(NamedTuple):
    title: str
    size: str | None
    """Of a Qwen3 with random weights. None stands for PRETRAINED."""
    response_tokens: int
    liger_rows: int
    """Samples in a micro-batch without recomputation, for a GPU of 141 GB."""
    lora_rank: int = 0
    prompts: int = 32
    samples_per_prompt: int = 8


LOADS = {
    "0.6B": Load("Qwen3-0.6B with 512 tokens", "0.6B", 512, 32),
    "1.7B": Load("Qwen3-1.7B with 2,048 tokens", "1.7B", 2048, 8),
    "4B-lora": Load("Qwen3-4B with LoRA", "4B", 512, 16, lora_rank=16),
    "smollm2": Load("SmolLM2-135M", None, 512, 64),
    "tiny": Load("a tiny Qwen3", "tiny", 16, 4, prompts=4, samples_per_prompt=4),
}
MEASURED = [name for name in LOADS if name != "tiny"]


class Task(NamedTuple):
    """One load, as its sides run it. They write into `folder`, and time `steps` steps."""

    name: str
    model: str
    folder: str
    steps: int
    on_gpu: bool

    @property
    def load(self) -> Load:
        return LOADS[self.name]


REQUESTS = (
    "Which of these cities should I leave out? Answer briefly.",
    "Write a postcard from the last of them.",
    "Tell me one thing that I should see in each of them.",
    "Write a long story about this trip.",
)


def prompts(count: int) -> list[list[dict[str, str]]]:
    """Return distinct conversations of about 100 tokens, which ask for short and long answers."""
    draw, found = random.Random(0), []
    for i in range(count):
        stays = (f"{draw.randint(2, 9)} days in {c}" for c in draw.sample(CITIES.split(), 9))
        text = f"I will spend {', '.join(stays)}. {REQUESTS[i % len(REQUESTS)]}"
        found.append([{"role": "user", "content": text}])
    return found


def provide_models(names: Sequence[str], folder: Path) -> dict[str, Path]:
    """Return the model's folder for each load, after making the random ones that `folder` lacks."""
    from huggingface_hub import hf_hub_download

    for file in ("config.json", "generation_config.json", "tokenizer_config.json"):
        hf_hub_download(PRETRAINED, file)
    pretrained = Path(hf_hub_download(PRETRAINED, "tokenizer.json")).parent
    sizes = {name: LOADS[name].size for name in names}
    if None in sizes.values():
        hf_hub_download(PRETRAINED, "model.safetensors")
    if missing := [size for size in sizes.values() if size and not (folder / size).exists()]:
        # In another process, so that this one holds no memory on the GPU.
        command = ["-m", "benchmarks.gpu_step.random_model", str(pretrained), str(folder), *missing]
        subprocess.run([sys.executable, *command], cwd=ROOT, check=True)
    return {name: folder / size if size else pretrained for name, size in sizes.items()}


def stored_parts(
    parser: argparse.ArgumentParser, args: argparse.Namespace, names: Sequence[str]
) -> dict[str, Part]:
    """Check the options that all benchmarks of these loads have, and return what --out holds."""
    if min(args.steps, args.warm_up) < 1:
        parser.error("--steps and --warm-up must be at least 1")
    for key in args.set:
        if "=" not in key:
            parser.error(f"--set takes SECTION.KEY=VALUE, not {key!r}")
    for name in names:
        if args.folder and (args.folder / name).exists():
            parser.error(f"{args.folder / name} exists: name a new --folder")
    try:
        return report.stored_parts(args.out)
    except ValueError as e:
        parser.error(str(e))


def measure_all(
    benchmark: str,
    args: argparse.Namespace,
    names: Sequence[str],
    used: Sequence[gpus.Gpu],
    parts: dict[str, Part],
    *,
    figures: ModuleType,
    measure: Callable[[Task], Iterable[tuple[str, Part]]],
) -> int:
    """Measure the loads `names` on the GPUs `used`, and return the exit code.

    Each result joins the stored `parts` in --out as soon as it is known, so that a later failure
    does not lose it. `figures` is the benchmark's module with `line` and `aims`.
    """
    os.environ.update(gpus.only(used))
    origin = dict(provenance.of_this_run())
    if used:
        count = "one" if len(used) == 1 else f"{len(used)} x"
        origin["hardware"] = f"{count} {used[0].name} with {origin['hardware']}"
    models = provide_models(names, args.models.resolve())
    with tempfile.TemporaryDirectory() as scratch:
        for name in names:
            folder = Path(args.folder or scratch, name).resolve()
            task = Task(name, str(models[name]), str(folder), args.steps, bool(used))
            for case, part in measure(task):
                parts[f"{name}/{case}"] = part | {"provenance": origin}
                print(figures.line(f"{name}/{case}", part), flush=True)
                if args.out:
                    aims = report.aims_json(figures.aims(parts))
                    report.store(args.out, {"figures": {"parts": parts}, "aims": aims})
    found = {"parts": parts}
    return report.finish(benchmark, found, figures.aims(parts), verify=args.verify, out=args.out)
