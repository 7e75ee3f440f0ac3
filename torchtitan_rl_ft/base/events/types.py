"""One struct per kind of event. The type checker compares each `emit` with it, and `decode`
validates an event once, for all of its readers.

Fields have defaults because other versions wrote logs too; tests/base/events/test_types.py checks
that every emitter passes them. An `Info` field is only for those who read the log, so `decode`
accepts any value in it. `cause` is a sentence for people: never derive a figure from it. Only the
text of a `Names` field leaves the job as it is (reports/outline.py).
"""

from __future__ import annotations

import functools
import re
from collections.abc import Callable, Iterable, Iterator, Mapping
from enum import StrEnum
from typing import TYPE_CHECKING, Annotated, Any, TypeVar

import msgspec

from torchtitan_rl_ft.base.events.episodes import EpisodeSums
from torchtitan_rl_ft.base.events.log import Event, EventSink, Kind, first_line, parse_event
from torchtitan_rl_ft.base.exit_codes import ExitCode
from torchtitan_rl_ft.base.run_format import from_upgrade

T = TypeVar("T")

if TYPE_CHECKING:
    type Info[T] = T | None
else:

    class Info:
        def __class_getitem__(cls, _: object) -> object:
            return Any


NAMES = "names"
Names = Annotated[T, NAMES]  # a `type` statement would hide the mark from `get_type_hints`
"""A field whose texts are names, ids, paths or fixed words, and never quote anything."""

ProcessKey = tuple[str | None, int | None]
"""A node and a pid. Processes on different nodes can have the same pid."""


class TypedEvent(msgspec.Struct, frozen=True, kw_only=True):
    """The fields that all kinds share."""

    kind: Kind = Kind.WARN  # the log sets this and the next five
    wall_s: float = 0.0
    mono_s: float = 0.0
    role: str = ""
    name: str = ""  # the process that wrote the event
    writer_pid: int = 0
    subject: Names[str] = ""  # the process that the event is about; by default the writer
    raw: Any = None  # the Event, for views that pass on all of its data
    phase: str | None = None
    cause: str | None = None
    step: int | None = None
    version: int | None = None
    late: bool = False  # written by a restarted rollout role on behalf of its predecessor
    node: str | None = None  # of the writer, if it ran in a place on a cluster
    nodes: Names[tuple[str, ...]] = ()  # of the subject; a pid in the data is that of the first

    @property
    def writer(self) -> ProcessKey:
        return self.node, self.writer_pid


# The job and its processes ------------------------------------------------------------------


class Run(TypedEvent, frozen=True):
    """The supervisor started or ended. Phase: start, resume, reattach, end."""

    ranks: Mapping[str, float] = {}  # by role, and by name for an engine of another size
    standby_ranks: float = 0.0  # devices that spare groups and standby engines hold
    colocated: bool = False  # trainers use the engines' devices
    exit_code: int | None = None
    roles: Names[Info[list[str]]] = None

    @property
    def starts_segment(self) -> bool:
        return self.phase in ("start", "resume", "reattach")

    @property
    def bad_input(self) -> bool:
        """A start that ends so before its first commit was refused, and had no fault."""
        return self.exit_code == ExitCode.CONFIG


class Spawn(TypedEvent, frozen=True):
    """A process was started. Phase: none, promoted, adopted."""

    pid: int | None = None
    attempt: Info[int] = None
    start_time: Info[float] = None
    log: Names[Info[str]] = None


class Ready(TypedEvent, frozen=True):
    """A process answers requests."""

    url: Info[str] = None
    faults: Info[int] = None


class Exit(TypedEvent, frozen=True):
    """A process ended. The phase is "fault" if that was unexpected."""

    pid: int | None = None
    returncode: int | None = None
    signal: int | None = None
    uptime_s: float | None = None
    log: Names[str | None] = None
    last_lines: list[str] = []
    lost_node: Names[str | None] = None  # it counts as ended because this node was lost
    lost_why: str = ""
    silent_s: float = 0.0  # since the lost node last answered
    drained_node: Names[str | None] = None  # it has left this node, which is being drained


class Restart(TypedEvent, frozen=True):
    """A process will be restarted. The phase says how, for example "in_process"."""

    attempt: int | None = None
    delay_s: Info[float] = None
    fault: Info[str] = None


class Escalate(TypedEvent, frozen=True):
    """Recovery moves on to the more drastic step that the phase names."""

    fault: Info[str] = None


