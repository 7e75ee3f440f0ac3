"""The project as a wheel or a git repository, installed as a user would have it."""

from __future__ import annotations

import shutil
import subprocess
import sys
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]


def _copy_sources(folder: Path) -> Path:
    """A build writes into its sources, and the checkout must stay as it is."""
    copy = folder / "source"
    ignore = shutil.ignore_patterns("__pycache__")
    shutil.copytree(ROOT / "torchtitan_rl_ft", copy / "torchtitan_rl_ft", ignore=ignore)
    for name in ("pyproject.toml", "README.md", ".gitignore"):
        shutil.copy(ROOT / name, copy)
    return copy


def build_wheel(folder: Path) -> Path:
    """Build the wheel into `folder`."""
    command = [sys.executable, "-m", "build", "--wheel", "--no-isolation", "--outdir", str(folder)]
    done = subprocess.run(command, cwd=_copy_sources(folder), capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr
    (wheel,) = folder.glob("torchtitan_rl_ft-*.whl")
    return wheel


def git_requirement(folder: Path) -> str:
    """Commit the sources to a new repository in `folder`. Returns what pip takes to install it."""
    copy = _copy_sources(folder)
    git = "git -c user.name=Test -c user.email=test@example.com -c commit.gpgsign=false"
    for command in ("init --quiet", "add --all", "commit --quiet --message=Sources"):
        subprocess.run(f"{git} {command}".split(), cwd=copy, check=True)
    url = copy.as_uri().replace("://", "://localhost")  # pip 23.2 refuses a URL without a host
    return f"torchtitan_rl_ft[torchft,sglang] @ git+{url}"


def install_wheel(wheel: Path | str, venv: Path) -> Path:
    """Make the environment `venv` with the wheel in it (--no-deps), which pip builds if it is given
    a `git_requirement`. For the rest it sees this environment's packages, but not its editable
    install of this project. Returns its bin/."""
    subprocess.run([sys.executable, "-m", "venv", "--without-pip", str(venv)], check=True)
    (site,) = (venv / "lib").glob("python*/site-packages")
    (here,) = {p for p in sys.path if p.endswith("site-packages")}
    (site / "rest.pth").write_text(f"{here}\n")
    pip = [sys.executable, "-m", "pip", "--python", str(venv / "bin" / "python"), "install"]
    offline = ["--no-deps", "--no-index", "--no-build-isolation", "--disable-pip-version-check"]
    subprocess.run([*pip, "--quiet", "--ignore-installed", *offline, str(wheel)], check=True)
    return venv / "bin"
