"""Prepares the evaluation's run folder, runs its job, and prints the figures."""

from __future__ import annotations

import argparse
import contextlib
import errno
import json
import os
import shutil
import signal
import sys
from collections.abc import Callable, Collection, Generator, Sequence
from pathlib import Path
from typing import TYPE_CHECKING

from torchtitan_rl_ft.base.exit_codes import ExitCode
from torchtitan_rl_ft.base.host import caller, gpus
from torchtitan_rl_ft.base.host.local_folder import private_folder
from torchtitan_rl_ft.base.host.stderr import say
from torchtitan_rl_ft.base.host.unread_output import ignore_broken_pipe
from torchtitan_rl_ft.base.run_folder import RunFolder
from torchtitan_rl_ft.cli.commands.evaluate import leaks, model, text
from torchtitan_rl_ft.cli.commands.evaluate.job import evaluating
from torchtitan_rl_ft.config.derived.evaluation import EvalRequest
from torchtitan_rl_ft.config.derived.lora import PATH_KEY
from torchtitan_rl_ft.config.derived.model_folder import KEY, metadata_folder
from torchtitan_rl_ft.config.errors import ConfigError
from torchtitan_rl_ft.config.loading.command_line import Override
from torchtitan_rl_ft.config.resolve import Resolved
from torchtitan_rl_ft.job import user_code
from torchtitan_rl_ft.models.hf_config import ModelConfigError
from torchtitan_rl_ft.reports.liveness import is_running
from torchtitan_rl_ft.rollout import stages
from torchtitan_rl_ft.rollout.evaluation.series import stored_figures
from torchtitan_rl_ft.task.chat import run_date
from torchtitan_rl_ft.task.plugins import script_mark
from torchtitan_rl_ft.weights.export.writer import ExportError

if TYPE_CHECKING:
    from torchtitan_rl_ft.cli.commands.evaluate.rated_rows import Draft

_FOR_TRAINING = ("rl.loss_function", "rl.advantage_function", "rl.filter")
_HOLD_OUT = {"rl.eval_prompts", "data.eval_fraction", "data.eval_sets"}


def read_run(folder: RunFolder, overrides: Sequence[Override]) -> Resolved:
    """The job of a run folder. This process then reads the run's copies of its code and data.
    Raises ConfigError."""
    if not folder.resolved_config.exists():
        raise ConfigError(
            f"{folder.path} is not a run folder: name a job's TOML file or its job.dump_folder, "
            "and a model with --model"
        )
    if {"job.dump_folder", "job.config_file"} & {o.path for o in overrides}:
        raise ConfigError("a run folder cannot be combined with a file or --job.dump_folder")
    os.environ.update(folder.inputs_env())
    run = Resolved.read(folder.path)
    if run.sections.data.chat_template:
        kept = metadata_folder(run) / "chat_template.jinja"
        run = run.with_choice("data.chat_template", str(kept), "the run's copy")
    run = run.with_overrides(overrides)
    problem = script_mark.problem(folder, user_code.specs(run, without=_FOR_TRAINING))
    if problem:
        raise ConfigError(problem)
    return run


def main(
    run: Resolved,
    args: argparse.Namespace,
    typed: Collection[str],
    start: Callable[[Resolved], int],
) -> int:
    """Evaluate on the task of `run`, and return the exit code. `typed` has the keys on the command
    line, and `start` runs a job. Raises ConfigError."""
    _avoid_busy_gpus(run)
    for signum in (signal.SIGTERM, signal.SIGHUP) if args.own_process else ():
        if signal.getsignal(signum) is signal.SIG_DFL:  # until the supervisor handles them
            signal.signal(signum, signal.default_int_handler)
    try:
        with (
            _draft(run, args, typed) as draft,
            _folder(args.out) as folder,
            contextlib.redirect_stdout(sys.stderr),
        ):
            scored = _prepare(run, args, typed, folder, draft)
            code = start(scored.job)
            figures = stored_figures(scored.job.run_folder.latest_evaluation)
            if draft and code == ExitCode.DONE:
                figures["pass_rates"] = draft.finish(figures, args.pass_reward)
    except (ExportError, ModelConfigError, OSError) as e:
        full = any(os.strerror(number) in str(e) for number in (errno.ENOSPC, errno.EDQUOT))
        remedy = ". The model needs room: name a folder on a larger disk in --out or TMPDIR"
        raise ConfigError(f"{e}{remedy * full}") from None
    if code != ExitCode.DONE:
        if code == ExitCode.FAILED and not args.out:
            say("to keep the logs, add --out DIR")
        return code
    found = {k: v for k, v in figures.items() if k not in ("history", "series", "policy_version")}
    found |= {"model": scored.name, "step": scored.step, "verdict": text.verdict(figures, run)}
    caller.report(found=found)
    with ignore_broken_pipe():
        print(json.dumps(found, indent=1) if args.json else text.render(found, args.out))
    if found["incomplete"]:
        say(f"error: the evaluation is incomplete: {text.missing(found)}")
        return ExitCode.FAILED
    return ExitCode.FAILED if found["failed_samples"] == found["samples"] else ExitCode.DONE


