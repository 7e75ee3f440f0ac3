"""A stored run keeps the long stalls that its user's time limits allowed."""

import json

import pytest

from torchtitan_rl_ft.config.resolve import Resolved, resolve
from upgrade.harness import unpack

KEY = "recovery.allowed_stall_s"
PACKAGE = {"recovery.enable_ft_package": True}


@pytest.mark.parametrize(
    ("typed", "allowed_s"),
    [
        ({}, 0),
        ({"recovery.phase_timeout_s": 600.0}, 600),
        ({"recovery.phase_timeout_s": 600.0, "recovery.calc_ft_timeouts": True} | PACKAGE, 0),
        ({"recovery.phase_timeouts": ["reduce=20", "checkpoint=1800"]} | PACKAGE, 1800),
        ({"recovery.rank_silence_timeout_s": 90.0, "rollout.install_timeout_s": 80.0}, 90),
        ({"rollout.health_check_interval": 100.0, "rollout.health_check_timeout": 50.0}, 150),
        ({"rollout.engine_start_timeout_s": 3600.0}, 0),
        ({"comm.train_timeout_seconds": 50, "fault_tolerance.ranks_per_group": 1}, 0),
        ({"comm.train_timeout_seconds": 50, "fault_tolerance.ranks_per_group": 2}, 50),
        ({"fault_tolerance.process_group_timeout_ms": 25_000}, 25),
    ],
)
def test_a_resume_allows_the_same_stall(tmp_path, typed, allowed_s):
    run = unpack(tmp_path)
    stored = json.loads((path := run / "config.resolved.json").read_text())
    stored["origins"] = dict.fromkeys(stored["origins"], "default")
    for key, value in typed.items():
        section, _, name = key.partition(".")
        stored["values"][section][name], stored["origins"][key] = value, "command line"
    path.write_text(json.dumps(stored))
    assert Resolved.read(run).get(KEY) == allowed_s
    for _ in range(2):
        (resumed := resolve([f"--job.dump_folder={run}"])).write()
        assert resumed.get(KEY) == allowed_s
    assert resolve([f"--job.dump_folder={run}", f"--{KEY}=0"]).get(KEY) == 0
