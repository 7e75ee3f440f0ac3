"""The properties of a key, which it declares in its annotation beside its type and range:

    retries: Annotated[int, OPERATIONAL, MUTABLE, Unused(when("rl.mode", "sync"))]

Each key has one of `EFFECTS`. A kept serving session refuses a change of a key that is not
`MUTABLE`. `torchtitan help` and the reference print each marker's `note`.
"""

from __future__ import annotations

import enum
import json
from collections.abc import Callable, Collection
from dataclasses import dataclass
from typing import Any, Protocol

from torchtitan_rl_ft.config.origins import Source


class JobValues(Protocol):
    """What a marker may read of a job. The sections import this module, so they are untyped."""

    @property
    def sections(self) -> Any: ...

    @property
    def on_gpus(self) -> bool: ...

    def get(self, path: str) -> Any: ...

    def given(self, path: str) -> bool: ...

    def is_set(self, path: str) -> bool: ...

    def is_own(self, path: str) -> bool: ...


class Marker:
    """Markers compare by identity, because `typing` and tyro hash annotations."""

    @property
    def note(self) -> str:
        """What the marker means to a user, as a sentence."""
        raise NotImplementedError


def every_key[Class: type](*markers: Marker) -> Callable[[Class], Class]:
    """Decorates a section's dataclass to give `markers` to all its keys."""

    def decorate(cls: Class) -> Class:
        type.__setattr__(cls, "_markers", (*markers_of_section(cls), *markers))
        return cls

    return decorate


def markers_of_section(cls: type) -> tuple[Marker, ...]:
    return getattr(cls, "_markers", ())


@dataclass(frozen=True, eq=False)
class Flag(Marker):
    """A property without parameters. `Schema.marked` finds its keys."""

    text: str

    @property
    def note(self) -> str:
        return self.text


# Whether the key shapes learning --------------------------------------------------------------

OPERATIONAL = Flag("It does not shape what the run learns.")
SHAPES_LEARNING = Flag("It shapes what the run learns.")
SHAPES_SAMPLES = Flag("It shapes learning. After a change, a resume generates its samples again.")
SHAPES_REWARD = Flag("It shapes the reward. A resume needs recovery.allow_changes to change it.")

EFFECTS = OPERATIONAL, SHAPES_LEARNING, SHAPES_SAMPLES, SHAPES_REWARD
"""Each key declares one of these. Another package's key that declares none shapes learning."""

# A change between two jobs --------------------------------------------------------------------

MUTABLE = Flag("A job that takes over a kept session may change it.")
READ_ONCE_BY_SERVING = Flag("The serving role of a kept session keeps using the earlier value.")
REAL_PATH = Flag("A kept session accepts another spelling of the same path.")

FIXED = Flag("A resume refuses a change.")
SELECTS_MODEL = Flag("A resume refuses a change that gives another model.")
SELECTS_PROMPTS = Flag("A resume refuses other training prompts, except as a new stage.")
SELECTS_OPTIMIZER = Flag("A resume refuses an optimizer whose state the checkpoint lacks.")
SELECTS_OUTER_OPTIMIZER = Flag("A resume refuses outer momentum that the checkpoint lacks.")
INITIAL_LOAD = Flag("It applies only to a new run, so a resume refuses another source.")
SHAPES_SCORES = Flag("A change starts a new series of evaluations.")
SETS_PACE = Flag("A change discards the learned phase timeouts.")
PER_START = Flag("It belongs to one start, so a resume does not report a change.")

# What the value is ----------------------------------------------------------------------------

DATA_PATH = Flag("A relative path is looked up beside the TOML file first.")
PLUGIN = Flag("A plug-in file is looked up beside the TOML file first.")
PROGRAM = Flag("A relative path to the program is looked up beside the TOML file first.")
COMMAND = Flag("It runs without a shell. Its files are looked up beside the TOML file first.")
NODE_FOLDER = Flag("On a cluster, every node needs the folder at the same path.")
NODE_PROGRAM = Flag("On a cluster, the nodes need the program at the same path.")
OUTPUT_PATH = Flag("The job writes there, so a URL is refused.")
NO_CREDENTIALS = Flag("A value that contains a password, token or key is refused.")


# When the key applies -------------------------------------------------------------------------

FOR_EVALUATION = Flag("No effect with rl.eval_prompts = 0.")


@dataclass(frozen=True, eq=False)
class Condition:
    cause: str
    """The "section.key" that a message names as the reason."""

    text: str
    """Completes "with ..." in a note."""

    holds: Callable[[JobValues], object]


def when(path: str, *values: Any) -> Condition:
    """The key `path` has one of `values`."""
    return Condition(path, f"{path} = {_listed(values)}", lambda job: job.get(path) in values)


