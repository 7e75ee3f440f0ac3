"""The folders for a user's state and caches, and the check that they can be written."""

import os

import pytest

from torchtitan_rl_ft.base import home
from torchtitan_rl_ft.job.preflight.checks.home import findings


@pytest.fixture(autouse=True)
def read_only(tmp_path, monkeypatch):
    """Permissions do not bind root."""
    (closed := tmp_path / "home").mkdir()
    monkeypatch.setattr(os, "environ", {"HOME": str(closed)})
    monkeypatch.setattr(os, "access", lambda path, _: not path.is_relative_to(closed))


def said():
    return [(finding.ok, finding.text) for finding in findings(None)]


def test_the_folders_follow_home_and_the_xdg_variables(tmp_path):
    os.environ["HOME"] = str(tmp_path)
    assert home.state_home() == tmp_path / ".local/state/torchtitan_rl_ft"
    assert home.cache_home() == tmp_path / ".cache/torchtitan_rl_ft"
    assert said() == []
    os.environ |= {"XDG_STATE_HOME": str(tmp_path / "s"), "XDG_CACHE_HOME": str(tmp_path / "c")}
    assert home.state_home() == tmp_path / "s/torchtitan_rl_ft"
    assert home.cache_home() == tmp_path / "c/torchtitan_rl_ft"
    assert said() == [] and os.listdir(tmp_path) == ["home"]


def test_a_read_only_home_is_refused_with_the_remedy(tmp_path):
    (refused, why), _ = said()
    assert refused is False and str(home.state_home()) in why and "set HOME" in why


def test_read_only_caches_get_a_warning(tmp_path):
    os.environ["XDG_STATE_HOME"] = str(tmp_path)
    [(warned, warning)] = said()
    assert warned is None and f"HOME={tmp_path / 'home'}" in warning


def test_a_chosen_folder_is_named(tmp_path):
    closed = tmp_path / "home/closed"
    os.environ |= {"HOME": str(tmp_path), "XDG_STATE_HOME": str(closed), "HF_HOME": str(closed)}
    (refused, why), (warned, warning) = said()
    assert refused is False and "set XDG_STATE_HOME" in why
    assert warned is None and f"HF_HOME={closed}" in warning


def test_a_user_without_a_home_is_refused_with_the_remedy(monkeypatch):
    os.environ.clear()
    monkeypatch.setattr("pwd.getpwuid", {}.__getitem__)
    monkeypatch.setattr(os, "access", lambda path, _: False)
    [(refused, why)] = said()
    assert refused is False and "set HOME" in why and home.cache_home() == home.NO_HOME
