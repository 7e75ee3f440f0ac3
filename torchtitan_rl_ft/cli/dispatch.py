"""The `torchtitan` command. Nothing here imports torch; roles are imported when they run.

Imports take most of a short command's time, so each function imports what it needs.
"""

from __future__ import annotations

import argparse
import atexit
import contextlib
import functools
import gc
import importlib
import io
import itertools
import json
import os
import shlex
import sys
from collections.abc import Callable, Generator, Mapping, Sequence
from typing import TYPE_CHECKING

from torchtitan_rl_ft.base.exit_codes import ExitCode
from torchtitan_rl_ft.base.host import caller, open_files
from torchtitan_rl_ft.base.host.stderr import say
from torchtitan_rl_ft.base.host.unread_output import ignore_broken_pipe
from torchtitan_rl_ft.base.storage.errors import probe, storage_failure
from torchtitan_rl_ft.cli.commands.arguments import ROLES, parse
from torchtitan_rl_ft.config.errors import ConfigError
from torchtitan_rl_ft.config.loading.toml_file import shipped
from torchtitan_rl_ft.config.planning.role_types import ROLE_TYPES
from torchtitan_rl_ft.models.platform.triton_exit import hide_leak_report

if TYPE_CHECKING:
    from torchtitan_rl_ft.base.host.forking.early import EarlyStart
    from torchtitan_rl_ft.base.run_folder import RunFolder
    from torchtitan_rl_ft.cli.commands.target import CommandTarget
    from torchtitan_rl_ft.config.loading.command_line import Override
    from torchtitan_rl_ft.config.resolve import Resolved
    from torchtitan_rl_ft.job.preflight.start import Start
    from torchtitan_rl_ft.job.start_warnings import StartWarnings

__all__ = ["ROLES", "main", "role_module", "run_job"]


def main(argv: Sequence[str] | None = None) -> int:
    """Run the `torchtitan` command in this process, and return its exit code."""
    arguments = list(sys.argv[1:] if argv is None else argv)
    if isinstance(sys.stdout, io.TextIOWrapper):  # an ASCII locale must not end a command
        sys.stdout.reconfigure(errors="backslashreplace")
    try:
        args, overrides = parse(arguments)
        args.own_process, args.from_script = argv is None, False
        if args.own_process and args.command != "run":
            atexit.register(gc.freeze)  # or the exit would collect every imported module
            hide_leak_report()
        if overrides and (hint := _WITHOUT_KEYS.get(args.command)):
            raise ConfigError(f"`{args.command}` takes no --section.key arguments: {hint}")
        return _command(args, overrides)
    except ConfigError as e:
        for problem in e.problems:
            say(f"error: {problem}")
        return e.exit_code
    except KeyboardInterrupt:
        return ExitCode.INTERRUPTED


def run_job(
    file: str | None, values: Mapping[str, object], command: Sequence[str] = ("run",)
) -> int:
    """`run`, `preview` or `eval` with its options, and with checked values by "section.key", in a
    process that does nothing else. Raises ConfigError."""
    args, _ = parse(list(command))
    args.file = args.target = file
    args.own_process = args.from_script = True
    return _command(args, _script_overrides(file, values))


def job_of(file: str | None, values: Mapping[str, object]) -> Resolved:
    """The job that `run_job` would use. Raises ConfigError."""
    _require_torchtitan()
    return _resolve(file, None, _script_overrides(file, values), command="run")


def _require_torchtitan() -> None:
    """Refuse another release of TorchTitan before anything imports it. Raises ConfigError."""
    from torchtitan_rl_ft.models.platform.versions import torchtitan_problem

    problem = torchtitan_problem()
    if problem:
        raise ConfigError(problem)


def _command(args: argparse.Namespace, overrides: list[Override]) -> int:
    if args.command in _NEED_TORCHTITAN:
        _require_torchtitan()
    return _COMMANDS[args.command](args, overrides)


def _script_overrides(file: str | None, values: Mapping[str, object]) -> list[Override]:
    from torchtitan_rl_ft.cli.commands.init import in_place_of_a_file, lacks_a_file
    from torchtitan_rl_ft.config.loading.command_line import Override

    overrides = [Override(path, value) for path, value in values.items()]
    return [*in_place_of_a_file(), *overrides] if lacks_a_file(file, values) else overrides


# Commands -----------------------------------------------------------------------------------