def unless(path: str, *values: Any) -> Condition:
    """The key `path` has none of `values`."""
    text = path if values in (("",), ([],)) else f"{path} other than {_listed(values)}"
    return Condition(path, text, lambda job: job.get(path) not in values)


def _listed(values: Collection[Any]) -> str:
    return " or ".join(v.text if isinstance(v, Computed) else json.dumps(v) for v in values)


@dataclass(frozen=True, eq=False)
class Unused(Marker):
    """The key has no effect under `condition`. A user's value only causes a warning, so that one
    flag can switch a feature off in an unchanged file."""

    condition: Condition

    @property
    def note(self) -> str:
        return f"No effect with {self.condition.text}."


@dataclass(frozen=True, eq=False)
class Tunes(Unused):
    """Like `Unused`, for a feature that changes the result. The key is refused unless the user has
    turned the feature off, because it shows that they expect it to be on."""

    @property
    def note(self) -> str:
        return f"Refused with {self.condition.text}, unless you have set {self.condition.cause}."


@dataclass(frozen=True, eq=False)
class Refused(Marker):
    """Like `Unused`, but a value other than the default is an error, because the user expects a
    mode that is not selected."""

    condition: Condition

    @property
    def note(self) -> str:
        return f"Must keep its default with {self.condition.text}."


@dataclass(frozen=True, eq=False)
class Needs(Marker):
    """It is an error to turn the key on while the key `path` is false, 0 or empty."""

    path: str

    @property
    def note(self) -> str:
        return f"Needs {self.path}."


@dataclass(frozen=True, eq=False)
class NoEffect(Marker):
    """The key is only accepted for compatibility. This marker supplies its help."""

    reason: str
    equals: str = ""
    """With fault tolerance on, the key must be 0 or equal to this one, and 0 resolves to it."""

    @property
    def note(self) -> str:
        allowed = f" It must be 0 or equal to {self.equals}." if self.equals else ""
        return f"Accepted, no effect: {self.reason}.{allowed}"


@dataclass(frozen=True, eq=False)
class Unlisted(Marker):
    """Users have no reason to set the key, so the help and the reference leave it out."""


class OnlyStored(Unlisted):
    """`job/upgrade/` sets the key for a stored run that began so. A new run cannot have it."""


@dataclass(frozen=True, eq=False)
class OnlyDefault(Unlisted):
    """One of TorchTitan's keys that cannot act in these jobs. Any other value is an error."""

    reason: str


# Conditional defaults -------------------------------------------------------------------------

GROWS_WITH_MODEL = Flag("The default grows by 10 s for each GB of the trainer's weights.")


class Case(enum.Enum):
    """The kinds of job that have their own defaults. Where several apply, the last one wins."""

    REAL_SIZE = "data.path, an environment or a pretrained model"
    OWN_TASK = "data.path or an environment"
    DATA = "data.path"
    TINY_DATA = "data.path and the tiny model"
    EPISODES = "an environment"
    TINY_EPISODES = "an environment and the tiny model"
    ENVIRONMENT_TASK = "environment.factory or agent"


@dataclass(frozen=True, eq=False)
class Computed:
    """A value for `Default` or `Automatic` that depends on other keys."""

    text: str
    of: Callable[[JobValues], Any]


@dataclass(frozen=True, eq=False)
class Supplied(Marker):
    """A value that the key gets in some jobs."""

    value: Any

    @property
    def jobs(self) -> str:
        """Completes "with ..." in a note."""
        raise NotImplementedError

    @property
    def note(self) -> str:
        return f"Default with {self.jobs}: {_listed([self.value])}."

    def value_in(self, job: JobValues) -> Any:
        return self.value.of(job) if isinstance(self.value, Computed) else self.value


@dataclass(frozen=True, eq=False)
class Default(Supplied):
    """The default in one kind of job. A `Computed` value sees the other keys' constant defaults."""

    case: Case

    @property
    def jobs(self) -> str:
        return self.case.value


@dataclass(frozen=True, eq=False)
class GpuDefault(Supplied):
    """The default for a pretrained model on GPUs. The job prints it with `why`."""

    why: str

    @property
    def jobs(self) -> str:
        return "a pretrained model on GPUs"


@dataclass(frozen=True, eq=False)
class Automatic(Supplied):
    """A value that is derived again whenever the job changes. It does not see other automatic
    values. `check` prints it with `why`, or else with the condition."""

    condition: Condition
    why: str = ""
    replaces: Collection[Source] = (Source.DEFAULT,)

    @property
    def jobs(self) -> str:
        return self.condition.text
