"""The questions of BENCHMARKS.md and their sections, in the order of the page."""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

from benchmarks.sections import fault_table, faults, fit, gpu, learning, speed
from benchmarks.sections.result import Result


class Section(NamedTuple):
    """A heading of the page. `text` is called with the result files that `results` names."""

    title: str
    text: Callable[..., list[str]]
    results: tuple[str, ...]


class Question(NamedTuple):
    """A chapter of the page. `answer` gives its row of the first table from the file `result`."""

    title: str
    answer: Callable[[Result], str]
    result: str
    sections: tuple[Section, ...]


GPU = Question(
    "How fast is a step on a GPU?",
    gpu.headline,
    "gpu_step",
    (
        Section("Speed against a plain loop", gpu.against_plain_loop, ("gpu_step",)),
        Section("The phases of a step", gpu.phases, ("gpu_step",)),
    ),
)
FAULTS = Question(
    "What does a fault cost?",
    faults.headline,
    "ettr_mixed",
    (
        Section("Time lost to each fault", fault_table.time_lost, fault_table.RESULTS),
        Section("Throughput under repeated faults", faults.throughput, ("ettr_mixed",)),
        Section("Finding a hang", faults.hangs, ("detection",)),
        Section("Simulated clusters", faults.simulated_clusters, ("simulator",)),
    ),
)
SPEED = Question(
    "How fast is a job?",
    speed.headline,
    "versus_trl",
    (
        Section("Speed against TRL", speed.versus_trl, ("versus_trl",)),
        Section("Patches over a slow link", speed.patches, ("anywhere",)),
        Section("A weight update of 235B parameters", speed.weight_update, ("large_job",)),
    ),
)
FIT = Question(
    "What fits?",
    fit.headline,
    "gpu_traces",
    (Section("GPU memory", fit.gpu_memory, ("gpu_traces",)),),
)
LEARNING = Question(
    "Does it learn the same?",
    learning.headline,
    "accuracy_under_faults",
    (
        Section(
            "With and without kills", learning.with_and_without_kills, ("accuracy_under_faults",)
        ),
        Section("Corrections for the engine", learning.corrections, ("corrections",)),
        Section("Replayed routes", learning.routing_gap, ("routing_gap",)),
    ),
)

QUESTIONS = GPU, FAULTS, SPEED, FIT, LEARNING
IN_README = {
    "Speed on a GPU": GPU,
    "Results under faults": LEARNING,
    "Throughput under faults": FAULTS,
    "Speed on a CPU": SPEED,
}
"""The README lists the answers to these questions, under these titles."""
