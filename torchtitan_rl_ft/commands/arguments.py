"""The commands and options of `torchtitan`, with their help texts."""

from __future__ import annotations

import argparse
import textwrap
from pathlib import Path
from typing import Any

from torchtitan_rl_ft.config.command_line import Override, split_overrides
from torchtitan_rl_ft.config.loading.toml_file import shipped
from torchtitan_rl_ft.config.schema.keys import load_schema

ROLES = ("lighthouse", "serving", "rollout", "trainer", "inspector", "chaos")

DESCRIPTION = "RL post-training on TorchTitan that does not stop when machines do."

EPILOG = """\
exit codes: 0 done; 1 failed, a restart may help; 2 wrong configuration; 3 stopped on numeric
grounds; 4 wrong results; 75 saved, start again to go on; 130 interrupted. 2, 3 and 4 are not worth
a restart here.
"""

RUN_DESCRIPTION = """\
Run a job: lighthouse, serving with its engines, rollout and trainers, until it is done.
With --role, run one role of a job in this process.

Every key is set by --section.key VALUE (or =VALUE; a flag by --section.key or --section.no-key),
which goes over FILE, which goes over the registry function job.module:job.config, which goes over
the defaults. `torchtitan help SECTION` explains the keys of a section.
"""


def parse(arguments: list[str]) -> tuple[argparse.Namespace, list[Override]]:
    """The command with its options, and the `--section.key` values. Raises ConfigError."""
    overrides, rest = split_overrides(load_schema(), _with_response_attached(arguments))
    return _parser().parse_args(rest), overrides


def _with_response_attached(arguments: list[str]) -> list[str]:
    """`--response TEXT` as one argument, so that TEXT may start with a dash."""
    if "--response" not in arguments[:-1]:
        return arguments
    at = arguments.index("--response")
    return [*arguments[:at], f"--response={arguments[at + 1]}", *arguments[at + 2 :]]


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        prog="torchtitan",
        description=DESCRIPTION,
        epilog=EPILOG,
        formatter_class=argparse.RawDescriptionHelpFormatter,
        allow_abbrev=False,
    )
    commands = parser.add_subparsers(
        title="commands", dest="command", required=True, metavar="COMMAND"
    )
    sections = textwrap.fill("sections: " + ", ".join(load_schema().sections), 96)
    files = "configs shipped with the package: " + ", ".join(shipped())
    common = {
        "epilog": f"{sections}\n{files}",
        "formatter_class": argparse.RawDescriptionHelpFormatter,
        "allow_abbrev": False,
    }
    file_help = "TOML file: a path, or the name of a shipped one (same as --job.config_file)"

    run = commands.add_parser("run", help="run a job", description=RUN_DESCRIPTION, **common)
    run.add_argument("file", nargs="?", metavar="FILE", help=file_help)
    run.add_argument("--role", choices=ROLES, help="run only this role, in this process")
    run.add_argument(
        "--run-folder",
        metavar="DIR",
        help="take the configuration of the job that runs in DIR (its config.resolved.json)",
    )
    run.add_argument(
        "--keep-serving",
        action="store_true",
        help="keep serving and its engines after Ctrl-C too (rollout.keep_serving)",
    )

    check = commands.add_parser(
        "check",
        help="check a configuration without starting anything",
        description="Print every value with its origin, then check them: rules between keys, "
        "TorchTitan's config, the model on the meta device, the data, and one call of the reward.",
        **common,
    )
    check.add_argument("file", nargs="?", metavar="FILE", help=file_help)
    check.add_argument("--quick", action="store_true", help="only the rules between keys")

    _add_setup_commands(commands, common, file_help)
    _add_session_commands(commands, common)

    report = commands.add_parser(
        "report",
        help="tell what a run came to, prove its accounts, make a trace of it",
        description="Tell what the run in RUN came to so far: running, ended or crashed. With "
        "--ledger, prove from its journal that each sample was trained exactly once in the history "
        "that leads to the current parameters; the exit code is 1 when it was not.",
        **common,
    )
    report.add_argument(
        "run", nargs="?", metavar="RUN", help="a run folder; without it as for `status`"
    )
    what = report.add_mutually_exclusive_group()
    what.add_argument("--ledger", action="store_true", help="the accounts of the journal")
    report.add_argument("--json", action="store_true", help="everything, as JSON")
    what.add_argument(
        "--trace",
        nargs="?",
        const="",
        metavar="FILE",
        help="write a trace for ui.perfetto.dev (compressed when FILE ends in .gz); without FILE "
        "RUN/trace.json.gz",
    )

    _add_export_command(commands)
    _add_chaos_command(commands, common)

    doctor = commands.add_parser(
        "doctor",
        help="tell what works on this machine, and how to mend what does not",
        description="Tell what works on this machine: libraries, transports of weights, networks, "
        "ports, memory, permissions. The exit code is 1 when something has to be mended.",
        **common,
    )
    doctor.add_argument("file", nargs="?", metavar="FILE", help=file_help)
    doctor.add_argument("--json", action="store_true", help="everything, as JSON")

    helping = commands.add_parser("help", help="explain the keys of a section")
    helping.add_argument("section", nargs="?", metavar="SECTION")
    return parser


