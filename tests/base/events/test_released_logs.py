"""Logs that the release wrote keep the figures that the release derived from them."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import pytest
from released_figures import CASES, figures, read_lines, recorded, unpack, write_lines

from torchtitan_rl_ft.base.events.log import read_events
from torchtitan_rl_ft.job.upgrade.events import implied_fields

TEXT = {"cause", "reason", "outcome", "phase", "notes"}
"""Keys whose values are sentences. Their wording may change."""


@pytest.fixture(autouse=True)
def no_sessions(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))


def leaves(value: Any, path: tuple[Any, ...] = ()) -> Iterator[tuple[tuple[Any, ...], Any]]:
    if path == ("report", "faults"):  # keyed by sentences
        yield path, sum(value.values())
    elif isinstance(value, dict):
        for key in value.keys() - TEXT:
            yield from leaves(value[key], (*path, key))
    elif isinstance(value, list):
        yield (*path, "length"), len(value)
        for i, item in enumerate(value):
            yield from leaves(item, (*path, i))
    else:
        yield path, value


def close_to(value: float) -> Any:
    return pytest.approx(value, rel=1e-9, abs=1e-7)


def differences(old: Any, new: Any) -> dict[tuple[Any, ...], tuple[Any, Any]]:
    """Figures of `old` that `new` lacks or changes. `new` may have more."""
    found = dict(leaves(new))
    return {
        path: (value, found.get(path, "missing"))
        for path, value in leaves(old)
        if found.get(path, "missing") != (close_to(value) if isinstance(value, float) else value)
    }


def corrections(case):
    """The figures that differ from the release's on purpose. It called the transport "nixl"."""
    is_renamed = recorded()[case].get("report", {}).get("transport") == "nixl"
    renamed = {("report", "transport"): ("nixl", "memory")} if is_renamed else {}
    return corrected_figures(case) | renamed


def corrected_figures(case):
    """The release counted the error of a role and its exit as two faults, four times in these logs.
    It did not count a trainer that was stopped. It advised saves against a fault that a heal had
    made harmless. Its first and last reward of a short run were the same mean."""
    if case == "killed":  # steps 1 and 2, and steps 4 and 5
        return {
            ("report", "first_reward"): (10.03125, (10.0 + 10.03125) / 2),
            ("report", "last_reward"): (10.03125, (10.0625 + 10.03125) / 2),
        }
    if case == "no commit":
        totals = [("prometheus", "rl_ft_faults_total"), ("status", "faults"), ("report", "faults")]
        # The release's report listed these outages, but its status did not.
        return dict.fromkeys(totals, (8, 4)) | {("status", "measured", "outages", "length"): (0, 4)}
    if case not in ("chaos", "chaos without sample times", "chaos during an outage"):
        return {}
    mtbf_s = recorded()[case]["report"]["mtbf_s"]
    return {
        ("prometheus", "rl_ft_faults_total"): (12, 9),
        ("status", "faults"): (12, 9),
        ("report", "saving", "faults", "trainer"): (1, 2),
        ("report", "save_interval_s"): (recorded()[case]["report"]["save_interval_s"], None),
        ("report", "mtbf_s"): (mtbf_s, close_to(mtbf_s * 8 / 9)),
    }


@pytest.mark.extended
@pytest.mark.parametrize("case", CASES)
def test_a_released_log_keeps_its_figures(case, tmp_path):
    assert differences(recorded()[case], figures(unpack(case, tmp_path))) == corrections(case)


def test_rewording_every_cause_changes_no_figure(tmp_path):
    """The log gets the fields that emitters pass today, and a different sentence on every line."""
    run = unpack("chaos", tmp_path)
    lines = read_lines(run)
    for n, (line, event) in enumerate(zip(lines, read_events(run / "events.jsonl"), strict=True)):
        line["data"] = event.data | implied_fields(event)
        if "cause" in line:
            line["cause"] = f"sentence {n}"
    write_lines(run, lines)
    assert differences(recorded()["chaos"], figures(run)) == corrections("chaos")
