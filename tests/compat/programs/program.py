"""A program, what the releases gave it, and what today's package therefore owes it."""

import json
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

from .user import User

V0_1_FIRST, V0_1, V0_2, V0_3, V0_4 = "5b6c6ea", "1501a2d", "41bc0ae", "9a07da2", "0e9b90f"
RELEASES = (V0_1_FIRST, V0_1, V0_2, V0_3, V0_4)
RECORDED = Path(__file__).with_name("recorded")


@dataclass(frozen=True)
class Follow:
    """Settles `results` on which the releases differ: today's package gives those of `release`."""

    release: str
    results: tuple[str, ...]
    why: str
    warns: str = ""
    """A pattern for the warning that the users of the other releases are owed."""


@dataclass(frozen=True)
class Program:
    function: Callable[[User], dict]
    since: str
    """The first release with the features that it uses."""

    follows: tuple[Follow, ...]
    extended: bool
    """Whether it is too slow for `make test`."""

    def __str__(self):
        return self.function.__name__

    @property
    def releases(self):
        return RELEASES[RELEASES.index(self.since) :]

    @property
    def file(self):
        return RECORDED / f"{self}.json"

    def results(self, user):
        """Run it. The results have the types that they would have in a recording."""
        return json.loads(json.dumps(self.function(user)))

    def recorded(self):
        """For each result, its value in each release."""
        return json.loads(self.file.read_text()) if self.file.exists() else {}

    def disputed(self):
        """The results on which the releases differ."""
        return {
            name
            for name, given in self.recorded().items()
            if any(value != given[self.since] for value in given.values())
        }

    def expected(self):
        chosen = {name: follow.release for follow in self.follows for name in follow.results}
        return {
            name: given[chosen.get(name, self.since)] for name, given in self.recorded().items()
        }


PROGRAMS: dict[str, Program] = {}


def program(since, *follows, extended=False):
    def register(function):
        assert function.__name__ not in PROGRAMS
        PROGRAMS[function.__name__] = Program(function, since, follows, extended)
        return function

    return register
