"""A key that holds a command: how it is split, found and checked."""

import json

import pytest
from config_jobs import job
from start_rules import said_by

from torchtitan_rl_ft.config.derived.command import argv_of
from torchtitan_rl_ft.job.preflight.rules import observing


def checked(folder, command):
    (folder / "my hook.py").touch()
    (folder / "hook").touch(0o755)
    resolved = job(folder, f"[observability]\non_event = {json.dumps(command)}")
    problems = said_by(observing.on_event, resolved)
    return resolved.sections.observability.on_event, problems


@pytest.mark.parametrize(
    ("command", "argv"),
    [
        ("", []),
        ("./hook a,b 'x&y'", ["{}/hook", "a,b", "x&y"]),
        ("cat 'my hook.py'", ["cat", "{}/my hook.py"]),
        ('sh -c "cat >> $LOG"', ["sh", "-c", "cat >> $LOG"]),
        (["./hook", "$a | b"], ["{}/hook", "$a | b"]),
    ],
)
def test_files_are_found_beside_the_job_file(tmp_path, command, argv):
    value, problems = checked(tmp_path, command)
    assert (argv_of(value), problems) == ([word.format(tmp_path) for word in argv], [])


@pytest.mark.parametrize(
    ("command", "problem"),
    [
        ("hook", "no program 'hook' on PATH; name a file as ./hook"),
        ("./hok", "no file ./hok"),
        ("sh hok.sh", "no file hok.sh"),
        (["./my hook.py"], "chmod +x"),
        ("cat >> log", "without a shell, so '>' has no effect"),
        ('cat "$LOG"', "without a shell, so '$' has no effect"),
        ("cat 'a", "no closing quotation"),
        (["cat", "\0"], "null character"),
    ],
)
def test_a_command_that_cannot_run_is_refused(tmp_path, command, problem):
    _, (found,) = checked(tmp_path, command)
    assert problem in found and "observability.on_event" in found