def _run(args: argparse.Namespace, overrides: list[Override]) -> int:
    from torchtitan_rl_ft.base.run_folder import is_supervised
    from torchtitan_rl_ft.config.loading.command_line import Override
    from torchtitan_rl_ft.job.preflight.devices import hide_unused_gpus
    from torchtitan_rl_ft.supervisor import library_env

    if args.role is None:
        library_env.leave_launcher()
    open_files.raise_limit()
    if args.keep_serving:
        overrides = [*overrides, Override("rollout.keep_serving", True)]
    resolve = functools.partial(_resolve, args.file, args.run_folder, overrides, "run", args.role)
    try:
        resolved = resolve()
    except (OSError, ConfigError) as e:  # some values come from the run, so no limit is known yet
        if args.role is not None or not storage_failure(e):
            raise
        cause = f"the storage fails ({e}). Repair it, then start the job again"
        say(f"error: {cause}")
        caller.report(cause=cause)
        return ExitCode.REQUEUE
    caller.report(run_folder=str(resolved.run_folder.path))
    _open_run(resolved.run_folder)
    on_ray = resolved.sections.cluster.on_ray
    if on_ray and args.role is not None and not is_supervised():
        raise ConfigError(
            "on Ray the supervisor starts every role; leave out --role, or use the local launcher: "
            + resolved.where("cluster.launcher")
        )
    if resolved.sections.chaos.enable and args.role is None and args.own_process:
        from torchtitan_rl_ft.job.chaos.job_faults import preload_broken_disk

        preload_broken_disk(resolved)
    note = hide_unused_gpus(resolved.sections)
    if note:
        say(note)
    if args.role is not None and is_supervised():  # the supervisor has checked the job
        return _role_main(args.role, resolved)
    if args.role is not None or not args.own_process:
        return _check_and_run(resolved, args.role, resolve)
    from torchtitan_rl_ft.job.early_imports import early_serving

    with early_serving(resolved) as early:
        return _check_and_run(resolved, None, resolve, early)


def _check_and_run(
    resolved: Resolved,
    role: str | None,
    resolve: Callable[[], Resolved],
    early: EarlyStart | None = None,
) -> int:
    from torchtitan_rl_ft.base.run_folder import INPUTS_ENV
    from torchtitan_rl_ft.job.preflight.folder_errors import describe_error
    from torchtitan_rl_ft.job.start_warnings import StartWarnings

    said = StartWarnings()
    try:
        with _reporting_refusal(resolved) if role is None else contextlib.nullcontext():
            start = _checked(resolved, role, said) if role else _checked_or_none(resolved, said)
    except OSError as e:
        say(f"error: {describe_error(resolved, e)}")
        return ExitCode.FAILED
    job = resolved if start is None else start.job
    if role is None:
        return _role_main("supervisor", job, start, lambda: _checked(resolve(), None, said), early)
    os.environ.update(job.run_folder.inputs_env())
    try:
        return _role_main(role, job)
    finally:
        os.environ.pop(INPUTS_ENV, None)


def _checked(resolved: Resolved, role: str | None, said: StartWarnings) -> Start:
    """Run the first checks of a job, or of a role that is started by hand. Raises ConfigError,
    OSError."""
    from torchtitan_rl_ft.job import setup, user_code
    from torchtitan_rl_ft.job.preflight import runner
    from torchtitan_rl_ft.job.preflight.devices import settle_device
    from torchtitan_rl_ft.job.preflight.start import Start
    from torchtitan_rl_ft.job.preflight.table import Command

    command = Command.RUN if role is None else Command.ROLE
    start = Start(resolved, command, role, extra_rules=[_chaos_problems], warnings=said)
    start.code = None if role else user_code.read(resolved)
    runner.require(start)
    if role is not None:
        start.job = setup.join(start.job)
        settle_device(start.job)
    elif resolved.sections.chaos.enable:
        from torchtitan_rl_ft.job.chaos import role as chaos

        start.job = chaos.made_ready(start.job)
    return start


def _checked_or_none(resolved: Resolved, said: StartWarnings) -> Start | None:
    """None if the storage fails. The supervisor then waits for it, and runs the checks."""
    try:
        probe(resolved.run_folder.path)
        return _checked(resolved, None, said)
    except (OSError, ConfigError) as e:
        if not storage_failure(e):
            raise
        return None


