"""The sections of "How fast is a step on a GPU?"."""

from __future__ import annotations

from collections.abc import Iterable
from statistics import fmean

from benchmarks.gpu_step import figures
from benchmarks.gpu_step.figures import LIGER, OURS, PLAIN, SIDES, Part
from benchmarks.gpu_step.loads import LOADS, MEASURED
from benchmarks.report import Aim
from benchmarks.sections.result import Result
from benchmarks.sections.text import markdown_table, span

NOT_RUN = "not measured"
NAMES = {OURS: "our job", PLAIN: "the plain loop", LIGER: "Liger"}
COMPARED = {
    "speed: ours / plain loop": (figures.STEP, ".2f"),
    "trainer's speed: ours / Liger": (figures.TRAINER, ".2f"),
    "our MFU, %": (figures.MFU, ".1f"),
    "generation's speed: ours / SGLang": (figures.GENERATION, ".2f"),
    "our overhead, %": (figures.OVERHEAD, ".1f"),
}


def _measured(r: Result) -> dict[str, dict[str, Part]]:
    """Return the sound sides of each load that has any."""
    found = {load: figures.sound_sides(r.figures["parts"], load) for load in MEASURED}
    return {load: sides for load, sides in found.items() if sides}


def _figure(aim: Aim | None, form: str) -> str:
    return format(aim.value, form) if aim else NOT_RUN


def _parts(r: Result) -> list[Part]:
    return [part for sides in _measured(r).values() for part in sides.values()]


def _listed(words: Iterable[str]) -> str:
    *others, last = words
    return f"{', '.join(others)} and {last}" if others else last


def headline(r: Result) -> str:
    speedups = [
        f"{_figure(speedup, '.2f')} times as fast for {LOADS[load].title}"
        for load, sides in _measured(r).items()
        if (speedup := figures.compare(sides).get(figures.STEP))
    ]
    if not speedups:
        return "No step has been compared with a plain loop on a GPU."
    machines = " or ".join(sorted({part["provenance"]["hardware"] for part in _parts(r)}))
    return f"""Compared with a plain loop of SGLang and transformers, a sync step is
        {_listed(speedups)} (one run each, on {machines})."""


def against_plain_loop(r: Result) -> list[str]:
    blocks = [
        """A step samples 8 responses to each of 32 prompts of about 100 tokens, trains on them
        once, and reloads the engine. The Qwen3 models have random weights, so almost every response
        has the full length, which is 512 tokens with LoRA. SmolLM2 is pretrained, and its lengths
        vary up to 512. Our job has default keys.
        No timed step evaluates or saves a checkpoint.""",
        """The *plain loop* is one process that drives SGLang and trains with transformers. SGLang
        has its defaults and 60 % of the GPU's memory. It sleeps during training, and gets the
        weights by CUDA IPC. The trainer has TRL's defaults: float32 weights with bfloat16 autocast,
        recomputation, micro-batches of 8, and a fused output layer. *Liger* is that trainer with
        Liger's kernels, bfloat16 weights, larger micro-batches and no recomputation. It is timed on
        four micro-batches, which are scaled to the batch.""",
    ]
    if measured := _measured(r):
        steps = span((len(part["response_tokens"]) for part in _parts(r)), "d")
        blocks += [
            _comparison(measured),
            f"""Each side timed {steps} steps after a warm-up. Speeds are response tokens per
            second. Our trainer's time includes its checks. The overhead is all of our step but
            generation and the forward and backward passes, so it includes the optimizer.""",
        ]
    return blocks + _caveats(r)


def _comparison(measured: dict[str, dict[str, Part]]) -> str:
    columns = []
    for sides in measured.values():
        found = figures.compare(sides)
        steps = (sides.get(side) for side in (OURS, PLAIN))
        columns.append(
            [f"{fmean(figures.seconds(part)):.2f}" if part else NOT_RUN for part in steps]
            + [_figure(found.get(name), form) for name, form in COMPARED.values()]
        )
    names = "our step, s", "plain loop's step, s", *COMPARED
    head = "", *(LOADS[load].title for load in measured)
    return markdown_table(head, list(zip(names, *columns, strict=True)))


def _caveats(r: Result) -> list[str]:
    """Say which sides did not run, which failed, and which had other settings."""
    missing, notes = [], []
    for load in MEASURED:
        parts = {side: r.figures["parts"].get(f"{load}/{side}") for side in SIDES}
        if absent := [NAMES[side] for side, part in parts.items() if part is None]:
            which = "" if len(absent) == len(SIDES) else f" ({_listed(absent)})"
            missing.append(f"`{load}`{which}")
        for side, part in parts.items():
            if part and part["problems"]:
                notes.append(f"In `{load}`, {NAMES[side]} failed.")
            elif part and (more := part.get("keys") or part.get("sglang")):
                notes.append(f"In `{load}`, {NAMES[side]} also had `{' '.join(more)}`.")
            if part and part.get("cudnn_attention") is False:
                notes.append(f"In `{load}`, {NAMES[side]} could not use cuDNN's attention.")
    if missing:
        notes.insert(0, f"**Not run on a GPU:** {_listed(missing)}.")
    return [" ".join(notes)] if notes else []


def phases(r: Result) -> list[str]:
    blocks = []
    for side in (OURS, PLAIN):
        parts = {load: sides[side] for load, sides in _measured(r).items() if side in sides}
        if parts:
            names = next(iter(parts.values()))["phases_s"]
            rows = [
                (name, *(f"{fmean(part['phases_s'][name]):.2f}" for part in parts.values()))
                for name in names
            ]
            head = f"{NAMES[side]}, s", *(LOADS[load].title for load in parts)
            blocks.append(markdown_table(head, rows))
    if not blocks:
        return ["No phase has been timed on a GPU."]
    text = """Our phases come from the job's events. *Generate* is the time in which the router has
        a sample in flight. *Optimizer* includes the checks of the step. Work that overlaps
        generation shows only if it slows that down."""
    return [text, *blocks]
