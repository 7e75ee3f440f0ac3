"""The commands and options of `torchtitan`, with their help texts."""

from __future__ import annotations

import argparse
import contextlib
import math
import textwrap
from collections.abc import Iterable
from pathlib import Path
from typing import TYPE_CHECKING, Any

from torchtitan_rl_ft import __version__
from torchtitan_rl_ft.base.host.unread_output import ignore_broken_pipe
from torchtitan_rl_ft.cli.commands.smoke import KINDS
from torchtitan_rl_ft.config.loading.toml_file import shipped
from torchtitan_rl_ft.config.planning.role_types import ROLE_TYPES

if TYPE_CHECKING:
    from torchtitan_rl_ft.config.loading.command_line import Override

ROLES = tuple(role.name for role in ROLE_TYPES.values() if role.module)

PINNED_LIBRARIES = ("torch", "torchtitan", "torchft", "sglang")

WIDTH = 96
DEFAULT_RUN = "default: the job.dump_folder of --job.config_file, else ./outputs/rl_ft"

DESCRIPTION = "RL post-training on TorchTitan that does not stop when machines do."

EPILOG = """\
exit codes:
    0  done
    1  failed; a restart may help
    2  invalid configuration or input; a restart will not help
    3  stopped on NaN or infinite values; a restart will not help
    4  replica groups computed different results; restart on other hardware
   75  saved and exited early; start again to resume
  130  interrupted
"""

RUN_DESCRIPTION = """\
Run a job until it is done: the lighthouse, serving with its engines, rollout and the trainers.

Set any key with --section.key VALUE or --section.key=VALUE, and a flag with --section.key or
--section.no-key. The command line overrides FILE, which overrides the registry function
(job.module and job.config), which overrides the defaults. `torchtitan help SECTION` explains the
keys of a section.
"""


def parse(arguments: list[str]) -> tuple[argparse.Namespace, list[Override]]:
    """The command with its options, and the `--section.key` values. Raises ConfigError."""
    if arguments in (["-h"], ["--help"], ["--version"]):  # these need no keys
        return build_parser().parse_args(arguments), []
    from torchtitan_rl_ft.config.loading.command_line import split_overrides
    from torchtitan_rl_ft.config.schema.keys import load_schema

    overrides, rest = split_overrides(load_schema(), _with_response_attached(arguments))
    return build_parser(load_schema().sections).parse_args(rest), overrides


def _with_response_attached(arguments: list[str]) -> list[str]:
    """`--response TEXT` as one argument, so that TEXT may start with a dash."""
    if "--response" not in arguments[:-1]:
        return arguments
    at = arguments.index("--response")
    rest = _with_response_attached(arguments[at + 2 :])
    return [*arguments[:at], f"--response={arguments[at + 1]}", *rest]


class _PrintVersions(argparse.Action):
    """Reads the libraries' metadata, because importing them takes seconds."""

    def __call__(self, parser: argparse.ArgumentParser, *_: Any, **__: Any) -> None:
        from torchtitan_rl_ft.job.preflight.node_facts import LIBRARIES, installed_version

        with ignore_broken_pipe():
            print(f"torchtitan_rl_ft {__version__}")
            for name in PINNED_LIBRARIES:
                print(name, installed_version(LIBRARIES[name]))
        parser.exit()


def build_parser(sections: Iterable[str] = ()) -> argparse.ArgumentParser:
    """The help of a command that takes keys lists `sections`."""
    parser = argparse.ArgumentParser(
        prog="torchtitan",
        description=DESCRIPTION,
        epilog=EPILOG,
        formatter_class=argparse.RawDescriptionHelpFormatter,
        allow_abbrev=False,
    )
    text = "print the versions of this package, torch, TorchTitan, torchft and SGLang"
    parser.add_argument("--version", action=_PrintVersions, nargs=0, help=text)
    commands = parser.add_subparsers(
        title="commands", dest="command", required=True, metavar="COMMAND"
    )
    for add in (_setup_commands, _run_commands, _result_commands):
        add(commands)
    lists = {"sections": sections, "configs shipped with the package": shipped()}
    epilog = "\n".join(textwrap.fill(f"{k}: {', '.join(v)}", WIDTH) for k, v in lists.items())
    for command in commands.choices.values():
        command.epilog = command.epilog and epilog
    return parser


