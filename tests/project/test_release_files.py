"""The Dockerfile, the workflow and the changelog. No test builds the image or runs the workflow."""

import re
import shlex
import shutil
import subprocess
import tomllib
from pathlib import Path

import pytest
import yaml
from optional_libraries import CACHE

from torchtitan_rl_ft import __version__

ROOT = Path(__file__).parents[2]
DOCKERFILE = (ROOT / "Dockerfile").read_text()
PROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
WORKFLOW = ROOT / ".github/workflows/ci.yml"


def program(name):
    found = shutil.which(name, path=CACHE / name / "bin") or shutil.which(name)
    return found or pytest.skip(f"no {name} in {CACHE} or on PATH: .ci/run installs it")


def assert_clean(linter, *arguments):
    done = subprocess.run([program(linter), *arguments], cwd=ROOT, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr


def test_hadolint_accepts_the_dockerfile():
    assert_clean("hadolint", "--failure-threshold=style", "Dockerfile")


def test_actionlint_accepts_the_workflow():
    shellcheck = f"-shellcheck={shlex.quote(program('shellcheck'))}"
    assert_clean("actionlint", shellcheck, "-config-file=.github/actionlint.yaml", WORKFLOW)


def test_shellcheck_accepts_the_ci_script():
    assert_clean("shellcheck", ".ci/run")


def test_the_build_context_has_what_the_dockerfile_copies():
    copied = set(" ".join(re.findall(r"^COPY (.+) \S+$", DOCKERFILE, re.MULTILINE)).split())
    assert copied == set(re.findall(r"^!(.+)", (ROOT / ".dockerignore").read_text(), re.MULTILINE))
    assert copied >= {"pyproject.toml", PROJECT["readme"], PROJECT["name"]}
    assert [name for name in copied if not (ROOT / name).exists()] == []


def test_the_image_has_the_cuda_version_of_the_locked_torch():
    version = re.search(r"^FROM nvidia/cuda:([\d.]+)-devel-", DOCKERFILE, re.MULTILINE)[1]
    assert f"\ncuda-toolkit=={version}" in (ROOT / "requirements-lock.txt").read_text()


def test_the_image_has_every_extra_that_a_job_can_need():
    extras = re.search(r'"\.\[(.+)\]"', DOCKERFILE)[1].split(",")
    assert set(extras) == set(PROJECT["optional-dependencies"]) - {"dev", "docs"}


def test_the_images_caches_outlive_a_container():
    folders = re.findall(r"_CACHE_\w+=(\S+)", DOCKERFILE)
    assert folders and all(folder.startswith("/runs/.cache") for folder in folders)


def test_the_kubernetes_examples_name_the_image():
    manifests = "".join(file.read_text() for file in ROOT.glob("examples/kubernetes/*.yaml"))
    images = re.findall(r"image: (?:&image )?(\w\S+)", manifests)
    assert set(images) == {re.search(r"docker build --tag (\S+)", DOCKERFILE)[1]}


def test_the_workflow_uploads_the_folder_that_make_docs_writes():
    upload = yaml.safe_load(WORKFLOW.read_text())["jobs"]["cpu"]["steps"][-1]
    assert f" {upload['with']['path']}/index.html" in (ROOT / "Makefile").read_text()


def test_the_changelog_starts_with_this_version():
    assert re.search(r"\n## (\S+)", (ROOT / "CHANGELOG.md").read_text())[1] == __version__