@contextlib.contextmanager
def _reporting_refusal(resolved: Resolved) -> Generator[None]:
    """A scheduler may start the job while nobody watches, so a refusal is an end for `on_event`."""
    try:
        yield
    except (Exception, KeyboardInterrupt):
        from torchtitan_rl_ft.reports.alerts.notifier import Notifier

        with Notifier(resolved):
            raise


def role_module(role: str) -> str:
    """The module with a role's `main`."""
    module = "job.roles.supervisor" if role == "supervisor" else ROLE_TYPES[role].module
    return f"torchtitan_rl_ft.{module}"


def _role_main(role: str, resolved: Resolved, *arguments: object) -> int:
    return importlib.import_module(role_module(role)).main(resolved, *arguments)


def _check(args: argparse.Namespace, overrides: list[Override]) -> int:
    from torchtitan_rl_ft.cli.commands import check
    from torchtitan_rl_ft.config.loading.command_line import Override
    from torchtitan_rl_ft.job.preflight.start import Start
    from torchtitan_rl_ft.job.preflight.table import Command

    if args.nodes is not None:
        overrides = [*overrides, Override("cluster.launcher", "ray")]
    with check.machine(args.gpus, args.gpu_memory_gb):
        start = Start(
            _resolve(args.file, None, overrides, command="check"),
            Command.CHECK,
            quick=args.quick,
            this_host=args.gpus is None and args.nodes is None,
            nodes=args.nodes,
            extra_rules=[_chaos_problems],
        )
        _open_run(start.job.run_folder)
        check.main(start, say, all_keys=args.all_keys)
    return ExitCode.DONE


def _init(args: argparse.Namespace, overrides: list[Override]) -> int:
    from torchtitan_rl_ft.cli.commands.init import JOB_FILE, write_job

    written = write_job(args.folder)
    job = shlex.quote(str(args.folder / JOB_FILE))
    with ignore_broken_pipe():
        print(f"wrote {', '.join(map(str, written))}. Edit them, then:\n")
        print(f"    torchtitan preview {job} --response TEXT\n    torchtitan run {job}")
    return ExitCode.DONE


def _preview(args: argparse.Namespace, overrides: list[Override]) -> int:
    resolved = _resolve(args.file, None, overrides, command="preview")
    from torchtitan_rl_ft.cli.commands.preview import render
    from torchtitan_rl_ft.job.preflight import runner
    from torchtitan_rl_ft.job.preflight.inputs import preview
    from torchtitan_rl_ft.job.preflight.start import Start
    from torchtitan_rl_ft.job.preflight.table import Command

    runner.require(start := Start(resolved, Command.PREVIEW))
    if args.good_rows is not None:
        from torchtitan_rl_ft.cli.commands import good_rows

        return good_rows.main(start.job, args)
    found = preview(start.job, args.response, start.warnings.add)
    caller.report(found=found)
    with ignore_broken_pipe():
        print(json.dumps(found, indent=1) if args.json else render(found))
    return ExitCode.DONE


def _status(args: argparse.Namespace, overrides: list[Override]) -> int:
    from torchtitan_rl_ft.base.run_folder import RunFolder
    from torchtitan_rl_ft.cli.commands import status

    with _session_errors(), ignore_broken_pipe():
        try:
            target = _target(args.target, overrides)
            _open_run(target.run_folder if target else None)
            status.main_status(target, args.json)
        except (OSError, ConfigError) as e:
            why = storage_failure(e)
            if not why:
                raise
            folder = RunFolder(args.target) if args.target else _default_run_folder()
            say(f"error: {status.paused(folder) or f'cannot read the run: {why}'}")
            return ExitCode.FAILED
    return ExitCode.DONE


def _nodes(args: argparse.Namespace, overrides: list[Override]) -> int:
    from torchtitan_rl_ft.cli.commands.nodes import nodes
    from torchtitan_rl_ft.config.resolve import Resolved

    lines = nodes(Resolved.read(args.run, only_to_look=True), args.clear)
    with ignore_broken_pipe():
        print("\n".join(lines))
    return ExitCode.DONE


