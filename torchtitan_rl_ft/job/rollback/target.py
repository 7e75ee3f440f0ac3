"""Finds and verifies what a run needs to continue after a step. Nothing is written.

A step can be reached if it has a checkpoint, or if an earlier checkpoint and all batches from
there to the step are intact. The next job then trains those batches again. The initial model
counts as the checkpoint of step 0.
"""

from __future__ import annotations

import itertools
from collections.abc import Collection, Iterable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path

from torchtitan_rl_ft.config.derived import homes
from torchtitan_rl_ft.config.errors import ConfigError
from torchtitan_rl_ft.config.resolve import Resolved
from torchtitan_rl_ft.journal.checkpoints import (
    CheckpointUnusable,
    damage,
    finder,
    flaw,
    read_marker,
)
from torchtitan_rl_ft.journal.protocol import CheckpointRef
from torchtitan_rl_ft.journal.reach import Reach
from torchtitan_rl_ft.journal.read_only import read_journal
from torchtitan_rl_ft.journal.records import GENESIS

_INITIAL = CheckpointRef(0, GENESIS, "")


@dataclass(frozen=True)
class Target:
    """What a run needs to continue after `step`: a checkpoint, and the batches from there on."""

    step: int
    base: CheckpointRef
    """The next job loads it, and trains the batches up to `step`. Step 0 is the initial model."""

    batch_files: list[Path]
    skipped: list[str]
    """Why each newer checkpoint up to `step` is not the base."""

    # Where the run is now:
    tip: int
    sealed: int
    unsealed_groups: int

    record_files: Sequence[Path] = ()
    """Those of the batches in `batch_files`."""


def find_target(job: Resolved, step: int, mirrored: Collection[CheckpointRef] = ()) -> Target:
    """Find the newest checkpoint from which the run can reach `step`, and verify it and the batches
    between.

    The caller can fetch the `mirrored` checkpoints. Raises ConfigError, which names the steps that
    are possible, JournalError and OSError.
    """

    def why_not(base: CheckpointRef, thorough: bool = False) -> str | None:
        return None if base in mirrored else _why_not_loadable(base, thorough)

    with read_journal(job.run_folder.journal, stopped=True) as rows:
        reach = Reach(rows)
        tip, freed = reach.tip, reach.freed_through

        def steps_from(base: CheckpointRef) -> range:
            """Return the steps that can be reached from a checkpoint. A freed batch cannot be
            trained again."""
            return range(base.step, (tip if base.step >= freed else base.step) + 1)

        bases = {base: steps_from(base) for base in [*_checkpoints(job, reach, mirrored), _INITIAL]}
        problems = []
        for base in [base for base, steps in bases.items() if step in steps]:
            why = why_not(base, thorough=True)
            if why:
                problems.append(f"checkpoint {base.path}: {why}")
                del bases[base]
                continue
            damaged = ((n, reach.batch_damage(n)) for n in range(base.step + 1, step + 1))
            end, why = next((each for each in damaged if each[1]), (0, None))
            if why is None:
                files = reach.batch_files(base.step, step)
                now = tip, reach.sealed, reach.unsealed_groups
                return Target(
                    step, base, files, problems, *now, reach.record_files(base.step, step)
                )
            problems.append(why)
            bases[base] = range(base.step, end)
    if not problems:
        lost = "it has no checkpoint, and cannot be trained again from one"
        problems = [lost if 0 <= step <= tip else f"the run is at step {tip}"]
    possible = (steps for base, steps in bases.items() if not why_not(base))
    raise ConfigError(
        f"cannot roll {job.run_folder.path} back to step {step}: "
        f"{'; '.join(dict.fromkeys(problems))}. Possible steps: {spans(itertools.chain(*possible))}"
    )


def latest_target(job: Resolved, reach: Reach, damaged: Collection[str] = ()) -> Target | None:
    """What a resume needs: the newest checkpoint that is not `damaged`, and every later batch.
    Their contents are not verified. Raises OSError."""
    for base in itertools.chain(loadable_checkpoints(job, reach, damaged), [_INITIAL]):
        if base.step >= reach.freed_through:
            files = reach.batch_files(base.step, reach.sealed)
            records = reach.record_files(base.step, reach.sealed)
            return Target(
                reach.tip, base, files, [], reach.tip, reach.sealed, reach.unsealed_groups, records
            )
    return None


def loadable_checkpoints(
    job: Resolved, reach: Reach, damaged: Collection[str]
) -> Iterator[CheckpointRef]:
    """Yield the checkpoints that a job could resume from, newest first. Raises OSError."""
    return (c for c in _checkpoints(job, reach) if not (c.path in damaged or _why_not_loadable(c)))


def spans(steps: Iterable[int]) -> str:
    """Write steps as ranges, for example "0, 20, 40 to 57"."""
    texts = []
    for _, run in itertools.groupby(enumerate(sorted(set(steps))), lambda x: x[1] - x[0]):
        first, *others = (step for _, step in run)
        texts.append(f"{first} to {others[-1]}" if others else str(first))
    return ", ".join(texts)


def _checkpoints(
    job: Resolved, reach: Reach, more: Iterable[CheckpointRef] = ()
) -> list[CheckpointRef]:
    """Those of the current history whose data position is known, newest first."""
    run, former = job.run_folder.path, homes.former_homes(job.run_folder)
    found = {folder.ref for folder in finder(run / job.get(homes.CHECKPOINTS))()}.union(more)
    for listed in reach.checkpoints():
        path = run / homes.own_checkpoint(job, former, listed.path)
        if path.is_dir():
            found.add(CheckpointRef(listed.step, listed.token, str(path)))
    usable = (
        c for c in found if reach.history_id(c.step) == c.token and reach.has_position(c.step)
    )
    return sorted(usable, key=lambda c: (-c.step, c.path))


def _why_not_loadable(checkpoint: CheckpointRef, thorough: bool = False) -> str | None:
    """Say why a job cannot resume from a checkpoint, or return None. If `thorough`, its files are
    read and verified."""
    if checkpoint == _INITIAL:
        return None
    path = Path(checkpoint.path)
    why = flaw(path, checkpoint.step, checkpoint.token)
    if why:
        return why
    try:
        marker = read_marker(path)
    except CheckpointUnusable:
        return "it has an unknown format"
    if list(marker.parts) == ["model"]:
        return "it holds only the model"
    return damage(path, marker.files) if thorough else None
