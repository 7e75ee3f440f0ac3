"""BENCHMARKS.md and the README's figures say what the saved results say."""

import json
import os
import re
import shutil
import subprocess
import sys

import pytest

from benchmarks import ROOT, pages
from benchmarks.common import provenance
from benchmarks.common.catalog import summaries
from benchmarks.common.live import mixed
from benchmarks.report import Aim, finish, transport_of
from benchmarks.sections.text import markdown_table
from torchtitan_rl_ft import __version__
from torchtitan_rl_ft.base.events.log import Event, Kind

ELSEWHERE = {
    "command": "python -m benchmarks.ettr_live --only mixed --rounds 1",
    "commit": "abc1234",
    "version": "9.1.0",
    "date": "2030-01-02",
    "hardware": "8 Other cores",
}


@pytest.fixture
def results(tmp_path):
    return shutil.copytree(pages.RESULTS, tmp_path / "results")


def rerun_mixed(results, monkeypatch, problems=()):
    """Store a result in which each killed trainer costs 25 s, as if from another machine."""
    kill = {"subject": "trainer-0", "act": "is killed", "steps_s": [35] + [10] * 9}
    kill |= {"calm_s": [10], "recovery_steps": 2}
    found = {"windows": [kill] * len(mixed.FAULTS), "preemptions": [], "problems": problems}
    with monkeypatch.context() as patched:
        patched.setattr(provenance, "of_this_run", lambda: ELSEWHERE)
        finish("ettr_mixed", found, mixed.aims(found, timed=True), out=results / "ettr_mixed.json")


def words(text):
    return " ".join(text.split())


def test_the_pages_are_up_to_date():
    assert pages.PAGE.read_text() == pages.page(), "python -m benchmarks.pages"
    assert pages.README.read_text() == pages.readme(), "python -m benchmarks.pages"


def test_the_readme_has_every_fault_and_four_figures():
    faults, headlines = pages.README_BLOCK.findall(pages.readme())
    assert faults.count(" s |\n") == 8 and headlines.count("* [") == 4


def test_the_pages_have_no_aims():
    for text in (*pages.README_BLOCK.findall(pages.readme()), pages.page()):
        assert not re.search(r"\b(aims?|missed|undecided)\b", text, re.IGNORECASE)


def test_both_pages_follow_a_new_result(results, monkeypatch):
    rerun_mixed(results, monkeypatch)
    page, readme = words(pages.page(results)), words(pages.readme(results))
    assert "| A trainer crashes | 25 s | 25 s | 6 | 10.0 s |" in page
    assert "finish the step | 25 s |" in readme
    for text in (page, readme):
        assert "keeps 80.0 % of its throughput" in text and "| not measured |" in text


def test_a_result_is_credited_to_the_run_that_measured_it(results, monkeypatch):
    others = [line for line in pages.page().splitlines() if "results/host_loss.json" in line]
    rerun_mixed(results, monkeypatch)
    page = pages.page(results)
    credit = "commit abc1234 (2030-01-02), 8 Other cores, with version 9.1.0,"
    assert f"`{ELSEWHERE['command']}`, {credit}" in page
    assert others and all(line in page for line in others)
    assert re.search(
        r"or 8 Other cores, with version [^|]* or 9\.1\.0", words(pages.readme(results))
    )


def test_each_part_of_a_result_keeps_its_own_provenance(results):
    parts = {"a": {"provenance": ELSEWHERE}, "b": {"provenance": ELSEWHERE | {"commit": "def5678"}}}
    stored = json.loads((results / "gpu_step.json").read_text())
    stored["figures"]["parts"] = parts
    (results / "gpu_step.json").write_text(json.dumps(stored))
    line = next(x for x in pages.page(results).splitlines() if "results/gpu_step.json" in x)
    assert "commit abc1234, def5678 (2030-01-02), 8 Other cores" in line


def test_a_result_with_problems_is_marked(results, monkeypatch):
    rerun_mixed(results, monkeypatch, problems=["engine-0 was healthy"])
    assert "ettr_mixed.json), **its jobs had 1 problem**" in pages.page(results)