def _scale(args: argparse.Namespace, overrides: list[Override]) -> int:
    from torchtitan_rl_ft.base.rpc.client import RoleUnreachable
    from torchtitan_rl_ft.base.run_folder import RunFolder
    from torchtitan_rl_ft.cli.commands.scale import scale

    try:
        lines = scale(RunFolder(args.run), args.replica_groups, args.engines)
    except RoleUnreachable as e:
        say(f"error: {e}")
        return ExitCode.FAILED
    with ignore_broken_pipe():
        print("\n".join(lines))
    return ExitCode.DONE


def _ticket(args: argparse.Namespace, overrides: list[Override]) -> int:
    from torchtitan_rl_ft.base.run_folder import RunFolder
    from torchtitan_rl_ft.cli.commands.ticket import ticket
    from torchtitan_rl_ft.config.resolve import Resolved

    _open_run(RunFolder(args.run))
    text = ticket(Resolved.read(args.run, only_to_look=True), args.address, revoke=args.revoke)
    with ignore_broken_pipe():
        print(text)
    return ExitCode.DONE


def _join(args: argparse.Namespace, overrides: list[Override]) -> int:
    from torchtitan_rl_ft.cli.commands.joining import join

    return join(args)


def _stop(args: argparse.Namespace, overrides: list[Override]) -> int:
    from torchtitan_rl_ft.cli.commands import stop

    with _session_errors():
        target = _target(args.target, overrides)
        if target is None:
            raise ConfigError("name a run folder or a session id; `torchtitan status` lists them")
        return stop.main_stop(target)


def _report(args: argparse.Namespace, overrides: list[Override]) -> int:
    from torchtitan_rl_ft.base.run_folder import RunFolder
    from torchtitan_rl_ft.config.resolve import resolve_overrides
    from torchtitan_rl_ft.config.urls import refuse_urls
    from torchtitan_rl_ft.journal.errors import JournalError
    from torchtitan_rl_ft.reports import report

    if args.runs:
        folders = list(map(RunFolder, args.runs))
    elif overrides:
        folders = [refuse_urls(resolve_overrides(overrides)).run_folder]
    else:
        folders = [_default_run_folder()]
    if len(folders) > 1 and (args.ledger or args.trace is not None):
        raise ConfigError("--ledger and --trace take one run: give the command for each")
    for folder in folders:
        if not folder.path.is_dir():
            raise ConfigError(f"{folder.path} is not a run folder: there is no such directory")
        _open_run(folder)
    if len(folders) > 1:
        from torchtitan_rl_ft.reports.comparison import command

        return command.main(folders, args.html, args.json)
    (folder,) = folders
    if args.html is not None:
        return report.main_html(folder, args.html, args.json)
    if args.trace is not None:
        return report.main_trace(folder, args.trace, args.json)
    try:
        show = report.main_ledger if args.ledger else report.main_summary
        return show(folder, args.json)
    except JournalError as e:
        say(f"error: {e}")
        return ExitCode.FAILED


def _eval(args: argparse.Namespace, overrides: list[Override]) -> int:
    from torchtitan_rl_ft.base.run_folder import RunFolder
    from torchtitan_rl_ft.cli.commands.evaluate import command
    from torchtitan_rl_ft.config.loading.command_line import Override
    from torchtitan_rl_ft.job.preflight.devices import hide_unused_gpus
    from torchtitan_rl_ft.supervisor import library_env

    library_env.leave_launcher()
    open_files.raise_limit()
    typed = {o.path for o in overrides}
    of_run = os.path.isdir(args.target or "")
    if args.from_script and not of_run:  # its values describe the training job, as a file does
        typed = set()
    if args.samples:
        overrides = [*overrides, Override("rl.eval_samples_per_prompt", args.samples)]
        typed.add(overrides[-1].path)
    if of_run:
        job = command.read_run(RunFolder(args.target), overrides)
    else:
        job = _resolve(args.target, None, overrides, command="eval")
    hide_unused_gpus(job.sections)
    return command.main(job, args, typed, lambda own: _check_and_run(own, None, lambda: own))


def _samples(args: argparse.Namespace, overrides: list[Override]) -> int:
    from torchtitan_rl_ft.base.run_folder import RunFolder
    from torchtitan_rl_ft.cli.commands import samples

    folder = _default_run_folder() if args.run is None else RunFolder(args.run)
    _open_run(folder)
    try:
        with ignore_broken_pipe():
            samples.main(folder, args)
    except OSError as e:
        say(f"error: cannot show the responses: {e}")
        return ExitCode.FAILED
    return ExitCode.DONE