class Park(TypedEvent, frozen=True):
    """A process exceeded its restart budget, or has no room. Phase: parked, recovered, removed."""

    delay_s: float | None = None  # until the next retry; None if only a user can retry it
    waits_for_node: bool = False  # no node has room for it; it has not failed
    blocked: bool = False  # it starts again once a process that cannot be killed is gone


class Scale(TypedEvent, frozen=True):
    """A user resized the job by one trainer group or engine. Phase: added, removed."""

    count: int = 0  # the new number of groups or engines


class Promote(TypedEvent, frozen=True):
    """A standby replaces a lost trainer group or engine."""

    standby: Names[str | None] = None  # the standby trainer that becomes the subject
    replaces: Names[str | None] = None  # the lost engine, if the subject is a standby engine
    attempt: Info[int] = None
    pid: Info[int] = None
    place_s: Info[float] = None
    promote_s: Info[float] = None


class Symptom(StrEnum):
    """What is wrong with a part that keeps running. It is the phase of a `Fault`."""

    WRONG_SHARE = "wrong_share"  # a trainer group computed a wrong loss or gradient
    WRONG_STATE = "wrong_state"  # the trainer groups' weights or optimizer states differ
    WRONG_LOGPROBS = "wrong_logprobs"  # an engine computed wrong logits
    SLOW = "slow"  # a trainer group or an engine is much slower than its peers
    STORAGE = "storage"  # the run's storage fails or is full
    SERVICE = "service"  # calls of a reward or of the environment keep failing


class Verdict(StrEnum):
    TRANSIENT = "transient_error"  # the fault is over, and the part keeps running
    PERSISTENT = "persistent_error"  # it lasts until the part is replaced, or until CLEARED
    UNDECIDED = "undecided"  # one of several parts is at fault
    CLEARED = "cleared"  # ends the persistent fault with the same symptom and parts


class Fault(TypedEvent, frozen=True):
    """Something was found broken. The phase is "wedged" for a part that hangs, or a `Symptom`."""

    parts: Names[list[str]] = []  # those that the verdict names, such as "trainer-1" or "engine-0"
    verdict: Names[str] = ""  # a `Verdict`, if the phase is a `Symptom`
    lost_s: float = 0.0  # the job's time that the fault has cost since its previous event
    limit_s: float = 0.0  # how long a wedged rank had made no progress
    duty: Names[Info[str]] = None
    attempt: Info[int] = None
    rank: Names[Info[int | str]] = None
    pid: Info[int] = None
    in_phase: Names[Info[str]] = None
    limit_of: Names[Info[str]] = None
    groups: Names[Info[list[str]]] = None

    @property
    def has_symptom(self) -> bool:
        return self.phase in tuple(Symptom)

    @property
    def convicted(self) -> list[str]:
        """The parts that are replaced for this fault."""
        wrong = self.phase in (Symptom.WRONG_SHARE, Symptom.WRONG_STATE, Symptom.WRONG_LOGPROBS)
        return self.parts if wrong and self.verdict == Verdict.PERSISTENT else []


def name_parts(parts: Iterable[str], verdict: str) -> str:
    return (" or " if verdict == Verdict.UNDECIDED else ", ").join(parts)


class Stall(TypedEvent, frozen=True):
    """A part does no work, and may hang. Phase: begin, end. A fault of the part ends it too."""


class Warn(TypedEvent, frozen=True):
    """Something is suspicious, and the run continues. For the phase "gap", see jsonl.GAP."""

    shared: bool = False  # every process may report the same problem
    uuid: Names[Info[str]] = None
    group: Info[int] = None
    receiver: Names[Info[str]] = None
    ended: Info[list[int]] = None


class Note(TypedEvent, frozen=True):
    """A line for the console, such as a link. Phase, about a part: set_aside, back, warm
    (its replacement is), compiling."""


class Chaos(TypedEvent, frozen=True):
    """A fault was injected on purpose. Phase: inject, lift."""

    fault: Names[str] = ""  # kill, stop, slow, blackhole, fail, fill, corrupt or throttle
    order: Names[Info[str]] = None  # identifies a fault of the last two kinds
    pid: Info[int] = None
    start_time: Info[float] = None
    listed: Names[Info[str]] = None
    planned_mono_s: Info[float] = None
    late_s: Info[float] = None


