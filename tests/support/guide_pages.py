"""The commands of the guide's pages, and the output that they show.

A page's `sh` blocks run in order, in one shell. A `text` block shows the output of the `sh` block
before it: `...` stands for anything, lines may be left out, and numbers may differ. A block that
begins with `# Needs` takes GPUs or a cluster, and is not run.
"""

from __future__ import annotations

import re
from dataclasses import dataclass
from pathlib import Path

import pytest
from code_sandbox import HAS_SANDBOX, NO_SANDBOX
from installed_wheel import build_wheel, install_wheel
from job_run import Job
from job_warnings import warnings_of
from pretrained import require_smollm2

GUIDE = Path(__file__).parents[2] / "docs" / "guide"
END = "--- end of block ---"
NUMBER = r"-?\d[\d.,]*"
EXACT = re.compile(r"exit code \d|^reward {11}\d")
"""Exit codes and the rewards of `preview` are the same in every run."""
MAY_WARN = re.compile("torchtitan check|pip install|from transformers")
"""`check` plans for models and data that are not there yet. The other two are not this package."""
TRAIN_SMOLLM2 = {
    "tutorial": "job",
    "own-task": "orders",
    "agent": "parcels",
    "mixed-data": "mixture",
}
"""The run folder of each page that trains the pretrained model."""


@dataclass
class Block:
    commands: str
    shown: str = ""

    @property
    def runs(self) -> bool:
        return not self.commands.startswith("# Needs ")


def blocks(page: Path) -> list[Block]:
    found = []
    for language, text in re.findall(r"^```(\w*)\n(.*?)^```", page.read_text(), re.S | re.M):
        if language == "sh":
            found.append(Block(text))
        else:
            assert language == "text" and found[-1].runs, f"nothing tests this block:\n{text}"
            found[-1].shown += text
    return found


def script(page: Path) -> str:
    return "".join(f"{block.commands}echo '{END}'\n" for block in blocks(page) if block.runs)


@pytest.fixture(scope="module")
def programs(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("wheel")
    return install_wheel(build_wheel(folder), folder / "venv")


def follow(page: Path, programs: Path, run_folder: Path) -> str:
    """Run the page with the `programs` of a wheel, check its output, and return it. No job may
    warn. `run_folder` is the page's `outputs/NAME`, below an empty folder."""
    if "smollm2" in page.read_text().lower():
        require_smollm2()
    if "rewards.md#code" in page.read_text() and not HAS_SANDBOX:
        pytest.skip(NO_SANDBOX)
    run_folder.parent.mkdir(parents=True)
    with Job(run_folder) as job:
        job.env |= {"PATH": f"{programs}:{job.env['PATH']}", "PYTHONPATH": ""}
        job.env["CLONE"] = str(GUIDE.parents[1])  # a page copies the examples from there
        if page.stem in TRAIN_SMOLLM2:
            del job.env["OMP_NUM_THREADS"]  # the job then divides all cores among its roles
        commands = f"cd ..; exec 2>&1\n{script(page)}"
        job.spawn("shell", "bash", "-ec", commands, CUDA_VISIBLE_DEVICES="")
        assert job.end("shell", timeout_s=800) == 0, job.out("shell")
    printed = job.out("shell")
    assert not (missing := not_printed(page, printed)), f"{missing} is not in:\n{printed}"
    logs = [file.read_text() for file in run_folder.parents[1].glob("*.log")]
    quiet = [
        output for block, output in _outputs(page, printed) if not MAY_WARN.search(block.commands)
    ]
    assert not (warnings := warnings_of(job, "".join(quiet), *logs)), warnings
    return printed


def not_printed(page: Path, printed: str) -> list[str]:
    """What the page shows, but the same block of its `script` has not printed."""
    return [
        part
        for block, output in _outputs(page, printed)
        for part in re.split(r"\n|\.\.\.", block.shown)
        if not re.search(_pattern(part), output)
    ]


def _outputs(page: Path, printed: str) -> list[tuple[Block, str]]:
    ran = [block for block in blocks(page) if block.runs]
    return list(zip(ran, printed.split(END)[:-1], strict=True))


def _pattern(part: str) -> str:
    words = " ".join(part.split())
    if EXACT.search(part):
        pattern = re.escape(words) + r"(?![\d.])"
    else:
        pattern = NUMBER.join(map(re.escape, re.split(NUMBER, words)))
    return pattern.replace(r"\ ", r"\s+")
