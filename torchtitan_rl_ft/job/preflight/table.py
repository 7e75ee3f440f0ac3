"""The list of all start checks, in order. `runner.py` runs them.

A check is a function that yields findings, or raises ConfigError to refuse the job. It leaves the
run folder as it is. A check for CHECK alone predicts what `run` or a role finds by acting, such as
by taking a lock, and takes its words from that code. A refusal whose text is `Transient` may pass
by itself. If all refusals are, the command exits with 1 instead of 2.

The list names its functions instead of importing them, because some checks consult it: the planner
tries the rules on each layout that it considers.
"""

from __future__ import annotations

import pkgutil
from collections.abc import Iterable
from dataclasses import dataclass
from enum import Enum, Flag, auto

from torchtitan_rl_ft.job.preflight.findings import Finding


class Command(Flag):
    """Who runs a check."""

    PREVIEW = auto()
    CHECK = auto()
    DOCTOR = auto()
    RUN = auto()
    ROLE = auto()
    """`run --role`, started by hand."""

    RAY_DOCTOR = auto()
    """`doctor` for a job on Ray, which it cannot examine unless all keys are valid. It runs these
    checks besides those of DOCTOR."""


class Need(Enum):
    """What a check reads. `run` gets these in this order, and checks each as soon as it has it."""

    JOB = auto()
    """The configuration, its input files and this host. Nothing has been created yet."""

    FOLDER = auto()
    """The run folder, which `run` has locked."""

    MODEL = auto()
    """The model, which `run` has fetched."""

    NODES = auto()
    """The hosts of the roles, for which `run` may wait."""


@dataclass(frozen=True)
class Check:
    """A check whose function takes a `Start`, in which it may also settle values."""

    name: str
    """`doctor` shows it, and `after` refers to it. Several rules may share one."""

    function: str
    """As "module:function", from this folder."""

    commands: Command
    needs: Need = Need.JOB
    after: tuple[str, ...] = ("keys",)
    """It is skipped if a check with one of these names has failed."""

    slow: bool = False
    """Skipped by `check --quick`, and by a `run` that is already refused."""

    here: bool = False
    """It is about this host, so a plan for another one skips it."""

    def find(self, subject: object) -> Iterable[Finding]:
        """Call the check's function. One that only raises or settles values may return None."""
        return pkgutil.resolve_name(f"{__package__}.{self.function}")(subject) or ()


@dataclass(frozen=True)
class Rule(Check):
    """A check whose function takes a `CheckedJob`. It changes nothing and imports no torch, so
    other checks can try it on values that they only consider."""

    of_layout: bool = False
    """Some layouts of a job break it and others do not, so the planner tries it on each."""

    of_training: bool = False
    """It applies only to a job that has trainers."""


@dataclass(frozen=True)
class InputCheck(Check):
    """A check whose function takes a job's opened `Inputs`. Whoever opens them runs it by its name:
    the check "data", `preview`, or the rollout role."""

    commands: Command = Command(0)  # noqa: RUF009 (a flag is immutable)


PREVIEW, CHECK, DOCTOR, RUN, ROLE, RAY_DOCTOR = Command
JOB, FOLDER, MODEL, NODES = Need
BOTH = CHECK | RUN
STARTS = BOTH | ROLE

KEYS, MISTAKES, WARNINGS = "keys", "mistakes", "warnings"
"""The names of the rules that find refusals, mistakes and warnings."""

IMAGES, SETTINGS, PROMPTS = "images", "settings", "prompts"
"""The names of the checks that may refuse the inputs. The rollout role repeats the first two."""


def _keys(function: str, also: Command = STARTS, *, of_layout: bool = False) -> Rule:
    commands = STARTS | RAY_DOCTOR | also
    return Rule(KEYS, f"rules.{function}", commands, after=("layout",), of_layout=of_layout)


def _warnings(function: str, also: Command = STARTS) -> Rule:
    return Rule(WARNINGS, f"rules.{function}", STARTS | also, after=("layout",))


def _mistakes(function: str, also: Command = STARTS, *, of_training: bool = False) -> Rule:
    # A run in the mirror may already have a mistake.
    after = ("URLs", KEYS, "mirror")
    return Rule(MISTAKES, f"rules.{function}", STARTS | also, after=after, of_training=of_training)


