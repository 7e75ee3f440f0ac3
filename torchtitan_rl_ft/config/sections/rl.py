"""`[rl]`: the algorithm, its prompts and its rewards."""

from __future__ import annotations

from dataclasses import dataclass, field, replace
from typing import Annotated, Literal

from torchtitan_rl_ft.config.derived.plugin_spec import CODE, reward_specs
from torchtitan_rl_ft.config.markers import (
    FOR_EVALUATION,
    MUTABLE,
    NODE_FOLDER,
    OPERATIONAL,
    PLUGIN,
    REAL_PATH,
    SELECTS_PROMPTS,
    SETS_PACE,
    SHAPES_LEARNING,
    SHAPES_REWARD,
    SHAPES_SAMPLES,
    SHAPES_SCORES,
    Automatic,
    Case,
    Condition,
    Default,
    Needs,
    Refused,
    Tunes,
    Unlisted,
    Unused,
    unless,
    when,
)
from torchtitan_rl_ft.config.origins import Source
from torchtitan_rl_ft.config.ranges import (
    NOT_NEGATIVE,
    UP_TO_ONE,
    ZERO_TO_ONE,
    NonNegativeFloat,
    NonNegativeInt,
    PositiveFloat,
    PositiveInt,
    Range,
)
from torchtitan_rl_ft.config.sections.data import ALL_PROMPTS, HELD_OUT_PROMPTS, paths_of
from torchtitan_rl_ft.config.sections.rollout import TOP_K

_LOWER_CLIP = replace(ZERO_TO_ONE, rule="be between 0 and 1 (with cispo, 1 means no lower bound)")
_RATIO_OR_OFF = Range(lambda x: x == 0 or x > 1, "be above 1, or be 0", "0 or > 1")

_DEFAULTS = Source.DEFAULT, Source.DATA_DEFAULT, Source.ENVIRONMENT_DEFAULT

_OWN_LOSS = Condition(
    "rl.loss_function",
    "rl.loss_function, except for gspo",
    lambda job: job.get("rl.loss_function") and job.get("rl.loss") != "gspo",
)
_NO_CLIP = Condition(
    "rl.updates_per_batch",
    'one update per batch and rl.clip_against = "trainer"',
    lambda job: not job.sections.rl.clips,
)
_TIS = Condition(
    "rl.loss",
    'rl.loss = "tis"',
    lambda job: job.get("rl.loss") == "tis" and not job.get("rl.loss_function"),
)
_CISPO_AGAINST_ENGINE = Condition(
    "rl.loss",
    'cispo and rl.clip_against = "engine"',
    lambda job: job.get("rl.loss") == "cispo" and job.get("rl.clip_against") == "engine",
)
_GSPO = when("rl.loss", "gspo")
_TEACHER = unless("rl.teacher", "")
_NO_ADVANTAGES = Unused(when("rl.teacher_only", True))

TOTAL = "sum"
"""As `rl.judge_by`: only the total reward counts."""

NUMBERED_ROWS = "torchtitan_rl_ft.rollout.tasks.numbered:NumberedRows"

_PROMPT_COUNTS = Range(lambda x: x >= ALL_PROMPTS, "not be negative, or be -1", ">= -1")
_SETS_HAVE_REWARDS = Condition(
    "data.sets",
    "a reward in each of data.sets",
    lambda job: all(each.reward != "" for each in job.sections.data.training_sets),
)
_NO_CODE = Unused(
    Condition(
        "rl.reward",
        "rewards other than code",
        lambda job: all(
            CODE not in reward_specs(each.reward or job.get("rl.reward"))
            for each in job.sections.data.training_sets
        ),
    )
)
_WHOLE_DATA = Automatic(
    ALL_PROMPTS,
    Condition(
        "data.eval_path",
        "evaluation data",
        lambda job: any(each.path or each.split for each in job.sections.data.evaluation_sets),
    ),
    "evaluation data is used whole",
)