class Phase(TypedEvent, frozen=True):
    """A trainer group or the rollout role entered a phase."""

    phase: str = ""


class Stop(TypedEvent, frozen=True):
    """The job, or only the group `replica_id`, stops after this step."""

    replica_id: int | None = None


class Session(TypedEvent, frozen=True):
    """The serving session changed owner. Phase: attach, detach, expire."""

    session: Names[Info[str]] = None
    retain_ttl_s: Info[float] = None


# Prompt groups and batches ------------------------------------------------------------------


class Issue(TypedEvent, frozen=True):
    """Prompt groups were drawn from the data source."""

    first: int = 0
    last: int = -1
    groups: Info[int] = None

    @property
    def group_ids(self) -> range:
        return range(self.first, self.last + 1)


class Partial(TypedEvent, frozen=True):
    """Unfinished samples were found after a restart. Phase: resume, discard. With the phase
    "recover", an episode of the subject has a new instance of its environment."""

    tokens: int = 0
    group: int | None = None
    recovery: Names[str] = ""  # replay, resume or restart
    took_s: float = 0.0  # in lost calls and the replay
    lost_worker: bool = False  # otherwise, the rollout role was restarted


class Move(TypedEvent, frozen=True):
    """A request left an engine unfinished. With the phase "overload", its queue was full."""

    refusals: int = 0  # since the last such event
    request: Names[str] = ""
    samples: int = 0
    tokens: int = 0  # generated tokens that were kept

    @property
    def group(self) -> int | None:
        """The prompt group in the request's id. Evaluation requests have none."""
        found = re.match(r"group-(\d+)\.", self.request)
        return None if found is None else int(found[1])


class Leg(msgspec.Struct, frozen=True, array_like=True):
    """One engine's share of a sample. Times count from the request."""

    engine: str
    sent_ms: float
    first_token_ms: float | None
    end_ms: float
    tokens: int
    queue_ms: float | None


class Call(msgspec.Struct, frozen=True, array_like=True):
    """One call of an episode's environment. Times count like those of a leg."""

    start_ms: float
    end_ms: float
    lost: bool  # its result was lost, or it was part of a replay


class GroupTrace(msgspec.Struct, frozen=True):
    """The timing of a prompt group, recorded with `observability.trace_samples`."""

    started_s: float
    at_ms: tuple[float, float, float]  # requested, generated, rewarded
    failed: int  # earlier tries
    rewards: list[float | None]
    legs: list[list[Leg]]  # per sample
    calls: list[list[Call]] = []  # per sample, with an environment


class Accept(TypedEvent, frozen=True):
    """A prompt group was generated, rewarded and journaled."""

    group: int = 0
    took_s: float | None = None
    trace: Names[GroupTrace | None] = None
    episodes: EpisodeSums = {}


class Drop(TypedEvent, frozen=True):
    """A prompt group was dropped, or a sealed batch with all of its groups."""

    drop_kind: Names[str] = ""  # one of journal.drop_kinds.KINDS
    group: int | None = None
    batch: int | None = None
    groups: list[int] = []
    episodes: EpisodeSums = {}

    @property
    def group_ids(self) -> list[int]:
        return self.groups if self.group is None else [self.group]


class Unscored(TypedEvent, frozen=True):
    """A call of a reward or environment kept failing, and was given up. `subject` is the key that
    names the code, with its value, and `cause` is the error."""

    prompt: str = ""
    samples: int = 0  # those that are left without a reward


class Seal(TypedEvent, frozen=True):
    """The batch of a step became final."""

    step: int = 0
    batch: int = 0
    samples: int = 0
    groups: list[int] = []
    digest: Names[Info[str]] = None
    tokens: Info[int] = None


class Dump(TypedEvent, frozen=True):
    """A sealed batch was written to a file."""

    step: int = 0
    path: Names[str] = ""
    samples: int = 0
    tokens: int = 0
    reward: float | None = None
    functions: dict[str, float] = {}  # the batch's metrics of each reward function


class SetScore(msgspec.Struct, frozen=True):
    """The fields of `Eval`, for one named evaluation set."""

    reward: float | None = None
    reward_stderr: float | None = None
    accuracy: float | None = None
    accuracy_prompts: int | None = None
    prompts: int = 0
    unjudged: int = 0
    k: int = 1
    pass_at_k: float | None = None
    incomplete: bool = False
    samples: int = 0
    missing_samples: int = 0
    error: str = ""


