"""Emitters and the structs that their events are decoded to must not drift apart."""

from __future__ import annotations

import ast
import re
from collections import defaultdict
from pathlib import Path
from typing import Any, get_type_hints

import pytest
from released_figures import unpack
from run_events import typed

import torchtitan_rl_ft
from torchtitan_rl_ft.base.events.log import Kind, read_events
from torchtitan_rl_ft.base.events.model import DROP_LABELS
from torchtitan_rl_ft.base.events.types import TYPES, TypedEvent, decode
from torchtitan_rl_ft.journal import drop_kinds

PACKAGE = Path(torchtitan_rl_ft.__file__).parent

OPTIONAL = {
    Kind.RUN: {"ranks", "standby_ranks", "colocated", "exit_code"},
    Kind.PARK: {"delay_s", "waits_for_node", "blocked"},
    Kind.PROMOTE: {"standby", "replaces"},
    Kind.FAULT: {"limit_s", "parts", "verdict", "lost_s"},
    Kind.WARN: {"shared"},
    Kind.CHAOS: {"fault"},
    Kind.MOVE: {"refusals"},
    Kind.STOP: {"replica_id"},
    Kind.DROP: {"group", "groups", "batch", "episodes"},
    Kind.PARTIAL: {"tokens", "group", "recovery", "took_s", "lost_worker"},
    Kind.PUBLISH: {"transport"},
}
"""Fields that only some emitters of a kind pass."""


@pytest.fixture(scope="module")
def emitters() -> dict[Kind, dict[str, set[str | None]]]:
    """The keywords of each call with `ev.X` or `Kind.X`. None stands for `**fields`."""
    found = defaultdict(dict)
    for path in PACKAGE.rglob("*.py"):
        source = path.read_text()
        nodes = ast.walk(ast.parse(source)) if "emit(" in source or ".put" in source else ()
        for call in (node for node in nodes if isinstance(node, ast.Call)):
            keywords = {keyword.arg for keyword in call.keywords}
            if getattr(call.func, "attr", "") == "put_all":  # takes the fields as dictionaries
                keywords.add(None)
            for owner, _, name in (ast.unparse(arg).partition(".") for arg in call.args):
                if keywords and owner in ("ev", "Kind") and name.upper() in Kind.__members__:
                    where = f"{path.relative_to(PACKAGE)}:{call.lineno}"
                    found[Kind[name.upper()]][where] = keywords
    return found


def test_emitters_name_a_struct_for_the_type_checker():
    untyped = [p for p in PACKAGE.rglob("*.py") if re.search(r"emit\(\s*Kind\.", p.read_text())]
    assert untyped == [PACKAGE / "base/events/log.py"]  # its `warn`


def test_every_kind_has_a_struct():
    assert set(TYPES) == set(Kind)


@pytest.mark.parametrize("kind", Kind)
def test_emitters_pass_the_fields_that_readers_expect(kind, emitters):
    read = {name for name, hint in get_type_hints(TYPES[kind]).items() if hint is not Any}
    declared = read - set(TypedEvent.__struct_fields__)
    for where, keywords in emitters[kind].items():
        missing = declared - keywords - OPTIONAL.get(kind, set())
        assert None in keywords or not missing, f"{where} does not pass {missing}"
    passed = set().union(*emitters[kind].values())
    assert None in passed or declared <= passed, f"no emitter passes {declared - passed}"


@pytest.mark.parametrize("case", ["killed", "chaos"])
def test_every_event_of_the_release_fits_its_type(case, tmp_path):
    assert [decode(event) for event in read_events(unpack(case, tmp_path) / "events.jsonl")]


def test_data_of_the_wrong_type_is_named():
    with pytest.raises(ValueError, match=r"Expected `int`, got `str` - at `\$.samples`"):
        typed(Kind.SEAL, data={"samples": "many"})


def test_the_subjects_pid_is_not_the_writers():
    assert typed(Kind.SPAWN, pid=1).pid is None
    spawn = typed(Kind.SPAWN, pid=1, data={"subject": "rollout", "pid": 2, "unknown": [1]})
    assert (spawn.name, spawn.writer_pid, spawn.subject, spawn.pid) == (
        "supervisor",
        1,
        "rollout",
        2,
    )


def test_a_field_takes_precedence_over_a_released_sentence():
    cause = "takes the place of engine-0"
    assert typed(Kind.PROMOTE, cause=cause).replaces == "engine-0"
    assert typed(Kind.PROMOTE, cause=cause, data={"replaces": "engine-1"}).replaces == "engine-1"


def test_every_drop_kind_has_a_label():
    assert set(DROP_LABELS) == set(drop_kinds.KINDS)
