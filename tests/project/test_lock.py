"""The lock file agrees with pyproject.toml, and fits every user's machine and index."""

import re
import tomllib
from pathlib import Path

import pytest
from packaging.requirements import Requirement
from packaging.specifiers import SpecifierSet
from packaging.utils import canonicalize_name

from bootstrap import lock
from bootstrap.environment import NEWEST_PYTHON, OLDEST_PYTHON, TESTED_PYTHON

ROOT = Path(__file__).parents[2]
PYPROJECT = (ROOT / lock.PYPROJECT).read_text()
HEADER, *LINES = (ROOT / lock.LOCK).read_text().splitlines(keepends=True)


def test_the_lock_was_made_from_these_requirements():
    assert lock.header(PYPROJECT) == HEADER, "run `make lock`"


def test_the_files_agree_on_the_versions_of_python():
    allowed = SpecifierSet(tomllib.loads(PYPROJECT)["project"]["requires-python"])
    minors = list(allowed.filter(f"3.{minor}" for minor in range(8, 30)))
    assert (minors[0], minors[-1]) == (OLDEST_PYTHON, NEWEST_PYTHON)
    assert (ROOT / ".python-version").read_text() == f"{TESTED_PYTHON}\n"
    assert TESTED_PYTHON in minors


def test_only_a_change_of_the_requirements_outdates_the_lock():
    assert lock.header(PYPROJECT.replace("ray[default]", "ray")) != lock.header(PYPROJECT)
    assert lock.header(PYPROJECT + "\n[tool.other]\n") == lock.header(PYPROJECT)


def test_the_lock_names_no_index_path_or_local_build():
    pin = r"[a-z0-9-]+==[a-z0-9.]+( ; [\w .'()<>=!*]+)?\n"
    assert [line for line in LINES if not re.fullmatch(pin, line)] == []


@pytest.mark.parametrize("machine", ["x86_64", "aarch64"])
@pytest.mark.parametrize("python", ["3.11", "3.12", "3.13"])
def test_every_requirement_has_one_version_that_satisfies_it(python, machine):
    host = dict(python_version=python, python_full_version=f"{python}.0", platform_machine=machine)

    def applying(lines):
        found = (Requirement(line.strip()) for line in lines)
        return [r for r in found if not r.marker or r.marker.evaluate(host)]

    pins, content = applying(LINES), tomllib.loads(PYPROJECT)
    versions = {pin.name: str(pin.specifier).removeprefix("==") for pin in pins}
    assert len(versions) == len(pins)
    project = content["project"]
    needs = project["dependencies"] + content["build-system"]["requires"]
    extras = project["optional-dependencies"]
    del extras["fla"]  # it would break users' own Qwen3.5 code on a CPU
    for need in applying(sum(extras.values(), needs)):
        if need.name != project["name"]:
            assert need.specifier.contains(versions[canonicalize_name(need.name)], True), need