def _add_setup_commands(commands: Any, common: dict[str, Any], file_help: str) -> None:
    init = commands.add_parser("init", help="write a job, a data file and a reward to edit")
    init.add_argument("folder", metavar="DIR", type=Path)

    preview = commands.add_parser(
        "preview",
        help="show a job's data as the model sees it, and try its reward",
        description="Show the number of rows, the first prompt after the chat template, and token "
        "lengths against the limits. Starts no engine.",
        **common,
    )
    preview.add_argument("file", nargs="?", metavar="FILE", help=file_help)
    preview.add_argument("--response", metavar="TEXT", help="score TEXT against the first row")
    preview.add_argument("--json", action="store_true", help="print one JSON object")


def _add_session_commands(commands: Any, common: dict[str, Any]) -> None:
    target_help = (
        "a run folder, or the id of a session; without it the run folder of --job.config_file, "
        "else the default one"
    )
    status = commands.add_parser(
        "status",
        help="tell how a job and its serving session are",
        description="Tell how a job and its serving session are. Without TARGET and without a run "
        "folder at the default place: all sessions of this user on this machine.",
        **common,
    )
    status.add_argument("target", nargs="?", metavar="TARGET", help=target_help)
    status.add_argument("--json", action="store_true", help="everything, as JSON")

    scale = commands.add_parser(
        "scale",
        help="grow or shrink a running job, and retry what is parked",
        description="Change the size of the job that runs in RUN, and retry its parked roles and "
        "engines now. Groups leave at a step boundary; the batch size stays the same.",
        allow_abbrev=False,
    )
    scale.add_argument("run", metavar="RUN", help="a run folder")
    scale.add_argument("--replica-groups", type=int, metavar="N", help="trainer groups to run")
    scale.add_argument("--engines", type=int, metavar="N", help="engines to run")

    stop = commands.add_parser(
        "stop",
        help="end a job and its serving session",
        description="End a running job as Ctrl-C does, then what is left of its serving session.",
        **common,
    )
    stop.add_argument("target", nargs="?", metavar="TARGET", help=target_help)


def _add_export_command(commands: Any) -> None:
    export = commands.add_parser(
        "export",
        help="write a checkpoint of a run as a Hugging Face model",
        description="Write a kept checkpoint of a running, finished or crashed run to OUT.",
    )
    export.add_argument("run", metavar="RUN", type=Path, help="a run folder")
    export.add_argument("out", metavar="OUT", type=Path, help="the model folder to write")
    export.add_argument("--step", type=int, metavar="N", help="default: the newest checkpoint")
    export.add_argument("--dtype", choices=("float32", "bfloat16", "float16"))
    export.add_argument("--model", type=Path, metavar="DIR", help="the initial model, if it moved")


def _add_chaos_command(commands: Any, common: dict[str, Any]) -> None:
    chaos = commands.add_parser(
        "chaos",
        help="inject faults into a running job, or record those of a run",
        description="Inject each LINE into the job that runs in RUN, now or at the moment that it "
        "names (docs/faults.md), tell whom it hit, and wait until the last one is over. Ctrl-C "
        'lifts what is held. Like: torchtitan chaos RUN "kill trainer-1" "stop rollout for 3 s"',
        **common,
    )
    chaos.add_argument("run", metavar="RUN", help="a run folder; with --record also events.jsonl")
    chaos.add_argument("lines", nargs="+", metavar="LINE", help="a fault; with --record: FILE")
    chaos.add_argument(
        "--record",
        action="store_true",
        help="write the faults that RUN has had to FILE, for chaos.replay",
    )