def _export(args: argparse.Namespace, overrides: list[Override]) -> int:
    from torchtitan_rl_ft.base.run_folder import RunFolder
    from torchtitan_rl_ft.weights.export.checkpoint import export_checkpoint
    from torchtitan_rl_ft.weights.export.writer import ExportError

    _open_run(RunFolder(args.run))
    try:
        step = export_checkpoint(
            args.run,
            args.out,
            step=args.step,
            dtype=args.dtype,
            model=args.model,
            adapter=args.adapter,
        )
    except ExportError as e:
        raise ConfigError(str(e)) from None
    say(f"exported step {step} to {args.out}")
    return ExitCode.DONE


def _rollback(args: argparse.Namespace, overrides: list[Override]) -> int:
    from torchtitan_rl_ft.base.run_folder import RunFolder
    from torchtitan_rl_ft.cli.commands import rollback

    into = None if args.into is None else RunFolder(args.into)
    _open_run(folder := RunFolder(args.run))
    return rollback.main(folder, args.to_step, into, dry_run=args.dry_run, yes=args.yes)


def _download(args: argparse.Namespace, overrides: list[Override]) -> int:
    from torchtitan_rl_ft.base.run_folder import RunFolder
    from torchtitan_rl_ft.cli.commands import download

    return download.main(args.mirror, RunFolder(args.run), args.step)


def _open_run(folder: RunFolder | None) -> None:
    """No command may see a run of a newer format, or one that is rolled back in part."""
    from torchtitan_rl_ft.config.stored import as_stored

    if folder is None:
        return
    with contextlib.suppress(OSError, ValueError):  # a command that needs the file reports it
        as_stored(folder.resolved_config)
    if os.path.exists(folder.rollback):
        from torchtitan_rl_ft.cli.commands import rollback

        rollback.finish_interrupted(folder)


def _chaos(args: argparse.Namespace, overrides: list[Override]) -> int:
    from torchtitan_rl_ft.base.run_folder import RunFolder
    from torchtitan_rl_ft.config.derived.homes import is_new_copy
    from torchtitan_rl_ft.config.urls import local_path
    from torchtitan_rl_ft.job.chaos import command

    if args.record and len(args.lines) != 1:
        raise ConfigError("--record takes one file: torchtitan chaos --record RUN FILE")
    try:
        if args.record:
            return command.main_record(args.run, local_path(args.lines[0]))
        if is_new_copy(RunFolder(args.run)):
            raise ConfigError(f"no job is running in {args.run}, which is a copy of another run")
        return command.main_inject(args.run, args.lines)
    except (OSError, ValueError) as e:
        say(f"error: {args.run}: {e}")
        return ExitCode.FAILED


def _doctor(args: argparse.Namespace, overrides: list[Override]) -> int:
    from torchtitan_rl_ft.cli.commands import doctor
    from torchtitan_rl_ft.config.loading.command_line import Override
    from torchtitan_rl_ft.config.resolve import resolve_overrides
    from torchtitan_rl_ft.models.platform.versions import torchtitan_problem

    if args.file is not None:
        overrides = [Override("job.config_file", args.file), *overrides]
    args.smoke |= bool(args.smoke_model)
    if args.smoke and any(o.path == "job.config_file" for o in overrides):
        raise ConfigError("--smoke runs its own job: leave out the file, or pass --section.key")
    if torchtitan_problem():  # reading or examining the job could import it
        with ignore_broken_pipe():
            return doctor.main([doctor.system(), *doctor.libraries()], args.json)
    resolved = resolve_overrides(overrides)
    on_ray = resolved.sections.cluster.on_ray
    if args.smoke and on_ray:
        raise ConfigError("--smoke tests one host: run it on a node, without cluster.launcher")
    findings = doctor.examine(resolved)
    if args.smoke:
        from torchtitan_rl_ft.cli.commands.smoke.checks import run_smoke_tests

        findings = itertools.chain(
            findings, run_smoke_tests(overrides, args.smoke_model or ["dense"])
        )
    with ignore_broken_pipe():
        return doctor.main(findings, args.json)


@contextlib.contextmanager
def _session_errors() -> Generator[None]:
    """Report an unreadable session as invalid input."""
    from torchtitan_rl_ft.base.session_folder import SessionUnreadable

    try:
        yield
    except SessionUnreadable as e:
        raise ConfigError(str(e)) from None


