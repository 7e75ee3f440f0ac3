"""The tutorial works word for word, from a wheel in an empty folder."""

import pytest
from guide_pages import END, GUIDE, follow
from installed_wheel import build_wheel, install_wheel

pytestmark = [pytest.mark.extended, pytest.mark.alone, pytest.mark.cold]


@pytest.mark.timeout(900)
def test_the_commands_print_what_it_shows(tmp_path):
    programs = install_wheel(build_wheel(tmp_path), tmp_path / "venv")
    printed = follow(GUIDE / "tutorial.md", programs, tmp_path / "empty/outputs/job")
    assert printed.endswith(f"Oslo\n{END}\n")
