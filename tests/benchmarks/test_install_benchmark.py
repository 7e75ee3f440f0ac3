"""The install benchmark gives both arms the same start, and judges their ratio."""

from benchmarks import install


def test_a_trial_keeps_pips_sources_but_no_cache_or_environment(tmp_path, monkeypatch):
    for name in ("VENV", "UV_INDEX_URL", "UV_CACHE_DIR", "PIP_CACHE_DIR", "PIP_FIND_LINKS"):
        monkeypatch.setenv(name, "outer")
    kept = [name for name, value in install.variables(tmp_path).items() if value == "outer"]
    assert kept == ["PIP_FIND_LINKS"]


def test_the_ratio_is_taken_within_pairs():
    trials = {
        arm: [{"install_s": 50, "first_step_s": s, "received_gb": 5} for s in seconds]
        for arm, seconds in {"make": (100, 200), "pip": (400, 800)}.items()
    }
    ratio = install.aims_of(trials)["make_over_pip"]
    assert (ratio.value, ratio.error) == (0.25, 0) and ratio.met
