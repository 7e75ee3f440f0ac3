"""Python names and messages that a release documented: every call that was valid stays valid."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

from .releases import RELEASES
from .surface import message

pytestmark = pytest.mark.timeout(120)

RELEASED = {(r.commit, name): old for r in RELEASES for name, old in r.pinned("python").items()}
POSITIONAL = ("POSITIONAL_ONLY", "POSITIONAL_OR_KEYWORD", "VAR_POSITIONAL")
READ_SIGNATURES = """
import json, sys
sys.path.append(sys.argv[1])
from compat.surface import parameters
print(json.dumps({name: parameters(name) for name in sys.argv[2:]}))
"""


def test_signatures(tmp_path):
    """In another process, because importing the trainer patches TorchTitan for the CPU."""
    command = [sys.executable, "-c", READ_SIGNATURES, Path(__file__).parents[1]]
    command += dict.fromkeys(name for _, name in RELEASED)
    found = json.loads(subprocess.check_output(command, cwd=tmp_path).splitlines()[-1])
    broken = {pin: list(breaks(old or [], found[pin[1]] or [])) for pin, old in RELEASED.items()}
    assert {name: why for name, why in broken.items() if why} == {}


@pytest.mark.parametrize("release", RELEASES[1:], ids=str)
def test_messages_keep_their_fields_and_require_no_new_ones(release):
    for name, old in release.pinned("messages").items():
        new = message(name)
        assert old.keys() <= new.keys(), name
        assert [field for field, required in new.items() if required and not old.get(field)] == []


def breaks(old, new):
    remaining = {name: (place, kind, default) for place, (name, kind, default) in enumerate(new)}
    for place, (name, kind, default) in enumerate(old):
        if name not in remaining:
            yield f"{name} is gone"
            continue
        new_place, new_kind, new_default = remaining.pop(name)
        if new_kind not in (kind, "POSITIONAL_OR_KEYWORD"):
            yield f"{name} is now {new_kind}"
        if kind in POSITIONAL and new_place != place:
            yield f"{name} has moved"
        if default not in ("required", new_default):
            yield f"{name} was {default} and is now {new_default}"
    for name, (_, _, default) in remaining.items():
        if default == "required":
            yield f"{name} is new and required"