@dataclass(kw_only=True, slots=True)
class RLSection:
    mode: Annotated[Literal["sync", "semi_async", "async"], SHAPES_LEARNING] = "sync"
    """How much of each batch must come from the newest policy. sync: all of it, so generation waits
    for training. semi_async: start_fraction of it. async: none (docs/guide/choosing-a-mode.md)."""

    start_fraction: Annotated[
        float, SHAPES_LEARNING, ZERO_TO_ONE, Refused(unless("rl.mode", "semi_async"))
    ] = 0.5
    """In semi_async mode, the fraction of a batch's prompt groups that must come from the newest
    policy."""

    max_policy_age: Annotated[NonNegativeInt, SHAPES_LEARNING] = 0
    """Maximum number of steps between the policy that generates a sample and the one that trains on
    it. A prompt whose samples come later is generated again. semi_async and async need at least
    1."""

    epochs: Annotated[NonNegativeFloat, OPERATIONAL, MUTABLE] = 0.0
    """Length of the run in passes over data.path. It sets training.steps; if you set both, the
    shorter applies (docs/reference/data.md). 0: training.steps alone."""

    groups_per_step: Annotated[PositiveInt, SHAPES_SAMPLES, SETS_PACE] = 16
    """Prompts per training step. In semi-sync training, prompts per inner step."""

    samples_per_prompt: Annotated[PositiveInt, SHAPES_SAMPLES, SETS_PACE] = 8
    """Responses sampled for each prompt. Together they form a prompt group."""

    updates_per_batch: Annotated[PositiveInt, SHAPES_LEARNING] = 1
    """Optimizer updates per step, each on its own part of the prompt groups
    (docs/reference/updates.md). The clip acts from the second update on."""

    routing_replay: Annotated[bool, SHAPES_LEARNING] = True
    """In a mixture of experts, train each token with the experts that it passed when it was sampled
    (docs/reference/moe.md). The routers still compute the experts' weights."""

    routes_from: Annotated[
        Literal["auto", "engine", "trainer"],
        SHAPES_LEARNING,
        Unused(when("rl.routing_replay", False)),
    ] = "auto"
    """Whose choice of experts is replayed. trainer: its own, from before the batch's first update,
    which matters only with several updates. auto: the engine's, unless the engines cannot report
    it."""

    loss: Annotated[Literal["grpo", "tis", "gspo", "cispo"], SHAPES_LEARNING, Unused(_OWN_LOSS)] = (
        "grpo"
    )
    """The policy loss (docs/reference/algorithms.md). grpo: clipped importance ratio, as in PPO.
    gspo: the same with one ratio per response. tis, cispo: policy gradient with a truncated or a
    clipped importance weight."""

    loss_function: Annotated[str, SHAPES_LEARNING, PLUGIN] = ""
    """Your own per-token loss, as file.py:name or module:name (docs/reference/algorithms.md). It
    replaces the formula of `loss`. With gspo, it receives one ratio per response. Empty: use
    `loss`."""

    clip_ratio_low: Annotated[
        float,
        SHAPES_LEARNING,
        _LOWER_CLIP,
        Automatic(3e-4, _GSPO),
        Automatic(1.0, when("rl.loss", "cispo")),
        Unused(_NO_CLIP),
        Unused(_TIS),
    ] = 0.2
    """grpo, gspo and cispo clip the importance ratio from below at 1 - clip_ratio_low. Only cispo
    accepts 1, which removes the lower bound."""

    clip_ratio_high: Annotated[
        NonNegativeFloat, SHAPES_LEARNING, Automatic(4e-4, _GSPO), Unused(_NO_CLIP), Unused(_TIS)
    ] = 0.2
    """grpo, gspo and cispo clip the importance ratio from above at 1 + clip_ratio_high."""

    clip_against: Annotated[Literal["trainer", "engine"], SHAPES_LEARNING, MUTABLE] = "trainer"
    """The old log-probs in the clipped ratio. trainer: those that the trainer computes before the
    batch's first update. engine: those that the engine reported while sampling, so that older
    policy versions and rounding differences also cause clipping."""

    ratio_cap: Annotated[PositiveFloat, SHAPES_LEARNING, Unused(_CISPO_AGAINST_ENGINE)] = 2.0
    """Upper limit of importance ratios. grpo, gspo and tis truncate their ratio at this value
    before any clipping. With clip_against = "trainer", it also limits the weight that corrects each
    token's loss for the difference between the trainer's probability and the engine's."""

    trust_region: Annotated[float, SHAPES_LEARNING, ZERO_TO_ONE, MUTABLE] = 0.0
    """Leave a token out of the policy loss once its probability has moved by more than this since
    the engine sampled it, in the direction of its advantage
    (docs/reference/updates.md#the-trust-region). Try 0.2 if an async run is unstable. 0: off."""

    max_sample_ratio: Annotated[float, SHAPES_LEARNING, _RATIO_OR_OFF, MUTABLE] = 0.0
    """Leave a response out of the policy loss if the geometric mean of its tokens' ratios between
    the trainer's probability and the engine's is above this, or below its inverse
    (docs/reference/corrections.md#masking-whole-samples). 0: off."""

    score_centering: Annotated[bool, SHAPES_LEARNING, MUTABLE] = False
    """Subtract from each token's gradient its mean over the tokens that the engine could have
    sampled, which removes the drift that old or rounded weights cause
    (docs/reference/corrections.md#score-centering)."""

    kl_coef: Annotated[NonNegativeFloat, SHAPES_LEARNING] = 0.0
    """Weight of the KL penalty against the reference model. 0: no reference model is loaded."""

    kl_reference: Annotated[
        str, SHAPES_LEARNING, NODE_FOLDER, REAL_PATH, Refused(when("rl.kl_coef", 0))
    ] = ""
    """Hugging Face folder of the reference model. Empty: the weights that the run began with,
    including those of checkpoint.initial_load_path or lora.adapter_path."""

    teacher: Annotated[str, SHAPES_REWARD, SETS_PACE] = ""
    """Name of a frozen engine group whose model the policy learns to imitate, by on-policy
    distillation (docs/reference/distillation.md). It needs the policy's tokenizer. Empty: no
    teacher."""

    teacher_coef: Annotated[PositiveFloat, SHAPES_LEARNING, Tunes(when("rl.teacher", ""))] = 1.0
    """Weight of the reverse KL divergence to the teacher in each token's advantage."""

    teacher_only: Annotated[bool, SHAPES_LEARNING, Needs("rl.teacher")] = False
    """Learn from the teacher alone. Rewards are still computed, for metrics and evaluations."""

    entropy_coef: Annotated[NonNegativeFloat, SHAPES_LEARNING] = 0.0
    """Weight of the entropy bonus, which is subtracted from the loss of each trained token."""

    advantage_norm: Annotated[
        Literal["std", "none", "rloo"],
        SHAPES_SAMPLES,
        Unused(unless("rl.advantage_function", "")),
        _NO_ADVANTAGES,
    ] = "std"
    """An advantage is a reward minus its prompt group's mean. std: divide it by the group's
    standard deviation (GRPO). none: leave it unscaled (Dr. GRPO). rloo: unscaled, and the mean
    leaves out the sample itself (RLOO)."""

    advantage_function: Annotated[str, PLUGIN, SHAPES_SAMPLES, _NO_ADVANTAGES] = ""
    """Your own function from the rewards of a prompt group to its advantages, as file.py:name or
    module:name (docs/reference/algorithms.md). Empty: use advantage_norm."""

    loss_norm: Annotated[
        Literal["token", "sample", "constant"], SHAPES_SAMPLES, Automatic("sample", _GSPO)
    ] = "token"
    """How the loss is averaged. token: over all trained tokens of the batch. sample: over each
    sample's tokens, then over the samples. constant: the sum over tokens is divided by the number
    of samples times rollout.max_response_tokens (Dr. GRPO)."""

    skip_zero_gradient: Annotated[bool, SHAPES_LEARNING] = True
    """Leave out the forward and backward pass of samples whose advantage is 0. The gradient is the
    same, but the ratio, entropy and log-prob metrics cover only the other samples. No effect with
    kl_coef, teacher, entropy_coef, loss_function or train dumps."""

    data_source: Annotated[
        str,
        SHAPES_LEARNING,
        PLUGIN,
        SELECTS_PROMPTS,
        Default(NUMBERED_ROWS, Case.ENVIRONMENT_TASK),
        Unused(unless("data.path", "")),
        Unused(unless("data.sets", [])),
    ] = "torchtitan_rl_ft.rollout.tasks.sorting:SortDigits"
    """Plug-in that supplies prompts, as module:name or file.py:name
    (docs/reference/sampling.md#plug-ins)."""

    data_source_as_json: Annotated[
        bool, SHAPES_LEARNING, MUTABLE, Unused(unless("data.path", "")), Unlisted()
    ] = False
    """Give your code the answers and columns of `data_source` as JSON has them: tuples as lists,
    and dict keys as text. Only a stored run that began so has it."""

    reward: Annotated[
        str | list[str],
        PLUGIN,
        SHAPES_REWARD,
        Default("exact_match", Case.DATA),
        Default([], Case.ENVIRONMENT_TASK),
        Automatic([], _TEACHER, replaces=_DEFAULTS),
        Unused(_SETS_HAVE_REWARDS),
    ] = "torchtitan_rl_ft.rollout.tasks.sorting:reward"
    """The reward function: file.py:name, module:name, "exact_match", "math", "code" or a list.
    Functions written for verl, TRL, slime, ms-swift and EasyR1 work (docs/reference/rewards.md)."""

    reward_weights: Annotated[list[float], SHAPES_REWARD, SHAPES_SCORES] = field(
        default_factory=list
    )
    """Weight of each reward in the sum. Empty: 1 for each."""

    check_reward: Annotated[bool, OPERATIONAL, MUTABLE] = True
    """Refuse a reward that the reference check shows to be wrong, or that scores an unfinished
    run's responses otherwise. Fail a run that never had a gradient, or that has a set, a reward
    function or a tool which does not work
    (docs/reference/rewards.md#the-reference-check)."""

    reward_timeout_s: Annotated[PositiveFloat, OPERATIONAL, MUTABLE] = 30.0
    """Seconds that a reward may take for each response of a call. A call that takes longer is
    killed and tried again. The wait for a judge does not count. If unset, the reward code gets 60
    times code_time_s."""

    reward_workers: Annotated[NonNegativeInt, OPERATIONAL, MUTABLE] = 0
    """Worker processes that call your rewards at the same time. 0: one, so that no calls overlap,
    and for the built-in rewards one per core (up to 8 for exact_match and math)."""

    code_time_s: Annotated[PositiveFloat, SHAPES_REWARD, SHAPES_SCORES, _NO_CODE] = 10.0
    """CPU seconds that the reward code gives a program for each input, or for all assert
    statements. All inputs together get ten times as much (docs/reference/rewards.md#code)."""

    code_memory_mb: Annotated[PositiveInt, SHAPES_REWARD, SHAPES_SCORES, _NO_CODE] = 2048
    """MiB of memory that the reward code gives a program, including its threads' stacks."""

    code_sandbox: Annotated[bool, SHAPES_LEARNING, MUTABLE] = True
    """Hide your files from the programs of the reward code. false: they can use your files, and
    can tamper with their tests."""

    code_fraction: Annotated[bool, SHAPES_REWARD, SHAPES_SCORES, _NO_CODE] = False
    """The reward code gives the fraction of passed tests instead of 0 or 1."""

    reward_concurrency: Annotated[NonNegativeInt, OPERATIONAL, MUTABLE] = 0
    """Maximum number of calls of each of your rewards that run at once. Calls of an async function
    share the workers to reach it. 0: one call in each worker."""

    isolate_rewards: Annotated[bool, OPERATIONAL, MUTABLE] = False
    """Give each reward and the filter worker processes of its own. They then run at the same time,
    and share no variables with each other or with the data source."""

    filter: Annotated[str, PLUGIN, SHAPES_REWARD] = ""
    """Function that decides which rewarded prompt groups to drop, as module:name or file.py:name
    (docs/reference/sampling.md#plug-ins). Empty: keep all."""

    dynamic_sampling: Annotated[bool, SHAPES_SAMPLES] = False
    """Drop each prompt group whose rewards or accuracies are all equal, and sample another prompt
    instead (DAPO). The overlong penalty does not count."""

    judge_by: Annotated[str | list[str], SHAPES_SAMPLES] = ""
    """Names of the reward functions that tell right from wrong, for dynamic_sampling and
    evaluations (docs/reference/evaluation.md#accuracy). Empty: use the accuracy, if there is one.
    "sum": a prompt group has a signal whenever its total rewards differ."""

    overlong_buffer_tokens: Annotated[NonNegativeInt, SHAPES_REWARD] = 0
    """Penalize responses that come within this many tokens of rollout.max_response_tokens (DAPO).
    Evaluation is not affected. 0: no penalty."""

    overlong_penalty: Annotated[
        NonNegativeFloat, SHAPES_REWARD, Tunes(when("rl.overlong_buffer_tokens", 0))
    ] = 1.0
    """Penalty subtracted from the reward of a response that reaches rollout.max_response_tokens. It
    grows linearly over overlong_buffer_tokens."""

    seed: Annotated[int, SHAPES_LEARNING, SELECTS_PROMPTS] = 0
    """Seed for the order of prompts and for sampling."""

    eval_prompts: Annotated[int, OPERATIONAL, _PROMPT_COUNTS, SELECTS_PROMPTS, _WHOLE_DATA] = (
        HELD_OUT_PROMPTS
    )
    """Maximum number of distinct prompts in each evaluation set (docs/reference/evaluation.md).
    -1: every row of evaluation data, and 100 of other prompts. 0: no evaluation."""

    eval_interval: Annotated[
        NonNegativeInt, OPERATIONAL, MUTABLE, FOR_EVALUATION, Default(10, Case.OWN_TASK)
    ] = 0
    """Steps between evaluations. One also runs before the first step and at the end. 0: evaluate
    only at the end."""

    eval_samples_per_prompt: Annotated[PositiveInt, OPERATIONAL, MUTABLE, FOR_EVALUATION] = 1
    """Responses to each evaluation prompt: the k of mean@k and pass@k."""

    eval_temperature: Annotated[
        float | None, OPERATIONAL, NOT_NEGATIVE, MUTABLE, FOR_EVALUATION
    ] = None
    """Sampling temperature of an evaluation. 0: greedy. none: greedy for one response per prompt,
    and rollout.temperature for several."""

    eval_top_p: Annotated[float | None, OPERATIONAL, UP_TO_ONE, MUTABLE, FOR_EVALUATION] = None
    """top_p of a sampled evaluation. none: rollout.top_p."""

    eval_top_k: Annotated[int | None, OPERATIONAL, TOP_K, MUTABLE, FOR_EVALUATION] = None
    """top_k of a sampled evaluation. none: rollout.top_k."""

    mask_off_policy_prefix: Annotated[bool, SHAPES_SAMPLES, Unused(when("rl.mode", "sync"))] = False
    """When several policy versions generated one sample, train only on the newest version's
    tokens."""

    mask_truncated: Annotated[bool, SHAPES_SAMPLES] = False
    """Do not train on responses that were cut at a length limit. Their rewards still count in the
    advantages of their prompt group."""

    max_prompt_failures: Annotated[PositiveInt, OPERATIONAL] = 3
    """Attempts to generate the samples of a prompt before it is dropped."""

    warn_silent_s: Annotated[PositiveFloat, OPERATIONAL] = 60.0
    """Warn, with the reason, when prompts are in flight but no prompt group is accepted for this
    many seconds. The warning repeats at growing intervals. The clock stops while engines generate
    tokens and no attempt fails."""

    max_silent_s: Annotated[NonNegativeFloat, OPERATIONAL] = 0.0
    """Fail the rollout role when prompts are in flight but no prompt group is accepted for this
    many seconds. 0: never. The clock stops as for warn_silent_s."""

    max_dropped_batches: Annotated[PositiveInt, OPERATIONAL] = 10
    """Stop the job when this many batches' worth of prompt groups are dropped in a row. If
    dynamic_sampling dropped them, the job ends normally after its last full batch. Also stop it if
    the first batches of the run or of one of its sets, this many, have no reward at all."""

    max_flat_batches: Annotated[NonNegativeInt, OPERATIONAL, Unused(_TEACHER)] = 0
    """Stop the job after this many batches in a row in which every prompt group has equal rewards,
    and so no gradient. 0: never, because a model that has mastered its task looks the same."""

    @property
    def judges(self) -> list[str]:
        """The reward functions that `judge_by` names."""
        return [] if self.judge_by == TOTAL else paths_of(self.judge_by)

    @property
    def clips(self) -> bool:
        """Whether the loss sees a ratio other than 1."""
        return self.updates_per_batch > 1 or self.clip_against == "engine"
