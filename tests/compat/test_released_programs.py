"""Users' programs give the results that they gave on the releases. See programs/__init__.py."""

import re
from pathlib import Path

import pytest

from .programs import PROGRAMS, changed_behavior
from .programs.program import RECORDED, RELEASES
from .programs.user import User
from .releases import RELEASES as PINNED

CHANGELOG = Path(__file__).parents[2] / "CHANGELOG.md"
QUICK, EXTENDED = [pytest.mark.timeout(240)], [pytest.mark.extended, pytest.mark.timeout(900)]


@pytest.mark.parametrize(
    "program",
    [pytest.param(p, marks=EXTENDED if p.extended else QUICK) for p in PROGRAMS.values()],
    ids=str,
)
def test_a_program_gets_what_the_releases_gave_it(program, tmp_path):
    with User(tmp_path) as user:
        results = program.results(user)
    assert results == program.expected(), user.printed[-4000:] + user.log()
    for follow in program.follows:
        assert re.search(follow.warns, user.printed), f"no warning about {follow.warns!r}"


def test_every_program_is_recorded_on_every_release_that_it_supports():
    assert tuple(release.commit for release in PINNED) == RELEASES
    assert {file.stem for file in RECORDED.iterdir()} == PROGRAMS.keys()
    for program in PROGRAMS.values():
        recorded = {tuple(given) for given in program.recorded().values()}
        assert recorded == {program.releases}, f"record {program}"


def test_a_program_takes_a_side_exactly_where_the_releases_differ():
    for program in PROGRAMS.values():
        settled = [name for follow in program.follows for name in follow.results]
        assert sorted(settled) == sorted(program.disputed()), program.file
        assert all(follow.release in program.releases and follow.why for follow in program.follows)


def changed_rows():
    """The first cells of the tables under "Changed behavior", without links."""
    text = CHANGELOG.read_text()
    text = text[: text.index("\n## ", text.index(f"\n## {changed_behavior.SINCE}") + 1)]
    tables = re.findall(r"^### Changed behavior$(.*?)(?=^#|\Z)", text, re.M | re.S)
    cells = [cell for table in tables for cell in re.findall(r"^\| (.*?) \|", table, re.M)[1:]]
    return [re.sub(r"\[(.*?)\]\(.*?\)", r"\1", cell) for cell in cells]


def test_every_changed_behavior_has_a_program_or_a_reason():
    rows = changed_rows()
    openings = [
        *changed_behavior.PROGRAMS_OF_ROW,
        *changed_behavior.CANNOT_BE_NOTICED,
        *changed_behavior.NEEDS_OTHER_MACHINES,
        *changed_behavior.NOT_PINNED,
    ]
    assert [row for row in rows if sum(map(row.startswith, openings)) != 1] == []
    assert [words for words in openings if sum(row.startswith(words) for row in rows) != 1] == []
    for names in changed_behavior.PROGRAMS_OF_ROW.values():
        assert names and set(names) <= PROGRAMS.keys()
