"""When a tool counts as broken."""

from torchtitan_rl_ft.task.environments.tool_record import NEVER_SUCCEEDS_CALLS, ToolRecord

FAILS, WORKS = ("f", {"error": "raised NameError", "traceback": ""}), ("f", None)
MANY = [FAILS] * NEVER_SUCCEEDS_CALLS


def record_in(folder, code="a", checks=True):
    record = ToolRecord(print, checks)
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
    (tmp_path / "plugins" / "tools.json").write_text('{"fingerprint": "b", "failures": [')
    assert record_in(tmp_path, "b").add([FAILS]) is None
