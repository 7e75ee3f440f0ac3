"""The guide's commands for GPUs and clusters are valid. `jobs/test_guide_*.py` run the rest."""

import re
import shlex
import subprocess

import pytest
from guide_pages import END, GUIDE, blocks, not_printed

from torchtitan_rl_ft import cli
from torchtitan_rl_ft.cli.commands.arguments import parse

PAGES = [page for page in sorted(GUIDE.glob("*.md")) if not all(b.runs for b in blocks(page))]


@pytest.mark.parametrize("page", PAGES, ids=lambda page: page.stem)
def test_check_accepts_the_jobs_that_cannot_run_here(page, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for name, text in re.findall(r"cat > (\S+) <<'EOF'\n(.*?\n)EOF", page.read_text(), re.DOTALL):
        (tmp_path / name).write_text(text)
    for folder in re.findall(r"^torchtitan init (\S+)", page.read_text(), re.MULTILINE):
        assert cli.main(["init", folder]) == 0
    script = "".join(block.commands for block in blocks(page) if not block.runs)
    subprocess.run(["bash", "-n"], input=script, text=True, check=True)
    script = script.replace("\\\n", "").replace("/shared", str(tmp_path))
    script = re.sub(r"sbatch .*\.sbatch (.*)", r"torchtitan run \1 --cluster.launcher ray", script)
    lines = re.findall(r"^torchtitan (.*)", script, re.MULTILINE)
    assert lines
    for command, *arguments in map(shlex.split, lines):
        parse([command, *arguments])
        if command == "run":
            hosts = ["--gpus=8", "--gpu-memory-gb=80", *["--nodes=3"] * ("ray" in arguments)]
            assert cli.main(["check", *arguments, "--quick", *hosts]) == 0


def test_wrong_output_is_found(tmp_path):
    page = tmp_path / "page.md"
    page.write_text(
        "```sh\nfirst\n```\n```text\nstep 1 ... done\nexit code 7\nreward           0\nlate\n```\n"
        "```sh\n# Needs GPUs.\nsecond\n```\n```sh\nthird\n```\n"
    )
    printed = f"step  20 is done\nexit code 75\nreward           0.5\n{END}\nlate\n{END}\n"
    assert not_printed(page, printed) == ["exit code 7", "reward           0", "late"]
