"""BENCHMARKS.md and the README's figures say what the saved results say."""

import re
import shutil

import pytest

from benchmarks import pages
from benchmarks.common.catalog import summaries
from benchmarks.overhead import __main__ as overhead
from benchmarks.report import Aim, finish, transport_of
from benchmarks.sections.contents import HEADLINES, SECTIONS
from benchmarks.sections.text import markdown_table
from torchtitan_rl_ft.events.log import Event, Kind


@pytest.fixture
def results(tmp_path):
    for name in ("overhead.json", "packed_rows.txt"):
        shutil.copy(pages.RESULTS / name, tmp_path)
    return tmp_path


def rerun_overhead(results, percent):
    step = {"step": 100, "seal": percent, "report": 0, "monitoring": 0, "rollout": 0}
    step["engine_check"] = 0
    found = overhead.figures([step, step], cores=2) | {"transport": "nixl"}
    both = found | {"pretrained": found}
    finish("overhead", both, overhead.aims_of(both), out=results / "overhead.json")


def words(text):
    return " ".join(text.split())


def test_the_pages_are_up_to_date():
    assert pages.PAGE.read_text() == pages.page(), "python -m benchmarks.pages"
    assert pages.README.read_text() == pages.readme(), "python -m benchmarks.pages"
    assert "not recorded" not in pages.page() and "(unknown)" not in pages.page()
    faults, headlines = pages.README_BLOCK.findall(pages.readme())
    assert faults.count("|\n") == 2 + 7 and headlines.count("* [") == 3


def test_the_opening_table_has_each_figure_once():
    titles = [title for title, _ in HEADLINES.values()]
    assert len(set(titles)) == len(titles)


def test_figures_and_verdicts_follow_the_results(results):
    rerun_overhead(results, 12.34)
    assert "12.3 ± 0.0 % of a step of SmolLM2-135M." in words(pages.page(results))
    assert "12.3 % of a step (aim: 2 %, **missed**)" in words(pages.page(results))
    assert "**Missed:** `added_percent` 12.3 (aim ≤2)" in pages.page(results)
    assert "weight transport: nixl" in pages.page(results)

    rerun_overhead(results, 1.5)
    assert "1.5 % of a step (aim: 2 %, met)" in words(pages.page(results))
    assert "`added_percent`" not in pages.page(results)


def test_only_a_changed_result_gets_the_new_commit(results):
    pages.record_provenance(results, "old", "2 cores")
    rerun_overhead(results, 1.5)
    assert "overhead`, commit and hardware not recorded" in pages.page(results)

    pages.record_provenance(results, "new", "8 cores")
    assert "overhead`, commit new (unknown), 8 cores" in pages.page(results)
    assert "packed_rows`, commit old (unknown), 2 cores" in pages.page(results)


def test_each_row_of_the_table_names_the_processor_of_its_own_result(results):
    shutil.copytree(pages.RESULTS, results, dirs_exist_ok=True)
    (results / pages.PROVENANCE).unlink()
    pages.record_provenance(results, "old", "2 AMD EPYC cores")
    rerun_overhead(results, 1.5)
    assert "| an unknown processor | [overhead](#overhead) |" in pages.page(results)

    pages.record_provenance(results, "new", "2 Intel(R) Xeon(R) Processor @ 2.00GHz cores")
    assert "| Intel Xeon 2.00 GHz | [overhead](#overhead) |" in pages.page(results)
    assert "| AMD EPYC | [host_loss](#host_loss) |" in pages.page(results)
    readme = words(pages.readme(results))
    assert "#ettr_mixed). On AMD EPYC, a job" in readme and "on two AMD EPYC cores" in readme


def test_headline_figures_have_no_aims():
    for text in (*pages.README_BLOCK.findall(pages.readme()), pages.page().partition("##")[0]):
        assert not re.search(r"\b(aim|met|missed|undecided)\b", text)


def test_a_result_without_a_section_is_linked(results):
    (results / "other.txt").write_text("22 faults\n")
    assert "[other.txt](benchmarks/results/other.txt)" in pages.page(results)


@pytest.mark.parametrize(
    ("text", "problem"), [('{"figures": {', "is not valid JSON"), ("{}", "lacks a figure")]
)
def test_a_damaged_file_is_named(tmp_path, text, problem):
    (tmp_path / "host_loss.json").write_text(text)
    with pytest.raises(ValueError, match=rf"host_loss\.json {problem}"):
        pages.page(tmp_path)


def test_every_benchmark_with_results_has_a_section_with_its_command():
    commands = [line.split("`")[1] for line in pages.page().splitlines() if "[results]" in line]
    assert "python -m benchmarks.overhead" in commands
    assert {c.split()[2].removeprefix("benchmarks.") for c in commands} <= summaries().keys()
    for path in pages.RESULTS.iterdir():
        scripts = (f"{path.stem}.py", f"{path.stem}/__main__.py")
        if any((pages.ROOT / "benchmarks" / script).exists() for script in scripts):
            assert path.stem in SECTIONS
            assert any(path.stem in command for command in commands), path.name


def test_an_interval_that_includes_the_aim_decides_nothing():
    kept = Aim.mean([96.8, 101.9, 83.2], 95, at_most=False)
    assert kept.error == pytest.approx(24.0, abs=0.1) and kept.undecided
    assert Aim.mean([1.0], 100).undecided and not Aim(0, 0).undecided
    assert Aim.ratio([6, 6, 6], [1, 2, 3], 1).error == pytest.approx(3.72, abs=0.01)


def test_a_table_escapes_its_separator():
    assert markdown_table(["name"], [["a|b"]])[-1] == "| a\\|b |"


def test_the_transport_is_that_of_the_last_policy():
    def event(kind, transport):
        who = {"run": "r", "role": "serving", "name": "serving", "attempt": 1, "pid": 1}
        return Event(**who, wall_s=1.0, mono_s=1.0, kind=kind, data={"transport": transport})

    initial, trained = event(Kind.PUBLISH, "disk"), event(Kind.PUBLISH, "nixl")
    assert transport_of([]) == ""
    assert transport_of([initial, trained, event(Kind.INSTALL, "disk")]) == "nixl"
