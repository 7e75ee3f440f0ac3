"""Each page of the guide works word for word, from a wheel in an empty folder."""

import pytest
from guide_pages import GUIDE, not_printed, script
from installed_wheel import build_wheel, install_wheel
from job_run import Job
from pretrained import require_smollm2

PAGES = [page for page in sorted(GUIDE.glob("*.md")) if script(page)]
RUN_FOLDERS = {"tutorial": "job", "own-task": "orders", "agent": "parcels"}


@pytest.fixture(scope="module")
def programs(tmp_path_factory):
    folder = tmp_path_factory.mktemp("wheel")
    return install_wheel(build_wheel(folder), folder / "venv")


@pytest.mark.timeout(900)
@pytest.mark.parametrize("page", PAGES, ids=lambda page: page.stem)
def test_the_commands_print_what_the_page_shows(page, programs, tmp_path):
    if "smollm2" in page.read_text().lower():
        require_smollm2()
    (outputs := tmp_path / "outputs").mkdir()
    with Job(outputs / RUN_FOLDERS.get(page.stem, "rl_ft")) as job:
        job.env |= {"PATH": f"{programs}:{job.env['PATH']}", "PYTHONPATH": ""}
        commands = f"cd ..; exec 2>&1\n{script(page)}"
        job.spawn("shell", "bash", "-ec", commands, CUDA_VISIBLE_DEVICES="")
        assert job.end("shell", timeout_s=800) == 0, job.out("shell")
    assert not_printed(page, job.out("shell")) == [], job.out("shell")
