"""The install benchmark gives both arms the same start, and its page shows their ratio."""

from benchmarks import install, pages
from benchmarks.report import finish


def test_a_trial_keeps_pips_sources_but_no_cache_or_environment(tmp_path, monkeypatch):
    for name in ("VENV", "UV_INDEX_URL", "UV_CACHE_DIR", "PIP_CACHE_DIR", "PIP_FIND_LINKS"):
        monkeypatch.setenv(name, "outer")
    kept = [name for name, value in install.variables(tmp_path).items() if value == "outer"]
    assert kept == ["PIP_FIND_LINKS"]


def test_the_page_shows_the_ratio_within_pairs(tmp_path):
    trials = {
        arm: [{"install_s": 50, "first_step_s": s, "received_gb": 5} for s in seconds]
        for arm, seconds in {"make": (100, 200), "pip": (400, 800)}.items()
    }
    figures = {"trials": trials, "local_sources": 1}
    finish("install", figures, install.aims_of(trials), out=tmp_path / "install.json")
    page = " ".join(pages.page(tmp_path).split())
    assert "in 0.25 of the time" in page and "(2 pairs of trials; aim: 0.5, met)" in page
    assert "local disk" in page and "`python -m benchmarks.install`" in page