def _command(
    commands: Any, name: str, summary: str, description: str, *, keys: bool = True
) -> argparse.ArgumentParser:
    """`keys`: the command takes --section.key arguments, so its help lists the sections."""
    return commands.add_parser(
        name,
        help=summary,
        description="\n\n".join(textwrap.fill(part, WIDTH) for part in description.split("\n\n")),
        epilog="filled in by build_parser" if keys else None,
        formatter_class=argparse.RawDescriptionHelpFormatter,
        allow_abbrev=False,
    )


def _local(argument: str) -> str:
    from torchtitan_rl_ft.config.urls import local_path  # it imports every key

    return local_path(argument)


def _path(argument: str) -> Path:
    return Path(_local(argument))


def _count(argument: str) -> int:
    if not (argument.isdecimal() and int(argument)):
        raise argparse.ArgumentTypeError(f"expected a positive integer, got {argument!r}")
    return int(argument)


def _finite(argument: str) -> float:
    with contextlib.suppress(ValueError):
        if math.isfinite(float(argument)):
            return float(argument)
    raise argparse.ArgumentTypeError(f"expected a number, got {argument!r}")


def _add_file(command: argparse.ArgumentParser) -> None:
    text = "the job's TOML file: a path or the name of a shipped file (same as --job.config_file)"
    command.add_argument("file", nargs="?", metavar="FILE", help=text)


def _add_json(command: argparse.ArgumentParser) -> None:
    command.add_argument("--json", action="store_true", help="print all details as JSON")


def _setup_commands(commands: Any) -> None:
    init = _command(
        commands,
        "init",
        "write an example job to edit",
        "Write job.toml, data.jsonl and reward.py to DIR. Existing files are never overwritten.",
        keys=False,
    )
    init.add_argument("folder", metavar="DIR", type=_path, help="the folder to write to")

    preview = _command(
        commands,
        "preview",
        "show a job's data as the model sees it, and try its reward",
        "Show the number of rows, the first prompt after the chat template, and token lengths "
        "against the limits. With an environment, play one episode from the given replies; their "
        "tool calls really run. Starts no engine.",
    )
    _add_file(preview)
    preview.add_argument(
        "--response",
        action="append",
        default=[],
        metavar="TEXT",
        help="score TEXT against the first row; with an environment, repeat it for each reply",
    )
    preview.add_argument(
        "--good-rows",
        metavar="DIR",
        help="try all rows of the reward code, and write those that can teach to a new folder",
    )
    _add_json(preview)

    check = _command(
        commands,
        "check",
        "check a configuration without starting anything",
        "Print the values with their origins, and check them. Then build TorchTitan's config "
        "and the model (without weights), show each role's GPUs and estimated memory, open the "
        "data, reset the environment, and call the reward once. Warn if `run` would refuse this "
        "host or the run folder, and say from which step it would resume.",
    )
    _add_file(check)
    check.add_argument(
        "--quick", action="store_true", help="do not build the model or open the data"
    )
    check.add_argument(
        "--all-keys", action="store_true", help="also list the keys that have their defaults"
    )
    check.add_argument("--gpus", type=int, metavar="N", help="plan for another host with N GPUs")
    check.add_argument(
        "--nodes", type=int, metavar="N", help="plan for a Ray cluster of N such hosts"
    )
    check.add_argument(
        "--gpu-memory-gb", type=float, metavar="GB", help="plan for GPUs with this much memory each"
    )

    doctor = _command(
        commands,
        "doctor",
        "check this machine, and say how to fix what does not work",
        "Check this machine's libraries, weight transports, networks, ports, memory and "
        "permissions. For a job on Ray, check its cluster too. Exits with 1 if something "
        "needs fixing.",
    )
    _add_file(doctor)
    _add_json(doctor)
    doctor.add_argument(
        "--smoke",
        action="store_true",
        help="also run a short job on this machine's devices: train, publish, KL, kill and heal, "
        "resume, export (a few minutes)",
    )
    doctor.add_argument(
        "--smoke-model",
        action="append",
        choices=(*KINDS, "all"),
        help="run the smoke test with this kind of model (default: dense); can be repeated",
    )

    keys = commands.add_parser(
        "help",
        help="explain the configuration keys of a section",
        description="Print each key of SECTION with its default, type and meaning.",
    )
    keys.add_argument(
        "section",
        nargs="?",
        metavar="SECTION",
        help="such as rl; default: list the names of all keys",
    )


