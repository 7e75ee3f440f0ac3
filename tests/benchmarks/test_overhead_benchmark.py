"""The figures that benchmarks/overhead.py computes from its jobs."""

import json
import sys

import httpx
import pytest

from benchmarks import overhead, train_throughput
from benchmarks.overhead import figures, receiving

STEP = {"step": 2.0, "seal": 0.03, "report": 0.01, "monitoring": 0.04, "rollout": 0.2}
STEP["engine_check"] = 0.02  # a part of the seal


def test_waits_count_in_full_and_cpu_time_per_core():
    slower = {name: 2 * seconds for name, seconds in STEP.items()}
    found = figures([STEP, slower], cores=2)
    assert found["percents"] == pytest.approx([3, 3])
    assert found["percents_with_rollout"] == pytest.approx([8, 8])


def test_fault_tolerance_is_charged_its_phases_and_the_lighthouse():
    step = {"forward_backward": 900, "optimizer": 100, "wait_batch": 500, "publish": 50}
    step |= {"quorum": 1, "reduce": 2, "commit": 3, "report": 4, "lighthouse": 20}
    assert train_throughput.figures_of([step], cores=2)["percents"] == [2.0]


def test_the_receiver_counts_what_it_is_sent():
    with receiving() as sink:
        for path in ("/v1/traces", "/v1/metrics"):
            answer = httpx.post(sink.endpoint + path, content=b"x" * 100, trust_env=False)
            assert answer.status_code == 200
        assert sink.requests == 2


def test_a_quick_run_leaves_the_results_alone(tmp_path, monkeypatch, capsys):
    full, quick = tmp_path / "results.json", tmp_path / "outputs" / "quick.json"
    monkeypatch.setattr(overhead, "RESULTS", full)
    monkeypatch.setattr(overhead, "QUICK", quick)
    monkeypatch.setattr(overhead, "measure", lambda load, steps: ([STEP] * steps, "memory"))
    monkeypatch.setattr(sys, "argv", ["overhead", "--quick", "--verify"])
    assert overhead.main() == 0 and not full.exists()
    assert json.loads(quick.read_text())["aims"] == {}
    assert json.loads(quick.read_text())["figures"]["pretrained"]["steps_s"] == [STEP] * 2

    monkeypatch.setattr(sys, "argv", ["overhead", "--verify"])
    assert overhead.main() == 1 and "MISSED added_percent" in capsys.readouterr().out
