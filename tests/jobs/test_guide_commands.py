"""The guide's pages work word for word, from a wheel in an empty folder. These train the tiny
model or none, and `test_guide_training.py` has the others."""

import pytest
from guide_pages import GUIDE, TRAIN_SMOLLM2, follow, programs  # noqa: F401

pytestmark = [pytest.mark.extended, pytest.mark.cold, pytest.mark.timeout(900)]

PAGES = [page for page in sorted(GUIDE.glob("*.md")) if page.stem not in TRAIN_SMOLLM2]


@pytest.mark.parametrize("page", PAGES, ids=lambda page: page.stem)
def test_the_commands_print_what_the_page_shows(page, programs, tmp_path):  # noqa: F811
    follow(page, programs, tmp_path / "outputs/rl_ft")
