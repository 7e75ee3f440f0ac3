"""The guide's pages that train SmolLM2 work word for word, from a wheel in an empty folder. Their
jobs take all cores, and much memory."""

import pytest
from guide_pages import END, GUIDE, TRAIN_SMOLLM2, follow, programs  # noqa: F401

pytestmark = [pytest.mark.extended, pytest.mark.alone, pytest.mark.cold, pytest.mark.timeout(900)]


@pytest.mark.parametrize("name", TRAIN_SMOLLM2)
def test_the_commands_print_what_the_page_shows(name, programs, tmp_path):  # noqa: F811
    printed = follow(GUIDE / f"{name}.md", programs, tmp_path / "outputs" / TRAIN_SMOLLM2[name])
    assert name != "tutorial" or printed.endswith(f"Oslo\n{END}\n")