def _run_commands(commands: Any) -> None:

    run = _command(commands, "run", "run a job", RUN_DESCRIPTION)
    _add_file(run)
    run.add_argument("--role", choices=ROLES, help="run only this role, in this process")
    run.add_argument("--run-folder", metavar="DIR", help="use the configuration stored in DIR")
    run.add_argument(
        "--keep-serving",
        action="store_true",
        help="keep serving and its engines running after Ctrl-C (rollout.keep_serving)",
    )

    target = f"a run folder or a session id; {DEFAULT_RUN}"
    status = _command(
        commands,
        "status",
        "show the state of a job and its serving session",
        "Show the state of a job and of its serving session: the engines, which can outlive the "
        "job. If there is no TARGET and no default run folder, list your sessions on this machine.",
    )
    status.add_argument("target", nargs="?", metavar="TARGET", type=_local, help=target)
    _add_json(status)

    scale = _command(
        commands,
        "scale",
        "grow or shrink a running job, and retry its parked processes",
        "Change the number of replica groups or engines of the job in RUN. Replica groups leave at "
        "a step boundary, and the batch size stays the same. Roles and engines that are parked, "
        "because they ran out of restarts, are retried at once.",
        keys=False,
    )
    scale.add_argument("run", metavar="RUN", type=_local, help="a run folder")
    scale.add_argument("--replica-groups", type=int, metavar="N", help="replica groups to run")
    scale.add_argument("--engines", type=int, metavar="N", help="engines to run")

    nodes = _command(
        commands,
        "nodes",
        "show which nodes a run avoids, and why",
        "Show the cluster nodes that the run in RUN avoids because of earlier faults there. The "
        "job may be running.",
        keys=False,
    )
    nodes.add_argument("run", metavar="RUN", type=_local, help="a run folder")
    nodes.add_argument(
        "--clear",
        nargs="*",
        metavar="NODE",
        help="forget the faults of these nodes, so that the job uses them again (default: all)",
    )

    ticket = _command(
        commands,
        "ticket",
        "print the ticket with which other machines join a job",
        "Print the ticket of the run in RUN, whose job needs rollout.join_address. Whoever has the "
        "ticket can read the weights and prompts, and send samples. It stays valid across restarts "
        "and resumes.",
        keys=False,
    )
    ticket.add_argument("run", metavar="RUN", type=_local, help="a run folder")
    text = "where workers reach the job (default: rollout.join_address, or this host for 0.0.0.0)"
    ticket.add_argument("--address", metavar="HOST[:PORT]", help=text)
    text = "make the ticket invalid, send its workers away, and print a new one"
    ticket.add_argument("--revoke", action="store_true", help=text)

    join = _command(
        commands,
        "join",
        "generate on this machine for a job that runs elsewhere",
        "Fetch the job's model, start engines on this machine's GPUs or else its CPU, and generate "
        "until the job ends or a signal comes. All connections go out to the ticket's address.",
        keys=False,
    )
    text = "what `torchtitan ticket` has printed (default: $TORCHTITAN_RL_FT_TICKET)"
    join.add_argument("ticket", nargs="?", metavar="TICKET", help=text)
    text = "engines to run (default: as many as the visible GPUs allow, or one on the CPU)"
    join.add_argument("--engines", type=_count, metavar="N", help=text)
    text = "where to keep the weights and logs (default: ~/.cache/torchtitan_rl_ft)"
    join.add_argument("--folder", type=_path, metavar="DIR", help=text)
    text = "how long to keep trying while the job does not answer (default: 1800)"
    join.add_argument("--wait", type=_finite, default=1800.0, metavar="SECONDS", help=text)
    text = "the interpreter that runs SGLang (default: this one)"
    join.add_argument("--engine-python", default="", metavar="PYTHON", help=text)

    chaos = _command(
        commands,
        "chaos",
        "inject faults into a running job, or record a run's faults",
        "Inject each LINE into the job in RUN, now or at the time that it names "
        "(docs/reference/faults.md). "
        "Prints the process that each fault hit, and waits until the last fault ends. Ctrl-C "
        "lifts the faults that are still active.\n\n"
        'Example: `torchtitan chaos RUN "kill trainer-1" "stop rollout for 3 s"`',
        keys=False,
    )
    chaos.add_argument(
        "run",
        metavar="RUN",
        type=_local,
        help="a run folder; with --record, it may also be an events.jsonl",
    )
    chaos.add_argument(
        "lines", nargs="+", metavar="LINE", help="a fault; with --record, the file to write"
    )
    chaos.add_argument(
        "--record", action="store_true", help="write the faults of RUN to a file, for chaos.replay"
    )

    stop = _command(
        commands,
        "stop",
        "stop a job and its serving session",
        "Stop a running job as Ctrl-C does, then stop its serving session.",
    )
    stop.add_argument("target", nargs="?", metavar="TARGET", type=_local, help=target)

    rollback = _command(
        commands,
        "rollback",
        "take a stopped run back to an earlier step",
        "Take the weights, optimizer, schedule and data position of RUN back to step N. What "
        "belongs to later steps is listed and discarded, and the next job generates their samples "
        "afresh. On a terminal, it asks first.",
        keys=False,
    )
    rollback.add_argument("run", metavar="RUN", type=_local, help="a run folder")
    text = "the last step to keep; 0 is the initial model"
    rollback.add_argument("--to-step", type=int, metavar="N", required=True, help=text)
    text = "write the result to this new run folder, and leave RUN as it is"
    rollback.add_argument("--into", metavar="NEW", type=_local, help=text)
    rollback.add_argument(
        "--dry-run", action="store_true", help="list what would be discarded, and change nothing"
    )
    rollback.add_argument("-y", "--yes", action="store_true", help="do not ask for confirmation")

    download = _command(
        commands,
        "download",
        "get a run from its mirror",
        "Make RUN a run folder with the newest upload in MIRROR, to inspect, export, roll back or "
        "continue it. This needs no job file, and does not change the mirror.",
        keys=False,
    )
    download.add_argument("mirror", metavar="MIRROR", help="the run's checkpoint.mirror")
    download.add_argument("run", metavar="RUN", type=_local, help="a new or empty folder")
    text = "get the lasting checkpoint of this step instead, and roll RUN back to it"
    download.add_argument("--step", type=int, metavar="N", help=text)