def test_a_benchmark_records_its_own_run(tmp_path):
    out = tmp_path / "result.json"
    (tmp_path / "probe.py").write_text(
        "from benchmarks import report\n"
        "args = report.options('').parse_args()\n"
        "report.finish('probe', {'x': 1}, {}, out=args.out)\n"
    )
    command = [sys.executable, tmp_path / "probe.py", "--out", out, "--quick"]
    printed = subprocess.check_output(command, env=os.environ | {"PYTHONPATH": str(ROOT)})
    stored = json.loads(out.read_text())
    assert stored["figures"] == {"x": 1}
    assert stored["provenance"] == json.loads(printed)["provenance"]
    assert stored["provenance"]["command"] == "python probe.py --quick"
    assert stored["provenance"]["commit"] == provenance.commit_of(ROOT)
    assert stored["provenance"]["version"] == __version__


@pytest.mark.parametrize(
    ("given", "recorded"),
    [
        ("--seeds 0 1 --out /a/b.json --verify", "--seeds 0 1"),
        ("--out=b.json --keep --only sync-2", "--only sync-2"),
        ("--data.path /a/b.csv --rl.reward=/a/c.py:f", "--data.path b.csv --rl.reward=c.py:f"),
        ("--model.hf_assets_path org/model", "--model.hf_assets_path org/model"),
    ],
)
def test_the_recorded_command_has_what_changes_the_result(given, recorded):
    command = provenance.command_of(["-m", "benchmarks.x", *given.split()])
    assert command == f"python -m benchmarks.x {recorded}"


def test_the_hardware_is_named_briefly():
    xeon = "processor\t: 0\nmodel name\t: Intel(R) Xeon(R) Processor @ 2.00GHz\n"
    assert provenance.hardware_of(xeon, 2) == "2 Intel Xeon 2.00 GHz cores"
    assert provenance.hardware_of("", 4) == "4 CPU cores"


@pytest.mark.parametrize(
    ("text", "problem"), [('{"figures": {', "is not valid JSON"), ("{}", "lacks a figure")]
)
def test_a_damaged_file_is_named(results, text, problem):
    (results / "host_loss.json").write_text(text)
    with pytest.raises(ValueError, match=rf"host_loss\.json {problem}"):
        pages.page(results)


def test_a_missing_file_is_named(results):
    (results / "host_loss.json").unlink()
    with pytest.raises(ValueError, match="no result named host_loss"):
        pages.page(results)


def test_every_section_has_a_command_that_exists():
    for section in pages.page().partition("## Running")[0].split("\n### ")[1:]:
        names = re.findall(r"`python -m benchmarks\.([\w.]+).*\[result\]", section)
        assert names and set(names) <= summaries().keys(), section


def test_an_interval_that_includes_the_aim_decides_nothing():
    kept = Aim.mean([96.8, 101.9, 83.2], 95, at_most=False)
    assert kept.error == pytest.approx(24.0, abs=0.1) and kept.undecided
    assert Aim.mean([1.0], 100).undecided and not Aim(0, 0).undecided
    assert Aim.ratio([6, 6, 6], [1, 2, 3], 1).error == pytest.approx(3.72, abs=0.01)


def test_a_table_escapes_its_separator():
    assert markdown_table(["name"], [["a|b"]]).splitlines()[-1] == "| a\\|b |"


def test_the_transport_is_that_of_the_last_policy():
    def event(kind, transport):
        who = {"run": "r", "role": "serving", "name": "serving", "attempt": 1, "pid": 1}
        return Event(**who, wall_s=1.0, mono_s=1.0, kind=kind, data={"transport": transport})

    initial, trained = event(Kind.PUBLISH, "disk"), event(Kind.PUBLISH, "memory")
    assert transport_of([]) == ""
    assert transport_of([initial, trained, event(Kind.INSTALL, "disk")]) == "memory"
