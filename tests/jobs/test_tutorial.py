"""The tutorial works word for word, from a wheel in an empty folder."""

import re
from pathlib import Path

import pytest
from installed_wheel import build_wheel, install_wheel
from job_run import Job
from pretrained import require_smollm2

PAGE = (Path(__file__).parents[2] / "docs/guide/tutorial.md").read_text()


def blocks(language):
    return "".join(re.findall(rf"^```{language}\n(.*?)^```", PAGE, re.DOTALL | re.MULTILINE))


def without_numbers(text):
    return re.sub(r"-?\d[\d.,]*", "N", text)


@pytest.mark.timeout(900)
def test_the_commands_print_what_it_shows(tmp_path):
    require_smollm2()
    programs = install_wheel(build_wheel(tmp_path), tmp_path / "venv")
    (tmp_path / "empty/outputs").mkdir(parents=True)
    with Job(tmp_path / "empty/outputs/job") as job:
        env = {"PATH": f"{programs}:{job.env['PATH']}", "PYTHONPATH": ""}
        job.spawn("shell", "bash", "-ec", f"cd ..; exec 2>&1\n{blocks('sh')}", **env)
        assert job.end("shell", timeout_s=800) == 0, job.out("shell")
    printed = job.out("shell")
    shown = re.split(r"\s*(?:\n|\.\.\.)\s*", blocks("text"))
    assert [part for part in shown if without_numbers(part) not in without_numbers(printed)] == []
    assert "exit code 75" in printed and printed.endswith("Oslo\n")
