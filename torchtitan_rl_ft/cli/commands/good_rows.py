"""`torchtitan preview --good-rows`: writes the rows from which the reward `code` can teach."""

from __future__ import annotations

import argparse
import json
import tempfile
from pathlib import Path
from typing import Any

from torchtitan_rl_ft.base.exit_codes import ExitCode
from torchtitan_rl_ft.base.host.stderr import say
from torchtitan_rl_ft.base.host.unread_output import ignore_broken_pipe
from torchtitan_rl_ft.config.derived.plugin_spec import CODE
from torchtitan_rl_ft.config.derived.set_rewards import set_rewards
from torchtitan_rl_ft.config.errors import ConfigError
from torchtitan_rl_ft.config.loading.command_line import Override
from torchtitan_rl_ft.config.resolve import Resolved
from torchtitan_rl_ft.config.urls import local_path
from torchtitan_rl_ft.job.preflight.inputs import opened
from torchtitan_rl_ft.task.data.dataset import Dataset
from torchtitan_rl_ft.task.data.records import DataError
from torchtitan_rl_ft.task.data.row_files import write_rows
from torchtitan_rl_ft.task.rewards.programs.rows import row_problems
from torchtitan_rl_ft.task.rewards.programs.sandbox import Limits
from torchtitan_rl_ft.task.rewards.programs.trial import limits_of, require_sandbox

PROGRESS_ROWS = 1000


def main(job: Resolved, args: argparse.Namespace) -> int:
    """The folder appears only once it is complete. Raises ConfigError."""
    target, limits = Path(local_path(args.good_rows)), limits_of(job.sections.rl)
    names = [name for name, own in set_rewards(job.sections).items() if CODE in own.specs]
    if not (names and job.sections.data.has_rows):
        raise ConfigError('--good-rows needs data.path or data.sets, with the reward "code"')
    if args.response:
        raise ConfigError("--good-rows scores no --response; leave one of them out")
    require_sandbox(limits)
    try:
        if target.exists() and not (target.is_dir() and not any(target.iterdir())):
            raise ConfigError(f"--good-rows: {target} exists; name a new or empty folder")
        target.parent.mkdir(parents=True, exist_ok=True)
        with (
            opened(job.with_overrides([Override("data.skip_bad_rows", True)])) as inputs,
            tempfile.TemporaryDirectory(prefix=".good-rows-", dir=target.parent) as scratch,
        ):
            assert inputs.dataset is not None
            for warning in inputs.dataset.warnings:
                say(f"warning: {warning}")
            folder, sets = Path(scratch, "rows"), inputs.dataset.sets
            found = [
                {"path": str(target / name)} | _write(sets[name].data, folder / name, limits)
                for name in names
            ]
            folder.replace(target)
    except (DataError, OSError) as e:
        raise ConfigError(f"--good-rows: {e}") from e
    lines = ("{good:,} of {tried:,} rows can teach: use the path {path}".format(**f) for f in found)
    with ignore_broken_pipe():
        print(json.dumps({"sets": found}, indent=1) if args.json else "\n".join(lines))
    return ExitCode.DONE


def _write(data: Dataset, folder: Path, limits: Limits) -> dict[str, Any]:
    good = []
    rows = (data.typed(data[index])[1] for index in range(len(data)))
    for index, problem in enumerate(row_problems(rows, limits)):
        if problem:
            say(f"{data[index].origin}: {problem}")
        else:
            good.append(index)
        if (index + 1) % PROGRESS_ROWS == 0:
            say(f"tried {index + 1:,} of {len(data):,} rows")
    if not good:
        raise DataError(f"no row of {data.name} can teach; correct the tests or the solutions")
    folder.mkdir(parents=True)
    write_rows(data, good, folder, "train", {})
    return {"tried": len(data), "good": len(good)}