def _default_run_folder() -> RunFolder:
    from torchtitan_rl_ft.base.run_folder import RUN_ENV, RunFolder
    from torchtitan_rl_ft.config.sections import JobSection
    from torchtitan_rl_ft.config.urls import local_path

    return RunFolder(local_path(os.environ.get(RUN_ENV) or JobSection().dump_folder))


def _target(name: str | None, overrides: list[Override]) -> CommandTarget | None:
    """The target of `status` or `stop`. None if none is named and the default folder has no job."""
    from torchtitan_rl_ft.cli.commands.target import CommandTarget
    from torchtitan_rl_ft.config.resolve import resolve_overrides
    from torchtitan_rl_ft.config.urls import refuse_urls

    if name is not None:
        return CommandTarget.of(name)
    if overrides:
        return CommandTarget.of_job(refuse_urls(resolve_overrides(overrides)))
    default = _default_run_folder()
    return CommandTarget.of(str(default.path)) if default.resolved_config.exists() else None


def _help(args: argparse.Namespace, overrides: list[Override]) -> int:
    from torchtitan_rl_ft.cli.commands import key_help

    with ignore_broken_pipe():
        if args.section is None:
            key_help.list_keys()
        else:
            key_help.explain_section(args.section)
    return ExitCode.DONE


_COMMANDS = {
    "run": _run,
    "check": _check,
    "report": _report,
    "samples": _samples,
    "doctor": _doctor,
    "help": _help,
    "init": _init,
    "preview": _preview,
    "status": _status,
    "scale": _scale,
    "nodes": _nodes,
    "ticket": _ticket,
    "join": _join,
    "stop": _stop,
    "eval": _eval,
    "export": _export,
    "rollback": _rollback,
    "download": _download,
    "chaos": _chaos,
}
_NEED_TORCHTITAN = ("run", "check", "preview", "eval", "export")
"""These commands may import it. The others work with any release, so a job can still be stopped."""

_WITHOUT_KEYS = {
    "init": "edit the job file afterwards",
    "scale": "use --replica-groups and --engines",
    "nodes": "it uses the configuration of RUN",
    "ticket": "it uses the configuration of RUN",
    "join": "it gets the configuration from the job",
    "samples": "name the run folder",
    "export": "it uses the configuration of RUN",
    "rollback": "give them to the `torchtitan run` that continues",
    "download": "give them to the `torchtitan run` that continues",
    "chaos": "it uses the configuration of RUN",
}


# Parts --------------------------------------------------------------------------------------


def _resolve(
    file: str | None,
    run_folder: str | None,
    overrides: list[Override],
    command: str,
    role: str | None = None,
) -> Resolved:
    """Read the configuration of the run folder if one is named, else resolve the file."""
    from torchtitan_rl_ft.base.run_folder import RUN_ENV, RunFolder, is_supervised
    from torchtitan_rl_ft.config.loading.command_line import Override
    from torchtitan_rl_ft.config.resolve import Resolved, resolve_overrides
    from torchtitan_rl_ft.config.urls import local_path

    given = {o.path: o.value for o in overrides}
    named = given.get("job.config_file")
    if file is not None:
        if named not in (None, file):
            raise ConfigError(f"two config files: {file} and --job.config_file {named}")
        overrides = [Override("job.config_file", file), *overrides]
        named = file
    if run_folder is None and named is None:
        run_folder = os.environ.get(RUN_ENV)
    if run_folder is not None:
        if named is not None or "job.dump_folder" in given:
            raise ConfigError("--run-folder cannot be combined with a file or --job.dump_folder")
        run = RunFolder(local_path(run_folder))
        joins = role is not None and (is_supervised() or any(r.alive() for r in run.roles()))
        return Resolved.read(local_path(run_folder), same_start=joins).with_overrides(overrides)
    if named is None and "job.module" not in given:
        raise ConfigError(
            f"no job was given: torchtitan {command} FILE "
            f"(shipped with the package: {', '.join(shipped())})"
        )
    return resolve_overrides(overrides)


def _chaos_problems(resolved: Resolved) -> list[str]:
    chaos = resolved.sections.chaos
    if not (chaos.faults or chaos.mtbf_faults or chaos.replay):
        return []
    from torchtitan_rl_ft.job.chaos import job_faults

    return job_faults.problems(resolved)
