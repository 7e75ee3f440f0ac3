"""The shipped alert rules, run by promtool. test_main_job.py finds their metrics in a real job."""

import json
import shutil
import subprocess

import pytest
from grafana_dashboard import ALERTS, ALERTS_FILE

pytestmark = pytest.mark.skipif(
    shutil.which("promtool") is None, reason="no promtool: apt-get install prometheus"
)

STORAGE, SLOW = 'faults_lasting{symptom="storage"}', 'faults_lasting{symptom="slow"}'
GAP = 'logprob_diff_engine{engine="engine-1"}'

HEALTHY = {
    "target_steps": "100x120",
    "step": " ".join(f"{step}x9" for step in range(13)),
    "time_left_seconds": "60000-60x120",
    "healthy": "1x120",
    "degraded": "0x40 1x3 0x80",
    "evaluation_fallen": "0x120",
    "groups_expected": "2x120",
    "groups_up": "0x10 2x30 1x10 2x70",
    "engines_expected": "2x120",
    "engines_serving": "0x20 2x100",
    "faults_total": "40x40 43 41x80",
    "grad_norm": "0x39 1x9 0x9 8x9 1x60",
    "truncated_fraction": "0.1x49 0.7x9 0.1x70",
    STORAGE: "0x120",
    SLOW: "0x49 1x9 0x70",
    GAP: "0.02x49 2x9 0.02x70",
}
"""A sample per minute of a resumed job with steps of 10 minutes, which recovers by itself."""

ENDS = {"target_steps": "100x59 stale", "time_left_seconds": "500x59 stale"}

CASES = [  # the alert, the minute from which it fires, and what differs from the healthy job
    (None, 120, {}),
    (None, 120, ENDS | {"step": "99x59 stale"}),
    (None, 120, ENDS | {"step": "90x59 stale", "time_left_seconds": "20x59 stale"}),
    (None, 120, {"step": "5x59 stale _x9 5x60"}),
    ("RLJobGone", 75, ENDS | {"step": "5x59 stale"}),
    ("RLJobStalled", 65, {"healthy": "1x59 0x60"}),
    ("RLStorageFails", 61, {STORAGE: "0x59 1x60"}),
    ("RLServiceDown", 62, {STORAGE.replace("storage", "service"): "0x59 1x60"}),
    ("RLEvaluationFell", 60, {"evaluation_fallen": "0x59 1x60"}),
    ("RLPartParked", 70, {"degraded": "0x59 1x60"}),
    ("RLMirrorLags", 75, {"mirror_trouble": "0x59 1x60"}),
    ("RLPartMissing", 90, {"groups_up": "2x59 1x60"}),
    ("RLPartMissing", 90, {"engines_serving": "2x59 1x60"}),
    ("RLFaultLasts", 90, {SLOW: "0x59 1x60"}),
    ("RLFrequentFaults", 66, {"faults_total": "0x59 1+1x60"}),
    ("RLLogprobGap", 90, {GAP: "0.02x59 2x60"}),
    ("RLGradientSpike", 60, {"grad_norm": "1x59 500x9 1x50"}),
    ("RLResponsesTruncated", 90, {"truncated_fraction": "0.1x59 0.9x60"}),
]


def promtool(*arguments):
    done = subprocess.run(["promtool", *arguments], capture_output=True, text=True)
    assert done.returncode == 0 and "SUCCESS" in done.stdout, done.stdout + done.stderr


def test_the_rules_are_valid():
    promtool("check", "rules", ALERTS_FILE)


def test_each_rule_fires_in_its_case_and_no_sooner(tmp_path):
    assert {alert for alert, _, _ in CASES if alert} == set(ALERTS)
    fired = 'group by (alertname) (max_over_time(ALERTS{alertstate="firing"}[1d]))'
    tests = []
    for alert, minute, changes in CASES:
        series = [{"series": f"rl_ft_{k}", "values": v} for k, v in (HEALTHY | changes).items()]
        expected = [{"labels": f'{{alertname="{alert}"}}', "value": 1}] if alert else []
        checks = [
            {"expr": fired, "eval_time": f"{minute - 1}m", "exp_samples": []},
            {"expr": fired, "eval_time": f"{minute}m", "exp_samples": expected},
        ]
        tests.append({"interval": "1m", "input_series": series, "promql_expr_test": checks})
    file = tmp_path / "test.yml"
    file.write_text(json.dumps({"rule_files": [str(ALERTS_FILE)], "tests": tests}))
    promtool("test", "rules", file)
