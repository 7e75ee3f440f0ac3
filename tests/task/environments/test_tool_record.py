"""When a tool counts as broken."""

import random

import pytest

from torchtitan_rl_ft.task.environments.tool_record import NEVER_SUCCEEDS_CALLS, ToolRecord

FAILS, WORKS = ("f", {"error": "raised NameError", "traceback": ""}), ("f", None)
MANY = [FAILS] * NEVER_SUCCEEDS_CALLS


def record_in(folder, code="a", checks=True, step=0):
    record = ToolRecord(print, checks, lambda: step)
    record.keep_in(folder / "plugins" / "tools.json", code)
    return record


def test_a_restart_changes_no_verdict_and_one_success_clears_the_tool(tmp_path):
    assert record_in(tmp_path).add(MANY[1:]) is None
    assert "NameError" in record_in(tmp_path).add([FAILS]).error
    assert record_in(tmp_path).add([("other", None)]) is None
    assert record_in(tmp_path).add([FAILS]) is not None
    assert record_in(tmp_path).add([FAILS, WORKS]) is None
    assert record_in(tmp_path).add(MANY) is None


def test_other_code_begins_anew_and_the_key_overrules(tmp_path):
    assert record_in(tmp_path).add([WORKS]) is None
    assert record_in(tmp_path, "b").add(MANY) is not None
    assert record_in(tmp_path, "b", checks=False).add(MANY) is None
    (tmp_path / "plugins" / "tools.json").write_text('{"fingerprint": "b", "tools": [')
    assert record_in(tmp_path, "b").add([FAILS]) is None


def test_a_tool_that_stops_working_is_broken_after_a_whole_step(tmp_path):
    assert record_in(tmp_path).add([WORKS]) is None
    assert record_in(tmp_path).add(MANY * 9) is record_in(tmp_path, step=1).add(MANY) is None
    assert "since its last success" in record_in(tmp_path, step=2).add([FAILS]).error
    assert record_in(tmp_path, step=2).add([FAILS, WORKS, FAILS]) is None


@pytest.mark.parametrize("rate", [0.02, 0.1, 0.5])
def test_a_tool_that_the_model_seldom_calls_rightly_is_not_broken(rate):
    draw, calls = random.Random(0), []
    record = ToolRecord(print, True, lambda: len(calls) // 8)
    record.add([*[FAILS] * round(1 / rate - 1), WORKS])
    for _ in range(20_000):
        calls.append(WORKS if draw.random() < rate else FAILS)
        assert record.add(calls[-1:]) is None