def _draft(
    run: Resolved, args: argparse.Namespace, typed: Collection[str]
) -> contextlib.AbstractContextManager[Draft | None]:
    """The files of --pass-rates, if they are wanted. Raises ConfigError."""
    if not args.pass_rates:
        return contextlib.nullcontext()
    from torchtitan_rl_ft.cli.commands.evaluate import rated_rows  # slow to import

    rated_rows.require_possible(run, args.split, typed if os.path.isdir(args.target or "") else ())
    if args.pass_reward is None:
        rated_rows.require_judge(run)
    return rated_rows.draft_of(args.pass_rates, args.out)


def _prepare(
    run: Resolved,
    args: argparse.Namespace,
    typed: Collection[str],
    folder: Path,
    draft: Draft | None,
) -> model.Scored:
    of_run, is_named = os.path.isdir(args.target or ""), args.model or {KEY, PATH_KEY} & {*typed}
    if args.model and args.step is not None:
        raise ConfigError("--step and --model both select the model: leave one out")
    held_out = args.split == "held-out" if args.split else of_run and not draft
    carved = any(not (each.path or each.split) for each in run.sections.data.evaluation_sets)
    if held_out and of_run and carved and (keys := sorted(_HOLD_OUT.intersection(typed))):
        raise ConfigError(
            f"{run.where(keys[0])} may hold out prompts that the run has trained on: name other "
            "prompts in data.eval_path, or score fewer with --prompts"
        )
    if held_out and of_run:
        leaks.require_unseen(run, typed)
    if (held_out or draft) and (of_run or args.step):
        stages.hand_to_evaluation(run.run_folder, RunFolder(folder))
    job = evaluating(run, folder, typed, held_out=held_out)
    if of_run and not run.sections.environments:  # the run may have unused keys of that section
        job = job.with_overrides([Override("environment.factory", "")])
    if args.step or (of_run and args.step is None and not is_named):
        scored = model.checkpoint(run, job, args.step, moved=KEY in typed)
    else:
        scored = model.named(run, job, args.model)
    if of_run:
        inputs = run.run_folder.latest_inputs()
        if inputs:
            say(f"using the run's code and data in {inputs}; give a TOML file for edited ones")
        with contextlib.suppress(FileNotFoundError):
            shutil.copyfile(run.run_folder.path / run_date.FILE, folder / run_date.FILE)
    split = args.split or ("" if of_run else "train")
    rated = draft.write(scored.job, run if of_run else None, args.prompts) if draft else None
    EvalRequest(split, args.prompts, args.pass_reward, scored.step, rated).write(job.run_folder)
    return scored


def _avoid_busy_gpus(run: Resolved) -> None:
    """Memory that is free beside a running job may be what its next phase needs."""
    busy = [use.gpu for use in gpus.memory_in_use() if use.used_bytes >= gpus.IDLE_BYTES]
    idle = [gpu for gpu in gpus.visible_gpus() if gpu not in busy]
    if busy and idle:
        os.environ.update(gpus.only(idle))
    elif busy and is_running(run.run_folder):
        raise ConfigError(
            f"the job in {run.run_folder.path} is running, and no GPU is idle: evaluate on another "
            "host, or on the CPU with --job.use_gpus false"
        )


@contextlib.contextmanager
def _folder(out: Path | None) -> Generator[Path]:
    """A temporary run folder, or `out`, which loses only its copies of models and images."""
    if out and out.exists() and (not out.is_dir() or os.listdir(out)):
        raise ConfigError(f"--out {out} already exists: remove it, or name a new folder")
    folder = out.resolve() if out else private_folder()
    RunFolder(folder).create()
    try:
        yield folder
    finally:
        copies = (model.FOLDER, "model", "model_converted", "frozen_models", "weights", "images")
        for name in copies if out and (folder / "logs").exists() else ("",):
            shutil.rmtree(folder / name, ignore_errors=True)
