"""The lock file agrees with pyproject.toml, and fits every user's machine and index."""

import re
import sys
import tomllib
from importlib.metadata import packages_distributions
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
IMPORT = re.compile(r"^ *(?:from (\w+)[\w.]* import |import (\w+)[\w.]*(?: as \w+| +#|$))", re.M)


def test_the_lock_was_made_from_these_requirements():
    assert lock.header(PYPROJECT) == HEADER, "run `make lock`"


def test_the_files_agree_on_the_versions_of_python():
    allowed = SpecifierSet(tomllib.loads(PYPROJECT)["project"]["requires-python"])
    minors = list(allowed.filter(f"3.{minor}" for minor in range(8, 30)))
    assert (minors[0], minors[-1]) == (OLDEST_PYTHON, NEWEST_PYTHON)
    assert (ROOT / ".python-version").read_text() == f"{TESTED_PYTHON}\n"
    assert TESTED_PYTHON in minors


def test_every_imported_library_is_declared_with_a_lowest_version():
    project = tomllib.loads(PYPROJECT)["project"]
    extras = (needs for name, needs in project["optional-dependencies"].items() if name != "dev")
    needs = map(Requirement, sum(extras, project["dependencies"]))
    bounded = {
        canonicalize_name(need.name)
        for need in needs
        if any(each.operator in (">=", "==") for each in need.specifier)
    }
    files = list((ROOT / project["name"]).rglob("*.py"))
    imported = {a or b for file in files for a, b in IMPORT.findall(file.read_text())}
    # An engine's interpreter imports these files by their own names.
    own = {path.stem for path in (ROOT / project["name"] / "models" / "platform").iterdir()}
    libraries = imported - sys.stdlib_module_names - own - {project["name"]}
    assert {"torch", "wandb", "yaml"} <= libraries
    providers = packages_distributions()
    named = {name: set(map(canonicalize_name, providers.get(name, [name]))) for name in libraries}
    assert [name for name in named if bounded.isdisjoint(named[name])] == []


def test_only_a_change_of_the_requirements_outdates_the_lock():
    assert lock.header(PYPROJECT.replace("ray[default]", "ray")) != lock.header(PYPROJECT)
    assert lock.header(PYPROJECT + "\n[tool.other]\n") == lock.header(PYPROJECT)


def test_the_lock_names_no_index_path_or_local_build():
    pin = r"[a-z0-9-]+==[a-z0-9.]+( ; [\w .'()<>=!*]+)?\n"
    assert [line for line in LINES if not re.fullmatch(pin, line)] == []


@pytest.mark.parametrize("machine", ["x86_64", "aarch64"])
@pytest.mark.parametrize("python", ["3.12", "3.13"])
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
