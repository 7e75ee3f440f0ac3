"""The figures of a step on a GPU, their section, and the benchmark's sides on a CPU."""

import json
import os
import shutil
import subprocess
import sys
from types import SimpleNamespace

import pytest
from pretrained import require_smollm2

from benchmarks import ROOT, pages
from benchmarks.gpu_step import figures, our_side
from benchmarks.gpu_step.figures import GENERATE, PASSES, UPDATE

STEP = [
    (0.0, "install", None),
    (4.5, "seal", None),
    (4.75, "phase", "forward_backward"),
    (8.75, "phase", "reduce"),
    (9.0, "commit", None),
    (9.25, "publish", None),
    (9.5, "publish", None, "rollout"),  # the ledger may hear of it while the engine loads
]
ORIGIN = {"command": "python -m benchmarks.gpu_step", "commit": "abc1234", "date": "2030-01-02"}
ORIGIN |= {"version": "9.1.0"}


def event(mono_s, kind, phase=None, name="serving", cause=None, **data):
    data |= {"load_ms": 250, "prove_ms": 125}
    return SimpleNamespace(mono_s=mono_s, kind=kind, phase=phase, cause=cause, name=name, data=data)


def job_of(steps):
    """The events and metrics of a job whose step N begins at 10 N squared seconds."""
    events = [event(10 * n * n + s, *rest) for n in range(1, steps + 1) for s, *rest in STEP]
    row = {"engines/generation_s": 4.0, "response_tokens/mean": 12.5, "samples": 8}
    rows = [row | {"step": n, "perf/mfu_percent": 10.0 * n} for n in range(1, steps + 1)]
    return [*events, event(10 * (steps + 1) ** 2, "install")], rows


def part(tokens=1000, metrics=None, **phases_s):
    names = {"generate": GENERATE, "passes": PASSES, "update": UPDATE}
    return {
        "phases_s": {names.get(name, name): [s, s] for name, s in phases_s.items()},
        "response_tokens": [tokens] * 2,
        "metrics": metrics or {},
        "problems": [],
        "provenance": ORIGIN | {"hardware": "one Card"},
    }


PARTS = {
    "1.7B/ours": part(
        1000, {"perf/mfu_percent": [41, 41]}, generate=5, passes=4, update=0.5, up=0.5
    ),
    "1.7B/plain": part(2000, generate=8, passes=20, update=1, wake=1),
    "1.7B/liger": part(2000, passes=17, update=1),
}


def test_the_phases_of_the_timed_steps_add_up_to_those_steps():
    found = our_side.part_of(*job_of(5), range(3, 5))
    assert figures.seconds(found) == [70, 90] and found["response_tokens"] == [100, 100]
    assert [s[0] for s in found["phases_s"].values()] == [
        4,
        0.5,
        0.25,
        4,
        0.25,
        0.25,
        60.375,
        0.375,
    ]
    assert found["metrics"] == {"perf/mfu_percent": [30, 40]}


def test_a_job_with_a_restart_or_too_few_steps_gives_no_figures():
    events, rows = job_of(3)
    assert our_side.part_of(events, rows, range(2, 5)).keys() == {"problems"}
    events.append(event(50, "exit", cause="out of memory", subject="trainer-0"))
    found = our_side.part_of(events, rows, range(2, 4))
    assert found == {"problems": ["exit of trainer-0: out of memory"]}


def test_sides_are_compared_for_each_token():
    aims = figures.aims(PARTS)
    assert {name: (pytest.approx(aim.value), aim.met) for name, aim in aims.items()} == {
        "problems": (0, True),
        "step_speedup 1.7B": (1.5, False),
        "trainer_speedup_over_liger 1.7B": (2, True),
        "generation_rate_over_plain 1.7B": (0.8, False),
        "mfu_percent 1.7B": (41, True),
        "overhead_percent 1.7B": (10, False),
    }


def page_of(parts, tmp_path):
    results = shutil.copytree(pages.RESULTS, tmp_path / "results")
    result = {"figures": {"parts": parts}, "provenance": ORIGIN | {"hardware": "2 cores"}}
    (results / "gpu_step.json").write_text(json.dumps(result))
    return " ".join(pages.page(results).split())


def test_the_page_says_what_did_not_run(tmp_path):
    failed = PARTS["1.7B/plain"] | {"problems": ["exit code 1"]}
    ours = part(generate=1, passes=1, update=1, up=1) | {"keys": ["compile.enable=false"]}
    page = page_of(PARTS | {"0.6B/ours": ours, "0.6B/plain": failed}, tmp_path)
    assert "a sync step is 1.50 times as fast for Qwen3-1.7B" in page and "one Card" in page
    assert "| speed: ours / plain loop | not measured | 1.50 |" in page
    assert "| forward and backward | 1.00 | 4.00 |" in page and "| wake | 1.00 |" in page
    assert "**Not run on a GPU:** `0.6B` (Liger), `4B-lora` and `smollm2`." in page
    assert "our job also had `compile.enable=false`. In `0.6B`, the plain loop failed." in page


def test_a_run_without_a_gpu_gives_the_page_no_figure(tmp_path):
    page = page_of({name.replace("1.7B", "tiny"): each for name, each in PARTS.items()}, tmp_path)
    assert "No step has been compared" in page and "No phase has been timed" in page


def benchmark(*words):
    command = [sys.executable, "-m", "benchmarks.gpu_step", *map(str, words)]
    env = os.environ | {"CUDA_VISIBLE_DEVICES": ""}
    return subprocess.run(command, cwd=ROOT, env=env, capture_output=True, text=True)


@pytest.mark.parametrize(
    ("words", "error"),
    [("--loads 0.6B", "no GPU is visible"), ("--quick --set training.steps", "SECTION.KEY=VALUE")],
)
def test_what_cannot_run_is_refused_at_once(words, error):
    done = benchmark(*words.split())
    assert done.returncode == 2 and error in done.stderr


@pytest.mark.extended
@pytest.mark.alone
@pytest.mark.cold
@pytest.mark.timeout(900)
def test_both_sides_run_on_a_cpu_and_keep_the_stored_parts(tmp_path):
    require_smollm2()
    (out := tmp_path / "result.json").write_text(json.dumps({"figures": {"parts": PARTS}}))
    done = benchmark("--quick", "--steps", 2, "--models", tmp_path, "--out", out)
    assert done.returncode == 0, done.stdout + done.stderr
    parts = json.loads(out.read_text())["figures"]["parts"]
    assert PARTS.items() <= parts.items()
    for side in ("ours", "plain"):
        found = parts[f"tiny/{side}"]
        assert found["problems"] == [], done.stdout
        assert all(len(s) == 2 and min(s) >= 0 for s in found["phases_s"].values())
        assert max(found["metrics"]["logprob_diff/mean"]) < 0.02
