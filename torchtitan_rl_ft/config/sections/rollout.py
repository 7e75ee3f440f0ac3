"""`[rollout]`: the SGLang engines, and how samples are drawn from them."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Annotated, Literal

from torchtitan_rl_ft.config.markers import (
    FOR_EVALUATION,
    GROWS_WITH_MODEL,
    MUTABLE,
    NODE_FOLDER,
    NODE_PROGRAM,
    OPERATIONAL,
    OUTPUT_PATH,
    READ_ONCE_BY_SERVING,
    REAL_PATH,
    SETS_PACE,
    SHAPES_LEARNING,
    SHAPES_REWARD,
    SHAPES_SAMPLES,
    SHAPES_SCORES,
    Automatic,
    Case,
    Computed,
    Condition,
    Default,
    Needs,
    NoEffect,
    Refused,
    Unused,
    when,
)
from torchtitan_rl_ft.config.origins import Source
from torchtitan_rl_ft.config.ranges import (
    UP_TO_ONE,
    NonNegativeFloat,
    NonNegativeInt,
    PositiveFloat,
    PositiveInt,
    Range,
)
from torchtitan_rl_ft.config.reproducible import if_reproducible

TOP_K = Range(lambda k: k == -1 or k >= 1, "be -1 (all tokens) or at least 1", "-1 or > 0")

DEFAULT_DUMPS = "rollouts/{rollout_id}.safetensors"
"""Where a debug mode keeps its dumps unless a path is given."""

_MODE, _LOAD, _GROUPS = "rollout.debug_mode", "rollout.load_debug_rollout_data", "rollout.groups"
_IMPLIED_BY_DUMPS = Automatic(
    "train_only",
    Condition(_LOAD, _LOAD, lambda job: job.get(_LOAD) and job.get(_MODE) == "none"),
    "load_debug_rollout_data",
    replaces=tuple(Source),
)
_LIMIT = "rollout.max_prompt_tokens"
_IMPLIED_BY_LIMIT = Automatic(
    True, Condition(_LIMIT, f"your own {_LIMIT}", lambda job: job.is_own(_LIMIT))
)
_SUM_OF_GROUPS = Automatic(
    Computed(
        "the engines that serve the policy",
        lambda job: sum(g.engines for g in job.sections.rollout.groups if g.role != "frozen"),
    ),
    Condition(_GROUPS, _GROUPS, lambda job: job.get(_GROUPS)),
    "rollout.groups, without frozen groups",
    replaces=(Source.DEFAULT, Source.REGISTRY),
)
_OWN_ENGINES_ONLY = Unused(
    Condition(
        "rollout.engines",
        "only external engines",
        lambda job: (
            job.get("rollout.external_urls")
            and not (job.get("rollout.engines") or job.get(_GROUPS))
        ),
    )
)


def _dumps_in(mode: str) -> Automatic:
    return Automatic(DEFAULT_DUMPS, when(_MODE, mode), f"{_MODE} = {mode}")


def decodes_greedily(temperature: float, top_k: int) -> bool:
    """Whether SGLang takes the most likely token instead of sampling."""
    return temperature < 1e-6 or top_k == 1


@dataclass(kw_only=True, slots=True)
class EngineGroup:
    """One `[[rollout.groups]]` table."""

    name: str
    """Name by which requests select the group. A request without one goes to "policy", which stands
    for all groups that are not frozen."""

    role: Literal["regular", "prefill", "decode", "frozen"] = "regular"
    """regular: serves the policy. prefill, decode: the two halves of disaggregated serving; a job
    has one group of each or neither. frozen: serves a fixed model, such as a judge or a teacher.
    It must generate text, so a reward model with a score head cannot be one."""

    model: Annotated[str, NODE_FOLDER, SHAPES_REWARD] = ""
    """Hugging Face folder or hub name of a frozen group's model. Other groups serve the job's
    model."""

    engines: int = 1
    """Number of engines in the group. If only this group serves the policy, job.layout = "auto"
    chooses the default on GPUs."""

    nodes_per_engine: int = 1
    """Number of processes that one engine spans (SGLang's --nnodes). They start and stop
    together."""

    engine_args: list[str] = field(default_factory=list)
    """SGLang arguments for this group, appended to rollout.engine_args. A frozen group does not
    inherit --context-length from there."""


@dataclass(kw_only=True, slots=True)
class RolloutSection:
    # Health checks, serving session and debug modes (names as in slime) -------------------
    use_fault_tolerance: Annotated[
        bool, OPERATIONAL, MUTABLE, NoEffect("engines are always health-checked")
    ] = True

    health_check_first_wait: Annotated[
        NonNegativeFloat, OPERATIONAL, MUTABLE, Default(60.0, Case.REAL_SIZE)
    ] = 600.0
    """Seconds after an engine starts or resumes before its first background health check."""

    health_check_interval: Annotated[
        PositiveFloat, OPERATIONAL, MUTABLE, Default(60.0, Case.REAL_SIZE)
    ] = 600.0
    """Seconds without a generated token or a passed check after which an engine is checked."""

    health_check_timeout: Annotated[
        PositiveFloat, OPERATIONAL, MUTABLE, Default(120.0, Case.REAL_SIZE)
    ] = 600.0
    """Seconds within which an engine must answer one of the probes of a health check."""

    health_check_failure_threshold: Annotated[PositiveInt, OPERATIONAL, MUTABLE] = 2
    """Probes per health check. An engine is replaced when all of them fail and it generates no
    token meanwhile."""

    cleanup_timeout: Annotated[PositiveFloat, OPERATIONAL, MUTABLE, READ_ONCE_BY_SERVING] = 60.0
    """Total seconds allowed for stopping the job's processes and cleaning up after them. An
    interrupted reward or environment gets two thirds of them to clean up."""

    session_id: Annotated[str, OPERATIONAL, MUTABLE] = ""
    """Name of the serving session, which lets a restarted job reuse running engines. Empty: derived
    from data_dir, else save_debug_rollout_data, else the checkpoint folder, else a hash of the
    configuration (docs/reference/operations.md#serving-sessions)."""

    data_dir: Annotated[str, OPERATIONAL, REAL_PATH] = ""
    """Path that identifies the serving session when session_id is empty. Nothing is stored
    there."""

    queue_run_id: Annotated[str, OPERATIONAL] = ""
    """Distinguishes the serving sessions of jobs that have the same data_dir."""

    retain_ttl: Annotated[NonNegativeFloat, OPERATIONAL, MUTABLE] = 3600.0
    """Seconds that serving and its engines keep running after the job fails, is killed or exits to
    be requeued, so that the next start can reuse them. 0: they stop with the job."""

    keep_serving: Annotated[bool, OPERATIONAL, MUTABLE, Needs("rollout.retain_ttl")] = False
    """Keep serving and its engines running after Ctrl-C too (`torchtitan run --keep-serving`)."""

    debug_mode: Annotated[
        Literal["none", "rollout_only", "train_only"], OPERATIONAL, _IMPLIED_BY_DUMPS
    ] = "none"
    """Run half of the job. rollout_only: start no trainer and write batches to dump files.
    train_only: start no engine and train on dump files."""

    save_debug_rollout_data: Annotated[
        str, OPERATIONAL, Unused(when(_MODE, "train_only")), _dumps_in("rollout_only"), OUTPUT_PATH
    ] = ""
    """Write each step's batch to this file. The path must contain {rollout_id}, the step, and may
    be relative to the run folder. Empty: no dumps."""

    load_debug_rollout_data: Annotated[str, SHAPES_LEARNING, _dumps_in("train_only")] = ""
    """Train on these dump files instead of generating samples, which implies train_only. The path
    is written as for save_debug_rollout_data."""

    load_debug_rollout_data_subsample: Annotated[
        float, SHAPES_LEARNING, UP_TO_ONE, Refused(when("rollout.load_debug_rollout_data", ""))
    ] = 1.0
    """Fraction of each dump's prompt groups to train on. Groups are kept whole."""

    save_debug_train_data: Annotated[
        str, OPERATIONAL, OUTPUT_PATH, Unused(when(_MODE, "rollout_only"))
    ] = ""
    """Write each step's log-probs, ratios and advantages to this file. The path is written as for
    save_debug_rollout_data. Empty: no dumps."""

    # Engines ----------------------------------------------------------------------------
    engines: Annotated[NonNegativeInt, OPERATIONAL, _SUM_OF_GROUPS] = 2
    """Number of SGLang engines to start. 0: use only external_urls."""

    engine_args: Annotated[list[str], OPERATIONAL, _OWN_ENGINES_ONLY] = field(default_factory=list)
    """Extra command-line arguments for every SGLang server."""

    engine_python: Annotated[str, OPERATIONAL, NODE_PROGRAM, _OWN_ENGINES_ONLY] = ""
    """Python interpreter that runs SGLang. Empty: the one that runs the job."""

    # A GPU engine's first start compiles kernels and captures CUDA graphs.
    engine_start_timeout_s: Annotated[PositiveFloat, OPERATIONAL, _OWN_ENGINES_ONLY] = 1200.0
    """Seconds that an engine may take to start."""

    min_engines: Annotated[int, OPERATIONAL] = 1
    """Minimum number of engines that serve the policy, external ones included. See
    recovery.below_minimum_timeout_s."""

    standby_engines: Annotated[int, OPERATIONAL] = 0
    """Number of extra engines kept running and idle. One replaces a dead engine as soon as it has
    loaded the current weights."""

    refill_start: Annotated[
        Literal["at_once", "at_boundary", "before_update"], OPERATIONAL, _OWN_ENGINES_ONLY
    ] = "at_once"
    """When the replacement of a dead engine starts and serves. at_once: both immediately.
    at_boundary: it starts immediately and serves from the next policy version. before_update: it
    starts when the next version is published. Below min_engines it never waits."""

    external_urls: Annotated[list[str], OPERATIONAL] = field(default_factory=list)
    """SGLang servers that you run yourself, as http://host:port. The job health-checks them and
    sends them weights and requests, but never starts or stops them."""

    join_address: Annotated[str, OPERATIONAL, Unused(when(_MODE, "rollout_only", "train_only"))] = (
        ""
    )
    """HOST:PORT at which other machines can join the job and generate for it, such as
    "0.0.0.0:7700", or "[::]:7700" to take IPv6 too (docs/guide/rented-machines.md). Empty: nothing
    listens."""

    groups: Annotated[list[EngineGroup], OPERATIONAL] = field(default_factory=list)
    """Engine groups with their own role, model or arguments, as `[[rollout.groups]]` tables
    (docs/reference/configuration.md#groups-of-engines). Empty: one regular group of `engines`
    engines."""

    placement: Annotated[Literal["separate", "colocated"], OPERATIONAL] = "separate"
    """separate: trainers and engines have their own devices. colocated: they share devices, and
    compute in turn (docs/reference/colocation.md)."""

    offload: Annotated[bool, OPERATIONAL, Unused(when("rollout.placement", "separate"))] = True
    """Colocated trainers and engines free their memory for each other in every step. False: both
    stay on the GPU, which is faster. job.layout = "auto" chooses that where both fit."""

    stream_interval_tokens: Annotated[PositiveInt, OPERATIONAL] = 32
    """Tokens between an engine's updates on a running request, and so the most that a sample loses
    when the engine dies. Requests for at most this many tokens are not streamed."""

    request_timeout_s: Annotated[PositiveFloat, OPERATIONAL] = 1800.0
    """Seconds that one prompt's generation may go without a token, not counting time in a queue
    while other requests make progress."""

    max_concurrent_groups: Annotated[PositiveInt, OPERATIONAL] = 64
    """Maximum number of prompt groups that are generated at the same time. If it is not set, it
    grows to 32 for each GPU of the policy's engines, and for each external engine."""

    # Sampling ---------------------------------------------------------------------------
    temperature: Annotated[NonNegativeFloat, SHAPES_SAMPLES] = 1.0
    """Sampling temperature. 0: greedy."""

    top_p: Annotated[float, UP_TO_ONE, SHAPES_SAMPLES] = 1.0
    """Sample from the most likely tokens whose probabilities add up to this. The loss then uses
    only those tokens too (docs/reference/corrections.md). 1: all tokens."""

    top_k: Annotated[int, TOP_K, SHAPES_SAMPLES] = -1
    """Sample from this many of the most likely tokens. The loss then uses only those tokens too.
    -1: all tokens."""

    # An episode's response holds all replies and observations. The tiny model has 512 positions.
    max_response_tokens: Annotated[
        PositiveInt,
        SHAPES_SAMPLES,
        SETS_PACE,
        Default(1024, Case.DATA),
        Default(16, Case.TINY_DATA),
        Default(4096, Case.EPISODES),
        Default(128, Case.TINY_EPISODES),
    ] = 16
    """Maximum length of a response, in tokens. Generation stops there. The defaults of both token
    limits shrink to fit training.seq_len if you set that, or else the context of a local model."""

    eval_max_response_tokens: Annotated[NonNegativeInt, OPERATIONAL, FOR_EVALUATION] = 0
    """Maximum length of a response in an evaluation. It must fit the engines' context, but may
    exceed training.seq_len. 0: max_response_tokens."""

    # An episode's prompt holds the tools' schemas.
    max_prompt_tokens: Annotated[
        PositiveInt,
        SHAPES_SAMPLES,
        Default(1024, Case.DATA),
        Default(256, Case.TINY_DATA),
        Default(2048, Case.EPISODES),
        Default(384, Case.TINY_EPISODES),
    ] = 64
    """Maximum length of a prompt, in tokens. Unless you set it, the job raises it to the longest
    prompt of data.path that fits the model (docs/reference/data.md#long-prompts)."""

    drop_long_prompts: Annotated[bool, SHAPES_LEARNING, MUTABLE, _IMPLIED_BY_LIMIT] = False
    """Leave longer prompts out of training and evaluation. False: such a prompt is an error."""

    stop_token_ids: Annotated[list[int], SHAPES_SAMPLES] = field(default_factory=list)
    """Token ids that end a response, in addition to the model's own end tokens and the token that
    closes an assistant's turn in its chat template."""

    stop: Annotated[str | list[str], SHAPES_SAMPLES, SHAPES_SCORES] = ""
    """A string, or a list of strings, that ends a reply, such as `</answer>`. The string stays in
    the reply, and is ignored inside the model's thinking block
    (docs/reference/sampling.md#stop-strings)."""

    # Weights ----------------------------------------------------------------------------
    weight_transport: Annotated[Literal["auto", "disk", "memory"], OPERATIONAL, MUTABLE] = "auto"
    """How new weights reach the engines. memory: through weight servers. disk: through files.
    auto: memory where it works, else disk (docs/reference/engines.md#weight-transport)."""

    pause_mode: Annotated[
        Literal["retract", "in_place", "abort"], OPERATIONAL, if_reproducible("abort")
    ] = "retract"
    """What happens to running requests when an engine loads new weights. retract: their KV cache is
    recomputed. in_place: they keep their KV cache, and engines run without a prefix cache and the
    overlap schedule. abort: they are aborted, then continued from their tokens."""

    install_timeout_s: Annotated[PositiveFloat, OPERATIONAL, GROWS_WITH_MODEL] = 120.0
    """Seconds that one engine may take to load a policy version."""

    publish_buffer_mb: Annotated[PositiveInt, OPERATIONAL, MUTABLE] = 256
    """MiB of full tensors that a trainer gathers at a time to publish weights. A larger tensor is
    gathered alone."""

    # Journal ----------------------------------------------------------------------------
    journal: Annotated[bool, OPERATIONAL] = True
    """Store every accepted sample on disk before it is trained on, so that faults lose no samples
    (docs/internals/journal.md)."""

    @property
    def takes_turns(self) -> bool:
        """Whether only one side, the trainers or the engines, holds device memory at a time."""
        return self.placement == "colocated" and self.offload

    @property
    def is_resident(self) -> bool:
        """Whether trainers and engines hold memory on the same devices at the same time."""
        return self.placement == "colocated" and not self.offload

    @property
    def is_greedy(self) -> bool:
        return decodes_greedily(self.temperature, self.top_k)

    @property
    def truncating_keys(self) -> list[str]:
        """The keys that keep training from sampling some tokens. Greedy decoding samples none."""
        truncates = {"rollout.top_p": self.top_p < 1, "rollout.top_k": self.top_k != -1}
        return [key for key, holds in truncates.items() if holds and not self.is_greedy]

    @property
    def stop_strings(self) -> list[str]:
        return [self.stop] * bool(self.stop) if isinstance(self.stop, str) else self.stop

    def response_limit(self, held_out: bool) -> int:
        return (held_out and self.eval_max_response_tokens) or self.max_response_tokens

    @property
    def longest_sample(self) -> int:
        """The most tokens that an engine holds for one sample, in training or evaluation."""
        return self.max_prompt_tokens + max(self.max_response_tokens, self.eval_max_response_tokens)
