"""The syntax of a fault plan. Each line has an action on a target, and a moment.

FAULT  = ACTION MOMENT
ACTION = "kill" TARGET
       | ("stop" | "blackhole") TARGET ["for" SECONDS "s"]
       | "slow" TARGET SHARE "%" "for" SECONDS "s"
       | "fail" TARGET "all-reduce" ["for" SECONDS "s"]
       | "fill" "disk" "of" TARGET "for" SECONDS "s"
       | "break" "disk" "of" TARGET ["with" ERROR] "for" SECONDS "s"
       | "corrupt" TARGET WRONG [SPAN] | "corrupt batch with nan"
       | "throttle" TARGET FACTOR "x" [SPAN]
WRONG  = "gradient with" ("nan" | "element" VALUE | "factor" VALUE)
       | ("weights" | "optimizer" | "update") "with bit" BIT
       | "logits with" ("noise" VALUE | "shift" N)
SPAN   = "once" | "until replaced" | "permanently" | "for" N "steps" | "for" SECONDS "s"
TARGET = "supervisor" | "lighthouse" | "serving" | "rollout" | "inspector"
       | "trainer-" G | "standby-" N | "relay-" N | "engine-" N ["." PART] | "environment"
       | "any engine" | "any trainer" | "any standby" | "any relay"
       | "source of" ("trainer-" G ["." RANK] | "any trainer")
PART   = "server" | "scheduler" | "detokenizer"
MOMENT = ("at step" K | "at rollout" K | "at phase" NAME ["of" WHO]) ["plus" SECONDS "s"]
       | "after" SECONDS "s" ["of training"] | "in step" K

A "relay" is a weight server, and the "source of" a rank is the weight server that it writes to.
The "environment" is one worker that runs an episode. Only "corrupt" and "throttle" take the moment
"in step", and the target "trainer-" G "." RANK.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from enum import StrEnum
from typing import Literal

from torchtitan_rl_ft.config.errors import near_miss
from torchtitan_rl_ft.config.planning.role_types import ROLE_TYPES

EXAMPLE = "kill engine-1 at step 2"
_TARGETS = [role for role in ROLE_TYPES.values() if role.name != "chaos"]
ROLES = ("supervisor", *(role.name for role in _TARGETS if not role.numbered))
NUMBERED = tuple(role.name for role in _TARGETS if role.numbered)
SOURCE_OF = "source of "
BATCH = "batch"
DISK_ERRORS = ("EIO", "ENOSPC", "EDQUOT", "EROFS", "ESTALE")
ANY = tuple(f"any {kind}" for kind in NUMBERED)
PARTS = ("server", "scheduler", "detokenizer")
LOOKED_UP = ("serving", "rollout", "inspector")
"""Clients look these roles up before each request, so a proxy can take their place."""


class FaultKind(StrEnum):
    KILL = "kill"  # SIGKILL; engines and trainers with all their processes
    STOP = "stop"  # SIGSTOP, for a time or until the job ends
    SLOW = "slow"  # SIGSTOP and SIGCONT in turns
    BLACKHOLE = "blackhole"  # connections to it are accepted, but no data passes
    FAIL = "fail"  # its all-reduce across the replica groups fails
    FILL = "fill"  # the disk that it writes to is full
    BREAK = "break"  # the folder that it writes to gives the error `effect`
    CORRUPT = "corrupt"  # it computes wrong values
    THROTTLE = "throttle"  # its computation takes longer, while it answers as fast as before


class Site(StrEnum):
    """What a fault affects inside a trainer or an engine."""

    GRADIENT = "gradient"
    WEIGHTS = "weights"
    OPTIMIZER = "optimizer"
    UPDATE = "update"  # a weight as the optimizer writes it; the two above change afterwards
    LOGITS = "logits"
    SPEED = "speed"


EFFECTS = {
    "trainer": {
        Site.GRADIENT: ("nan", "element", "factor"),
        Site.WEIGHTS: ("bit",),
        Site.OPTIMIZER: ("bit",),
        Site.UPDATE: ("bit",),
    },
    "engine": {Site.LOGITS: ("noise", "shift")},
}
_STRENGTHS: dict[str, tuple[str, Callable[[float], bool]]] = {
    "element": ("a value that fits float32, like 1e9", lambda x: True),
    "factor": ("a factor other than 1, like 1000", lambda x: x != 1),
    "bit": ("a bit from 0 to 31", lambda x: x in range(32)),
    "noise": ("a standard deviation above 0", lambda x: x > 0),
    "shift": ("a number of tokens from 1 to 9999", lambda x: x in range(1, 10000)),
    "x": ("a factor above 1 and up to 10000, like 4 x", lambda x: 1 < x <= 10000),
}


class Span(StrEnum):
    """How long a fault of a computation lasts."""

    ONCE = "once"
    PROCESS = "until replaced"
    PART = "permanently"  # also its replacements, for `steps`, `duration_s` or until it is lifted


class When(StrEnum):
    """The kinds of moments."""

    STEP = "step"  # after the commit of the step
    IN_STEP = "in step"  # exactly in the computation of the step
    ROLLOUT = "rollout"  # when the batch of the step is being rolled out
    PHASE = "phase"  # at an event with that kind, phase or new state
    AFTER = "after"  # seconds after the start of the job
    TRAINING = "training"  # seconds after the first commit, not counting downtime


@dataclass(frozen=True)
class Moment:
    """When a fault is due. `when` says which of the other fields apply."""

    when: When
    number: int = 0  # of the step
    phase: str = ""
    of: str = ""  # only events of, or about, this process
    after_s: float = 0.0
    plus_s: float = 0.0  # a delay after the moment


NOW = Moment(When.AFTER)


@dataclass(frozen=True)
class Fault:
    """One line of the plan. Without `duration_s`, `fail` affects one all-reduce, and `stop` and
    `blackhole` last until the job ends."""

    line: str
    kind: FaultKind
    target: str
    moment: Moment
    share: float = 0.0  # of the time that a slowed process is stopped
    duration_s: float | None = None
    site: Site | None = None  # this and the rest are for `corrupt` and `throttle`
    effect: str = ""
    strength: float = 0.0
    span: Span = Span.ONCE
    steps: int = 0

    def action(self, target: str | None = None) -> str:
        """The line without its moment, optionally with another target."""
        name = target or self.target
        words = {
            FaultKind.FAIL: f"fail {name} all-reduce",
            FaultKind.FILL: f"fill disk of {name}",
            FaultKind.BREAK: f"break disk of {name} with {self.effect}",
            FaultKind.SLOW: f"slow {name} {100 * self.share:g} %",
        }.get(self.kind, f"{self.kind} {name}")
        if self.site is not None:
            words += self._computation()
        return words if self.duration_s is None else f"{words} for {self.duration_s:g} s"

    def _computation(self) -> str:
        """Write what follows the target of `corrupt` or `throttle`."""
        if self.target == BATCH:
            return " with nan"
        strength = "" if self.effect == "nan" else f" {self.strength:.12g}"
        wrong = f" {self.site} with {self.effect}{strength}"
        words = f"{strength} x" if self.site is Site.SPEED else wrong
        if self.steps:
            return f"{words} for {self.steps} steps"
        return words if self.duration_s else f"{words} {self.span}"


class FaultInvalid(ValueError):
    """The line does not parse. The message names the wrong word and gives an example."""


def parse(line: str) -> Fault:
    """Parse an action and its moment. Raises FaultInvalid."""
    return _Parser(line, EXAMPLE).fault(moment="required")


def parse_action(line: str) -> Fault:
    """Parse an action alone; its moment is `NOW`. Raises FaultInvalid."""
    return _Parser(line, "kill any trainer").fault(moment="forbidden")


def parse_command(line: str) -> Fault:
    """Parse an action with an optional moment. Raises FaultInvalid."""
    return _Parser(line, "kill engine-1").fault(moment="optional")


class _Parser:
    """Consumes the words of one line from left to right."""

    def __init__(self, line: str, example: str) -> None:
        self._line, self._example = line, example
        # Accept "50%", "4x" and "3s" without a space.
        spaced = re.sub(r"(?<=\d)(%|[sx]\b)", r" \1", line)
        self._words = spaced.split()

    def fault(self, *, moment: Literal["required", "optional", "forbidden"]) -> Fault:
        """Parse the whole line. `moment` says whether it must, may or must not have one."""
        fault = self._action()
        if moment == "forbidden" and self._words:
            raise self._error(f"expected no moment, found {' '.join(self._words)!r}")
        if moment == "required" or self._words:
            fault = replace(fault, moment=self._moment())
        if self._words:
            raise self._error(f"nothing may follow the moment, found {self._words[0]!r}")
        if fault.moment.when is When.IN_STEP and fault.site is None:
            raise self._error("only corrupt and throttle strike 'in step K'; use 'at step K'")
        return fault

    def _action(self) -> Fault:
        kind = FaultKind(self._one_of(list(FaultKind), "a kind of fault"))
        if kind in (FaultKind.CORRUPT, FaultKind.THROTTLE):
            return self._computation(kind)
        if kind in (FaultKind.FILL, FaultKind.BREAK):
            self._take("disk")
            self._take("of")
        target = self._target(kind)
        if kind is FaultKind.FAIL:
            self._take("all-reduce")
        share = self._share() if kind is FaultKind.SLOW else 0.0
        effect = self._disk_error() if kind is FaultKind.BREAK else ""
        return Fault(self._line, kind, target, NOW, share, self._duration(kind), effect=effect)

    def _disk_error(self) -> str:
        if self._words[:1] != ["with"]:
            return DISK_ERRORS[0]
        self._take("with")
        return self._one_of(DISK_ERRORS, "an error of a disk")

    def _computation(self, kind: FaultKind) -> Fault:
        """Parse the rest of a `corrupt` or `throttle` action."""
        corrupt = kind is FaultKind.CORRUPT
        example = "corrupt trainer-1 gradient with nan" if corrupt else "throttle engine-1 4 x"
        moment = " in step 2" if self._example == EXAMPLE else ""
        self._example = f"{example} for 9 steps{moment}"
        target = self._next("a target")
        if target == "any":
            target += f" {self._next('trainer or engine')}"
        if corrupt and target == BATCH:
            self._take("with")
            self._take("nan")
            return Fault(self._line, kind, target, NOW, site=Site.GRADIENT, effect="nan")
        number = "(0|[1-9][0-9]*)"
        known = rf"trainer-{number}(\.{number})?|engine-{number}|any (trainer|engine)"
        if not re.fullmatch(known, target):
            raise self._error(f"{kind} cannot target {target!r}, only a trainer or an engine")
        site, effect = Site.SPEED, "x"
        if corrupt:
            sites = EFFECTS[kind_of(target)]
            site = Site(self._one_of(list(sites), f"something that {target} computes"))
            self._take("with")
            effect = self._one_of(sites[site], f"a fault of the {site}")
        strength = 0.0 if effect == "nan" else self._strength(effect)
        if not corrupt:
            self._take("x")
        fault = Fault(self._line, kind, target, NOW, site=site, effect=effect, strength=strength)
        return self._with_span(fault)

    def _strength(self, effect: str) -> float:
        wanted, valid = _STRENGTHS[effect]
        word = self._next(wanted)
        number = re.fullmatch(r"-?\d+(\.\d+)?(e[-+]?\d+)?", word)
        if not number or abs(float(word)) > 3e38 or not valid(float(word)):
            raise self._error(f"expected {wanted}, found {word!r}")
        return float(word)

    def _with_span(self, fault: Fault) -> Fault:
        """Add the SPAN that follows, if any."""
        if self._words[:1] in ([], ["at"], ["after"], ["in"]):
            return fault
        word = self._one_of(["once", "until", "permanently", "for"], "a span")
        if word == "until":
            self._take("replaced")
            return replace(fault, span=Span.PROCESS)
        if word != "for":
            return replace(fault, span=Span(word))
        if self._words[1:2] not in (["steps"], ["step"]):
            return replace(fault, span=Span.PART, duration_s=self._seconds())
        steps = self._count("a span")
        self._next("steps")
        return replace(fault, span=Span.PART, steps=steps)

    def _target(self, kind: FaultKind) -> str:
        """Parse a TARGET, and refuse one that this kind of fault cannot hit."""
        word = self._next("a target")
        if word == "source":
            return self._source(kind)
        if word == "any":
            word = f"any {self._next('engine, trainer, standby or relay')}"
        base, dot, part = word.partition(".")
        known = [*ROLES, *ANY, *(f"{kind}-0" for kind in NUMBERED)]
        if not (base in (*ROLES, *ANY) or re.fullmatch(rf"({'|'.join(NUMBERED)})-\d+", base)):
            raise self._error(
                f"unknown target {word!r}{near_miss(word, known)} (known: {', '.join(ROLES)}, "
                f"trainer-G, standby-N, relay-N, engine-N, {', '.join(ANY)}, source of trainer-G)"
            )
        if dot and (not base.startswith("engine-") or part not in PARTS):
            raise self._error(
                f"only engines have parts, and {word!r} is not one ({', '.join(PARTS)})"
            )
        if kind is FaultKind.BLACKHOLE and (dot or not _has_port(base)):
            raise self._error(
                f"blackhole cannot target {word!r}, only engines, standbys, {', '.join(LOOKED_UP)}"
            )
        if kind is FaultKind.FAIL and kind_of(word) != "trainer":
            raise self._error(f"only trainers all-reduce, not {word!r}")
        return word

    def _source(self, kind: FaultKind) -> str:
        if kind not in (FaultKind.KILL, FaultKind.STOP, FaultKind.SLOW):
            raise self._error(f"{kind} cannot target a source; kill, stop and slow can")
        self._take("of")
        word = self._next("a trainer")
        if word == "any":
            self._take("trainer")
            word = "any trainer"
        elif not re.fullmatch(r"trainer-\d+(\.\d+)?", word):
            raise self._error(
                f"expected a trainer such as trainer-1 or trainer-1.0, found {word!r}"
            )
        return SOURCE_OF + word

    def _share(self) -> float:
        share = self._number("the share of time that it is stopped, like 50 %")
        self._take("%")
        if not 0 < share < 100:
            raise self._error(f"the share must be between 0 % and 100 %, found {share:g} %")
        return share / 100

    def _duration(self, kind: FaultKind) -> float | None:
        if not self._words or self._words[0] != "for":
            if kind in (FaultKind.SLOW, FaultKind.FILL, FaultKind.BREAK):
                raise self._error(f"{kind} needs a duration, like: for 5 s")
            return None
        if kind is FaultKind.KILL:
            raise self._error("kill has no duration")
        self._take("for")
        return self._seconds()

    def _moment(self) -> Moment:
        if self._words[:2] == ["in", "step"]:
            del self._words[:2]
            return Moment(When.IN_STEP, number=self._count("step"))
        if self._one_of(["at", "after"], "a moment") == "after":
            return self._after()
        when = When(self._one_of(["step", "rollout", "phase"], "step, rollout or phase"))
        if when is When.PHASE:
            phase, of = self._next("the name of a phase"), ""
            if self._words[:1] not in ([], ["plus"]):
                self._take("of")
                of = self._next("the name of a process")
            return Moment(when, phase=phase, of=of, plus_s=self._plus())
        return Moment(when, number=self._count(when), plus_s=self._plus())

    def _count(self, what: str) -> int:
        word = self._next("a number")
        if not word.isdecimal() or int(word) < 1:
            raise self._error(f"{what} needs a number of at least 1, found {word!r}")
        return int(word)

    def _after(self) -> Moment:
        after_s = self._seconds()
        if self._words[:1] != ["of"]:
            return Moment(When.AFTER, after_s=after_s)
        self._take("of")
        self._take("training")
        return Moment(When.TRAINING, after_s=after_s)

    def _plus(self) -> float:
        if self._words[:1] != ["plus"]:
            return 0.0
        self._take("plus")
        return self._seconds()

    def _seconds(self) -> float:
        seconds = self._number("a number of seconds, like 3 s")
        self._take("s")
        if seconds <= 0:
            raise self._error(f"a time must be above 0 s, found {seconds:g} s")
        return seconds

    # Words ------------------------------------------------------------------------------

    def _next(self, wanted: str) -> str:
        if not self._words:
            raise self._error(f"the line ends where {wanted} should follow")
        return self._words.pop(0)

    def _take(self, word: str) -> None:
        """Consume a word that the syntax requires."""
        found = self._next(repr(word))
        if found != word:
            raise self._error(f"expected {word!r}, found {found!r}{near_miss(found, [word])}")

    def _one_of(self, known: Sequence[str], wanted: str) -> str:
        word = self._next(f"{wanted} ({', '.join(known)})")
        if word not in known:
            hint = near_miss(word, known)
            raise self._error(f"{word!r} is not {wanted} ({', '.join(known)}){hint}")
        return word

    def _number(self, wanted: str) -> float:
        word = self._next(wanted)
        if not re.fullmatch(r"\d+(\.\d+)?", word):
            raise self._error(f"expected {wanted}, found {word!r}")
        return float(word)

    def _error(self, message: str) -> FaultInvalid:
        return FaultInvalid(f"{message}; example: {self._example!r} (docs/reference/faults.md)")


def kind_of(target: str) -> str:
    """The kind of process: "engine" for `engine-1.server` and `any engine`, or a role's name."""
    if target.startswith(SOURCE_OF):
        return "source"
    return target.removeprefix("any ").partition(".")[0].partition("-")[0]


def _has_port(target: str) -> bool:
    return target in LOOKED_UP or kind_of(target) in ("engine", "standby")
