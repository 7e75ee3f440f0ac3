"""The benchmark of faults on one GPU, without a GPU."""

import json
import os
import subprocess
import sys

import pytest
from pretrained import require_smollm2

from benchmarks import ROOT
from benchmarks.gpu_faults import figures, recovery
from torchtitan_rl_ft.base.events.log import Kind, read_events


def test_work_from_before_the_fault_takes_no_time_and_an_unmarked_part_joins_the_next():
    marks = [("detection", 101), ("imports", 40), ("CUDA", None), ("loading", 103)]
    found = recovery.between(100, [*marks, ("compiling", 107), ("loading", 108)])
    assert found == {"detection": 1, "imports": 0, "CUDA": 0, "compiling": 4, "loading": 3}


def test_both_libraries_log_times_are_read():
    lines = ["[titan] 2030-01-02 03:04:05,250 - Building", "[2030-01-02 03:04:07.000 PID7] Load"]
    assert recovery.logged_s(lines, "Load") - recovery.logged_s(lines, "Building") == 1.75
    assert recovery.logged_s(lines, "Capture") is None


def test_aims_need_all_their_cases():
    fault = {"step_s": 4.0, "has_peer": False, "problems": []}
    parts = {
        "0.6B/kill-trainer": fault | {"added_s": 8.0},
        "0.6B/hang-trainer": fault | {"added_s": 28.0},
        "0.6B/kill-engine": fault | {"added_s": 2.0, "has_peer": True},
        "0.6B/restart": {"start_s": 60.0, "problems": []},
        "0.6B/sglang": {"start_s": 50.0, "problems": []},
        "1.7B/hang-engine": fault | {"added_s": 1.0},
        "1.7B/kill-engine": {"problems": ["it hung"]},
    }
    assert {name: (aim.value, aim.met) for name, aim in figures.aims(parts).items()} == {
        "problems": (1, False),
        "killed_trainer_s 0.6B": (8.0, True),
        "hung_trainer_more_s 0.6B": (20.0, False),
        "killed_engine_s 0.6B": (2.0, True),
        "killed_engine_steps 0.6B": (0.5, True),
        "second_start_over_sglang 0.6B": (1.2, True),
    }


def benchmark(*words):
    command = [sys.executable, "-m", "benchmarks.gpu_faults", *map(str, words)]
    env = os.environ | {"CUDA_VISIBLE_DEVICES": ""}
    return subprocess.run(command, cwd=ROOT, env=env, capture_output=True, text=True)


def test_a_real_load_is_refused_without_a_gpu():
    done = benchmark("--loads", "0.6B")
    assert done.returncode == 2 and "no GPU is visible" in done.stderr


@pytest.mark.extended
@pytest.mark.alone
@pytest.mark.cold
@pytest.mark.timeout(900)
def test_real_warm_replacements_meet_both_kills_on_a_cpu(tmp_path):
    require_smollm2()
    out, folder = tmp_path / "result.json", tmp_path / "runs"
    words = ["--quick", "--models", tmp_path, "--out", out, "--folder", folder, "--verify"]
    done = benchmark(*words, "--set", "recovery.warm_trainers=true", "recovery.warm_engines=true")
    assert done.returncode == 0, done.stdout + done.stderr
    parts = json.loads(out.read_text())["figures"]["parts"]
    assert list(parts) == ["tiny/kill-trainer", "tiny/kill-engine", "tiny/restart"]
    for role, warm in (("trainer", "standby-0"), ("engine", "engine-0.next")):
        part = parts[f"tiny/kill-{role}"]
        assert sum(part["parts_s"].values()) == pytest.approx(part["added_s"], abs=0.01)
        log = folder / f"tiny/faults/run/logs/{role}-0/attempt_2.log"
        assert log.resolve().parent.name == warm
    # Of that part, a warm engine leaves only the end of the old one.
    events = read_events(folder / "tiny/faults/run/events.jsonl")
    last_s = {e.kind: e.wall_s for e in events if e.data.get("subject") == "engine-0"}
    ending_s = last_s[Kind.SPAWN] - last_s[Kind.EXIT]
    assert parts["tiny/kill-engine"]["parts_s"]["imports"] == pytest.approx(ending_s, abs=0.002)