def _result_commands(commands: Any) -> None:

    report = _command(
        commands,
        "report",
        "summarize or compare runs, audit a journal, or write a page or trace",
        "Summarize the run in RUN, whether it is running, finished or crashed. Given several runs, "
        "show the keys that differ and their figures side by side.",
    )
    report.add_argument(
        "runs", nargs="*", metavar="RUN", type=_local, help=f"a run folder; {DEFAULT_RUN}"
    )
    _add_json(report)
    what = report.add_mutually_exclusive_group()
    what.add_argument(
        "--ledger",
        action="store_true",
        help="verify from the journal that the current weights were trained on each sample "
        "exactly once; exit with 1 if not",
    )
    what.add_argument(
        "--html",
        nargs="?",
        const="",
        type=_local,
        metavar="FILE",
        help="write the status page, with its curves and responses, as one file (default: "
        "RUN/report.html); for several runs, their curves together (default: comparison.html)",
    )
    what.add_argument(
        "--trace",
        nargs="?",
        const="",
        type=_local,
        metavar="FILE",
        help="write a trace for ui.perfetto.dev, compressed if FILE ends in .gz (default: "
        "RUN/trace.json.gz)",
    )

    score = _command(
        commands,
        "eval",
        "score a model or a checkpoint on a job's prompts, without training",
        "Sample and score responses on this host, without trainers. Print the reward, pass@k, "
        "lengths, and the share of prompt groups that would teach nothing. The run is not changed, "
        "and may be running.\n\n"
        "Given a job's file, it scores the initial model on training prompts. Given a run folder, "
        "it scores the newest checkpoint on the held-out prompts.",
    )
    text = "a job's TOML file, or a run folder"
    score.add_argument("target", nargs="?", metavar="TARGET", type=_local, help=text)
    text = "score this model instead: a folder, a hub name, or the folder of a LoRA adapter"
    score.add_argument("--model", default="", type=_local, metavar="MODEL", help=text)
    text = "score the run's checkpoint of this step; 0 is the initial model"
    score.add_argument("--step", type=int, metavar="N", help=text)
    score.add_argument("--split", choices=("train", "held-out"), help="which prompts to use")
    text = "use at most N prompts of each set; default: rl.eval_prompts"
    score.add_argument("--prompts", type=_count, metavar="N", help=text)
    text = "responses to each prompt, where 1 is greedy; default: rl.samples_per_prompt"
    score.add_argument("--samples", type=_count, metavar="K", help=text)
    text = "the lowest reward that counts as a pass; default: use the reward's accuracy, or else 1"
    score.add_argument("--pass-reward", type=_finite, metavar="R", help=text)
    text = "keep the responses and logs in this new folder"
    score.add_argument("--out", type=_path, metavar="DIR", help=text)
    text = "score every training row, and write it with a column pass_rate to this new folder"
    score.add_argument("--pass-rates", type=_path, metavar="DIR", help=text)
    _add_json(score)

    samples = _command(
        commands,
        "samples",
        "read what the model wrote in training",
        "Show the best and the worst responses of the newest step in RUN, which may be running. "
        "--row, --search and --regex go through all kept steps (docs/reference/responses.md).",
        keys=False,
    )
    add = samples.add_argument
    add("run", nargs="?", metavar="RUN", type=_local, help="default: ./outputs/rl_ft")
    add("--step", type=int, metavar="N", help="only this step")
    add("--row", metavar="N", help='only this row of the data: 13, or "train.jsonl, line 13"')
    add("--set", metavar="NAME", help="only this set of data.sets, or of an evaluation")
    either = samples.add_mutually_exclusive_group().add_argument
    either("--search", metavar="TEXT", help="only responses that contain TEXT, ignoring case")
    either("--regex", metavar="PATTERN", help="only responses that match a regular expression")
    either = samples.add_mutually_exclusive_group().add_argument
    text = "show a step's N best and N worst (default: 3, or 1 for a row or a search)"
    either("-n", "--count", type=int, metavar="N", help=text)
    either("--all", action="store_true", help="show every response, the best first")
    add("--full", action="store_true", help="do not shorten long texts")
    either = samples.add_mutually_exclusive_group().add_argument
    either("--dropped", action="store_true", help="read recent groups that a filter has dropped")
    either("--eval", action="store_true", help="read the answers of evaluations")
    add("--json", action="store_true", help="print a JSON list; without -n, of every response")

    export = _command(
        commands,
        "export",
        "write a checkpoint of a run as a Hugging Face model",
        "Write a checkpoint of a running, finished or crashed run to OUT.",
        keys=False,
    )
    export.add_argument("run", metavar="RUN", type=_path, help="a run folder")
    export.add_argument("out", metavar="OUT", type=_path, help="the model folder to write")
    export.add_argument(
        "--step", type=int, metavar="N", help="the step to export; default: the newest checkpoint"
    )
    export.add_argument(
        "--dtype",
        choices=("float32", "bfloat16", "float16"),
        help="default: checkpoint.export_dtype if it is set, else the training dtype",
    )
    export.add_argument(
        "--model",
        type=_path,
        metavar="DIR",
        help="the folder of the run's initial model, if it has moved",
    )
    export.add_argument(
        "--adapter",
        action="store_true",
        help="write the LoRA adapter for PEFT, not the merged model",
    )