TABLE = (
    Check("URLs", "checks.keys:urls", STARTS | PREVIEW | DOCTOR, after=()),
    Check("objects", "checks.keys:script_objects", STARTS | PREVIEW, after=("URLs",)),
    # Later checks download files, so all of them depend on this one, most through the layout.
    Check("GPU models", "checks.host:gpu_models", BOTH | DOCTOR, after=(), slow=True, here=True),
    # Settle the values that follow from the data and the machine.
    Check(
        "prompt limit",
        "checks.settling:prompt_limit",
        STARTS | PREVIEW,
        after=("URLs", "objects", "GPU models"),
    ),
    Check("layout", "checks.settling:layout", STARTS | DOCTOR, after=("GPU models",)),
    Check("steps", "checks.settling:steps", STARTS | PREVIEW, after=("URLs", "layout")),
    # Refuse values with which the job cannot run.
    _keys("ranges:of_all_keys"),
    Rule(KEYS, "rules.ranges:of_inputs", PREVIEW, after=()),
    Rule(KEYS, "rules.ranges:of_weights", DOCTOR, after=("layout",)),
    _keys("replica_groups:torchft_installed"),
    _keys("replica_groups:replica_groups", of_layout=True),
    _keys("replica_groups:timeouts"),
    _keys("replica_groups:semi_sync"),
    _keys("sizes:parallelism", of_layout=True),
    _keys("sizes:expert_parallelism", of_layout=True),
    _keys("sizes:batch"),
    _keys("sizes:lengths"),
    _keys("learning:algorithm"),
    _keys("learning:optimizer"),
    _keys("corrections:score_centering"),
    _keys("corrections:reporting_engines"),
    _keys("observing:hidden_values", also=PREVIEW),
    _keys("learning:plug_ins", also=PREVIEW),
    _keys("model:model_directory", also=PREVIEW),
    _keys("data:data_section", also=PREVIEW),
    _keys("data:chat_template", also=PREVIEW),
    _keys("evaluation:problems", also=PREVIEW),
    _keys("environment:problems", also=PREVIEW),
    _keys("model:context"),
    _keys("lora:problems"),
    _keys("engines:serving"),
    _keys("engines:secrets"),
    _keys("engines:external_engines"),
    _keys("engines:join_address"),
    _keys("engine_packages:memory_saver"),
    _keys("engine_packages:transfer_backend"),
    _keys("groups:engine_group_tables"),
    _keys("groups:min_engines", of_layout=True),
    _keys("groups:engine_gpus", of_layout=True),
    _keys("groups:placement", of_layout=True),
    _keys("cluster:on_ray", of_layout=True),
    _keys("journaling:resumable"),
    _keys("journaling:saved_optimizer"),
    _keys("journaling:dump_files"),
    _keys("journaling:debug_modes"),
    _keys("recovery:early_exits"),
    _keys("recovery:standby_trainers", of_layout=True),
    _keys("recovery:phase_timeouts"),
    _keys("recovery:numeric_guards", of_layout=True),
    _keys("recovery:chaos"),
    _keys("weights:transport"),
    _keys("weights:holders", also=DOCTOR),
    _keys("observing:otel"),
    _keys("observing:metric_sinks"),
    _keys("observing:on_event"),
    _keys("observing:profiles"),
    _keys("unused_keys:problems"),
    Check(KEYS, "checks.keys:extra_rules", STARTS, after=("layout",)),
    Check("plug-ins", "checks.plugin_names:findings", RUN, after=("URLs", KEYS)),
    Check("cluster", "cluster:findings", BOTH | DOCTOR, NODES, after=("URLs", KEYS)),
    Check("old cluster", "cluster:of_session", CHECK, NODES, after=("cluster",), here=True),
    # Tell the values that were chosen for the user, and warn of those that look wrong.
    Check("choices", "checks.keys:choices", STARTS, after=("layout",)),
    _warnings("suspicious:warnings"),
    _warnings("optimizing:warnings"),
    _warnings("unused_keys:warnings"),
    _warnings("evaluation:warnings", also=PREVIEW),
    _warnings("cluster:warnings"),
    _warnings("environment:warnings", also=PREVIEW),
    _warnings("replica_groups:warnings"),
    Check(WARNINGS, "checks.keys:unused_by_role", ROLE, after=("layout",)),
    # Check the hosts of the roles.
    Check("libraries", "checks.libraries:installed", STARTS, here=True),
    Check("interpreter", "checks.libraries:engine_python", BOTH | DOCTOR, here=True),
    Check("external", "checks.libraries:external_engines", CHECK | DOCTOR, slow=True, here=True),
    Check("GPUs", "checks.host:gpu_count", STARTS, after=(KEYS, "cluster")),
    Check("trainers", "checks.host:process_group", STARTS),
    Check("drafts", "checks.engines:drafts", BOTH),
    Check("model", "checks.model_and_data:build", CHECK, after=("URLs", KEYS), slow=True),
    Check("sharding", "checks.engines:sharding", BOTH, NODES, after=(KEYS, "cluster")),
    Check("memory", "checks.host:memory", BOTH, NODES, after=("GPUs", "model")),
    Check("saving", "checks.saving:findings", BOTH, NODES, after=("GPUs", "model")),
    Check("kernels", "checks.libraries:kernels", BOTH | DOCTOR, NODES, after=("cluster", "model")),
    Check(
        "CUDA", "checks.host:cuda", BOTH | DOCTOR, after=(KEYS, "GPU models"), slow=True, here=True
    ),
    Check("home", "checks.home:findings", BOTH | DOCTOR, after=(), here=True),
    Check("sandbox", "checks.host:sandbox", BOTH | DOCTOR, here=True),
    # Find the run that the job continues, if any.
    Check("writable", "checks.run_folder:writable", CHECK, FOLDER, after=("URLs",), here=True),
    Check("lock", "checks.run_folder:lock", CHECK, FOLDER, after=("URLs", "writable")),
    Check("checkpoints", "checks.run_folder:checkpoints", BOTH, FOLDER, after=("lock",), here=True),
    Check("mirror", "checks.mirror:mirror", STARTS, after=("URLs", KEYS), slow=True, here=True),
    # Refuse values with which the job would run, but not do what the user has asked for.
    _mistakes("model:unapplied_adapter", also=PREVIEW),
    _mistakes("environment:mistakes", also=PREVIEW),
    _mistakes("mistakes:line_breaks", also=PREVIEW),
    _mistakes("mistakes:short_context"),
    _mistakes("reproducible:mistakes"),
    _mistakes("unused_keys:mistakes"),
    _mistakes("corrections:external_truncation"),
    _mistakes("mistakes:no_gradient", of_training=True),
    _mistakes("mistakes:seeds", of_training=True),
    _mistakes("mistakes:narrow_clip", of_training=True),
    _mistakes("mistakes:initial_weights", of_training=True),
    _mistakes("mistakes:inherited_dtype", of_training=True),
    _mistakes("lora:mistakes", of_training=True),
    _mistakes("optimizing:mistakes", of_training=True),
    _mistakes("evaluation:mistakes", of_training=True),
    Check("imports", "checks.keys:moved_imports", STARTS | PREVIEW, after=("objects", MISTAKES)),
    # Compare the job with its model, and with the run that it continues.
    Check("initial", "checks.initial_weights:exists", STARTS, after=(KEYS, "mirror"), here=True),
    Check("earlier run", "checks.run_folder:earlier_run", BOTH, FOLDER, after=("lock",)),
    Check("model files", "checks.model_and_data:files", CHECK, MODEL, after=("URLs", KEYS)),
    Check("teacher", "checks.teacher:fits_policy", BOTH, MODEL, after=(KEYS, "model files")),
    Check(
        "KL reference", "checks.model_and_data:reference", BOTH, MODEL, after=(KEYS, "model files")
    ),
    Check(
        "initial model", "checks.initial_weights:fits", BOTH, MODEL, after=("initial",), slow=True
    ),
    Check("resume", "checks.run_folder:resume", BOTH, MODEL, after=("earlier run", "model files")),
    Check("dumps", "checks.model_and_data:dumps", BOTH, MODEL, after=("model files",), slow=True),
    Check(
        "session",
        "checks.run_folder:session",
        BOTH,
        NODES,
        after=("earlier run", "cluster"),
        here=True,
    ),
    # Check that the hosts have room for the job now.
    Check(
        "busy GPUs",
        "checks.busy_gpus:findings",
        BOTH,
        NODES,
        after=("memory", "session"),
        here=True,
    ),
    Check(
        "transport", "checks.host:transport", BOTH, NODES, after=("cluster",), slow=True, here=True
    ),
    Check("disk", "checks.host:capacity", BOTH, NODES, after=("cluster",), slow=True, here=True),
    Check("serving", "checks.host:serving", CHECK, slow=True, here=True),
    Check("trainer start", "checks.host:trainer", CHECK, here=True),
    # Open the data, and check its prompts. `check` also calls the reward (input_checks/rewards.py).
    Check("data", "checks.model_and_data:data", BOTH, after=(KEYS, "objects", "steps"), slow=True),
    InputCheck(IMAGES, "input_checks.images:unsupported"),
    InputCheck(SETTINGS, "input_checks.prompts:ignored_settings"),
    InputCheck(PROMPTS, "input_checks.prompts:missing_embeddings"),
    InputCheck(PROMPTS, "input_checks.prompts:long_prompts"),
    InputCheck(PROMPTS, "input_checks.images:other_tower"),
    InputCheck(WARNINGS, "input_checks.prompts:odd_rows"),
    InputCheck(WARNINGS, "input_checks.prompts:kept_mistakes"),
    InputCheck(WARNINGS, "input_checks.prompts:lost_prompts"),
    InputCheck(WARNINGS, "input_checks.prompts:room_for_calls"),
    InputCheck(WARNINGS, "input_checks.images:unused_pixel_limit"),
    InputCheck(WARNINGS, "input_checks.images:shrunk_images"),
    Check("Ray", "cluster:connects", RUN, slow=True),
)