class Eval(TypedEvent, frozen=True):
    """The policy was evaluated on held-out prompts."""

    step: int = 0
    reward: float | None = None
    reward_stderr: float | None = None  # the standard error of the mean over the prompts
    accuracy: float | None = None  # if the reward tells right from wrong
    accuracy_prompts: int | None = None  # how many of the prompts it covers
    prompts: int = 0
    unjudged: int = 0
    series: int = 0  # evaluations of another reward or other prompts have another number
    k: int = 1  # answers per prompt, unless the sets differ in it
    pass_at_k: float | None = None
    incomplete: bool = False  # some answers have failed, and the figures leave them out
    samples: int = 0  # answers, with the missing ones
    missing_samples: int = 0
    error: str = ""  # of the first missing answer
    sets: dict[str, SetScore] = {}


# Training -----------------------------------------------------------------------------------


class Quorum(TypedEvent, frozen=True):
    """A trainer group joined the quorum of a step."""

    quorum_id: int = 0
    participants: int = 0
    members: Names[list[str]] = []
    left: Names[list[str]] = []  # groups that were lost since a refused commit
    rank: Info[int] = None

    @property
    def trainers(self) -> list[str]:
        """The members by the names of their roles, instead of torchft's."""
        return [re.sub(r"^torchtitan_ft_0*(?=\d)", "trainer-", name) for name in self.members]


class Heal(TypedEvent, frozen=True):
    """A trainer group loaded a peer's state."""

    step: int = 0
    bytes: int = 0
    quorum_s: float = 0.0
    transfer_s: float = 0.0
    load_s: float = 0.0
    restarted: bool = True  # False if the process had been in a quorum, and fell behind
    from_step: Info[int] = None
    source: Names[Info[str]] = None


class Begin(TypedEvent, frozen=True):
    """The ledger answered a group that asked to begin a step."""

    decision: Names[Info[str]] = None
    replica_id: Info[int] = None
    uuid: Names[Info[str]] = None
    token: Names[Info[str]] = None
    participants: Info[int] = None
    quorum_id: Info[int] = None


class Refuse(TypedEvent, frozen=True):
    """A trainer group did not commit its step."""

    batch: int | None = None
    failing: Names[list[str]] = []  # groups that are known to be dead
    members: Names[Info[list[str]]] = None


class Share(msgspec.Struct, frozen=True, array_like=True):
    """A trainer group's part in a commit. Its sample and token counts follow in the log."""

    group: str


class Commit(TypedEvent, frozen=True):
    """The ledger recorded a step."""

    step: int = 0
    batch: int | None = None
    participants: int | None = None
    shares: Names[list[Share]] = []
    token: Names[Info[str]] = None
    quorum_id: Info[int] = None
    reporter: Names[Info[str]] = None


class Confirm(TypedEvent, frozen=True):
    """Another trainer group reported the same commit."""

    token: Names[Info[str]] = None
    reporter: Names[Info[str]] = None


class Supersede(TypedEvent, frozen=True):
    """The ledger was rewound. The steps after `to_step` will be trained again."""

    from_step: int = 0
    to_step: int = 0


ROLLBACK = "rollback"


class Discard(TypedEvent, frozen=True):
    """All samples after the batch of `step` were discarded, and their prompts are generated again.
    The phase is ROLLBACK if the command of that name did it, between two jobs."""

    step: int = 0
    batches: Info[int] = None
    checkpoint_step: Info[int] = None  # from which a rolled back run continues; 0: none
    at_wall_s: Info[float] = None  # a rollback's own clocks are those of the event before it


class Anomaly(TypedEvent, frozen=True):
    """A loss or gradient norm is far from those of earlier steps."""

    what: Names[Info[str]] = None
    value: Info[float] = None
    place: Info[str] = None
    parameter: Names[Info[str]] = None


class Checkpoint(TypedEvent, frozen=True):
    """A checkpoint is durable."""

    path: Names[Info[str]] = None
    token: Names[Info[str]] = None
    saved_by: Info[int] = None


class MemorySnapshot(TypedEvent, frozen=True):
    """A lone group continues from `step`. Phase: restored, or unusable if it loads files instead.
    `cause` says what was wrong with the snapshots that it did not load."""

    seconds: Info[float] = None

    @property
    def source(self) -> str:
        why = first_line(self.cause)
        if self.phase == "restored":
            return f"the memory snapshot of step {self.step}" + (why and f" ({why})")
        files = f"the checkpoint of step {self.step}" if self.step else "the initial weights"
        return f"{files} (no memory snapshot: {why})"


