"""`rollout.external_urls`, and the removed `rollout.router`."""

from __future__ import annotations

import json
from pathlib import Path

import pytest
from config_jobs import GOOD, job
from start_rules import check

from torchtitan_rl_ft.base.run_folder import RunFolder
from torchtitan_rl_ft.config.errors import ConfigError
from torchtitan_rl_ft.config.resolve import Resolved
from torchtitan_rl_ft.job.preflight.rules.job import Machine

MACHINE = Machine(exists=lambda path: True, find_program=lambda name: name)
EXTERNAL_ONLY = GOOD.replace("engines = 2\n", "engines = 0\n")


def rollout(text: str, more: str) -> str:
    return text.replace("[rollout]\n", f"[rollout]\n{more}\n")


@pytest.mark.parametrize("value", ["own", "smg"])
def test_the_removed_router_key_says_what_to_do(tmp_path: Path, value: str) -> None:
    with pytest.raises(ConfigError, match=r"rollout\.router no longer exists: remove it"):
        job(tmp_path, rollout(GOOD, f'router = "{value}"'))


def test_a_stored_run_with_the_removed_router_key_opens(tmp_path: Path) -> None:
    made = job(tmp_path, GOOD)
    path = made.write(RunFolder(tmp_path))
    stored = json.loads(path.read_text())
    stored["values"]["rollout"]["router"] = "smg"
    stored["origins"]["rollout.router"] = "command line"
    path.write_text(json.dumps(stored))
    assert Resolved.read(path).sections.rollout == made.sections.rollout


URL_PROBLEMS = [
    ("127.0.0.1:30000", "must have the form http://host:port"),
    ("http://127.0.0.1", "must have the form"),
    ("ftp://host:1", "must have the form"),
    ("http://host:99999", "is not a valid URL"),
    ("http://user:pw@host:1", "secrets do not belong in a configuration"),
    ("http://host:1/generate", "has a path"),
]


@pytest.mark.parametrize(("url", "problem"), URL_PROBLEMS)
def test_a_bad_address_is_refused(tmp_path: Path, url: str, problem: str) -> None:
    made = job(tmp_path, rollout(GOOD, f'external_urls = ["{url}"]'))
    [found] = check(made, MACHINE).problems
    assert problem in found
    assert "rollout.external_urls" in found


def test_an_address_is_named_once(tmp_path: Path) -> None:
    made = job(tmp_path, rollout(GOOD, 'external_urls = ["http://a:1", "http://a:1/"]'))
    [found] = check(made, MACHINE).problems
    assert "is listed twice" in found


def test_external_engines_alone_are_enough_and_what_starts_engines_is_ignored(
    tmp_path: Path,
) -> None:
    urls = 'external_urls = ["http://a:1", "http://b:1"]\nmin_engines = 2'
    made = job(tmp_path, rollout(EXTERNAL_ONLY, urls + "\nengine_start_timeout_s = 9"))
    report = check(made, MACHINE)
    assert report.problems == []
    assert any("has no effect" in w and "engine_start_timeout_s" in w for w in report.warnings)
    none = job(tmp_path, EXTERNAL_ONLY)
    assert any("needs at least one engine" in p for p in check(none, MACHINE).problems)
    too_many = job(tmp_path, rollout(EXTERNAL_ONLY, urls.replace("= 2", "= 3")))
    assert any("min_engines" in p for p in check(too_many, MACHINE).problems)