class Mirror(TypedEvent, frozen=True):
    """The state of `checkpoint.mirror` changed. `step` is that of the checkpoint which it holds, if
    any. Phase: upload, hold, fail, wait (the job has ended but for its last upload)."""

    lag_steps: Info[int] = None  # behind the newest checkpoint
    bytes: Info[int] = None
    seconds: Info[float] = None


class Restore(TypedEvent, frozen=True):
    """A checkpoint was loaded."""

    path: Names[Info[str]] = None
    random_numbers: Names[Info[str]] = None
    batch: Info[Mapping[str, Any]] = None
    torchft: Info[dict[str, int]] = None


# Engines and weights ------------------------------------------------------------------------


class Transition(TypedEvent, frozen=True):
    """An engine changed state."""

    old: Names[str] = ""
    new: Names[str] = ""


class Lend(TypedEvent, frozen=True):
    """An engine's device was lent to a trainer, or came back. Phase: lend, return."""


class Memory(TypedEvent, frozen=True):
    """A colocated group, or the engines, took or released device memory. Phase: take, release."""

    seconds: Info[float] = None
    bytes: Info[int] = None
    reserved_bytes: Info[int] = None


class Publish(TypedEvent, frozen=True):
    """A policy version was announced. Both the ledger and serving report it."""

    transport: Names[str | None] = None
    token: Names[Info[str]] = None
    path: Names[Info[str]] = None
    proof: Names[Info[str]] = None


class Fetch(TypedEvent, frozen=True):
    """A weight server received and verified a version. `wire_bytes` came from other servers."""

    seconds: float = 0.0
    wire_bytes: int = 0
    nbytes: Info[int] = None
    bytes_from: Info[dict[str, int]] = None


class Install(TypedEvent, frozen=True):
    """An engine loaded and verified a version. Emptying its cache (`flush_ms`) is part of
    `load_ms`, and waiting for the expected checksums (`predict_ms`) is part of `prove_ms`."""

    load_ms: float = 0.0
    prove_ms: float = 0.0
    paused_ms: float = 0.0
    flush_ms: Info[float] = None
    predict_ms: Info[float] = None
    slot: Info[int] = None
    proof: Names[Info[str]] = None
    transport: Names[Info[str]] = None


@functools.cache
def kind_of(struct: Callable[..., TypedEvent]) -> Kind:
    return Kind(re.sub(r"\B(?=[A-Z])", "_", struct.__name__).lower())


TYPES: dict[Kind, type[TypedEvent]] = {kind_of(cls): cls for cls in TypedEvent.__subclasses__()}


def emit[**P](
    events: EventSink, struct: Callable[P, TypedEvent], /, *_: P.args, **fields: P.kwargs
) -> None:
    """Write an event with exactly these fields, which must be passed by name."""
    assert not _
    given: dict[str, Any] = fields
    events.emit(kind_of(struct), **given)


_NEEDED = {Kind.DROP: "drop_kind", Kind.PROMOTE: "replaces"}


def implied_fields(event: Event) -> dict[str, Any]:
    """The fields that a stored event states only in its cause."""
    is_whole = event.kind not in _NEEDED or _NEEDED[event.kind] in event.data
    return {} if is_whole else from_upgrade("events:implied_fields")(event)


def decode(event: Event) -> TypedEvent:
    """Raises ValueError if the event's data does not fit its kind."""
    header = {**vars(event), "writer_pid": event.pid, "raw": event}
    del header["pid"], header["attempt"]  # the data uses these names for the subject
    fields = {"subject": event.name, **implied_fields(event), **event.data, **header}
    return msgspec.convert({k: v for k, v in fields.items() if v is not None}, TYPES[event.kind])


def decode_all(
    events: Iterable[Event], on_unread: Callable[[Event], None] = lambda event: None
) -> Iterator[TypedEvent]:
    """Decode the events that fit their kind, and pass the others to `on_unread`."""
    for event in events:
        try:
            yield decode(event)
        except ValueError:
            on_unread(event)


def decode_line(line: bytes) -> TypedEvent | None:
    """None for a line that is no event. Raises ValueError like `decode`."""
    event = parse_event(line)
    return None if event is None else decode(event)
