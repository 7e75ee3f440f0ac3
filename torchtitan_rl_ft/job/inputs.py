"""Keeps what a job starts with in its run folder, so that later edits do not change the job."""

from __future__ import annotations

import contextlib
import shutil

from torchtitan_rl_ft.base import files
from torchtitan_rl_ft.base.run_folder import RunFolder
from torchtitan_rl_ft.base.storage.listing import glob
from torchtitan_rl_ft.config.derived.model_folder import model_folder
from torchtitan_rl_ft.config.planning.job_plan import JobPlan
from torchtitan_rl_ft.config.resolve import Resolved
from torchtitan_rl_ft.job import user_code
from torchtitan_rl_ft.models.images.packs import SUFFIX
from torchtitan_rl_ft.reports.liveness import SUPERVISOR
from torchtitan_rl_ft.rollout.plugins import keep_data
from torchtitan_rl_ft.task.plugins import objects
from torchtitan_rl_ft.task.plugins.sources import Sources


def freeze(resolved: Resolved, code: Sources | None = None) -> None:
    """Copy the data and the code of a job that has passed its checks to `inputs/job-N`.

    Its roles read these copies, so a role that restarts gets what the others have. `code` is what
    the job has read before its checks. Raises ConfigError, OSError.
    """
    run = resolved.run_folder
    earlier = run.latest_inputs()
    last = int(earlier.name.removeprefix("job-")) if earlier else 0
    number = max(last + 1, run.next_start_number(SUPERVISOR))
    run.inputs.mkdir(0o700, parents=True, exist_ok=True)  # code may hold secrets
    with contextlib.suppress(OSError):  # some mounts have no modes
        run.inputs.chmod(0o700)
    with files.atomic_folder(run.inputs / f"job-{number}") as folder:
        if resolved.sections.data.has_rows and JobPlan.of(resolved.sections).generates:
            keep_data(resolved.sections, model_folder(resolved), folder, earlier)
        objects.keep(folder)
        user_code.keep(resolved, code, folder, earlier)


def keep_images_of_stage(run: RunFolder) -> None:
    """Give the data's packs a second name, which nothing removes. After a rollback, or if a
    checkpoint is damaged, a job with later data trains this stage's batches again. Raises
    OSError."""
    for pack in glob(run.images, f"data-*{SUFFIX}"):
        kept = pack.with_name(pack.name.replace("data", "stage", 1))
        if not kept.exists():
            partial = pack.with_suffix(f"{SUFFIX}-kept")
            partial.unlink(missing_ok=True)
            files.link_or_copy(pack, partial)
            partial.replace(kept)


def remove_earlier_data(run: RunFolder) -> None:
    """Free the space that the data and the images of earlier jobs take. Their code stays.

    Do not call this for a role that is started by hand, because another one may have just frozen
    its own inputs.
    """
    for data in run.inputs.glob("job-*/data"):
        if data.parent != run.latest_inputs():
            shutil.rmtree(data, ignore_errors=True)
    packs = {pack for pack in run.image_packs() if pack.name.startswith("data-")}
    if packs:
        from torchtitan_rl_ft.task.data.snapshot import packs_of  # slow to import

        with contextlib.suppress(OSError, ValueError):
            for pack in packs - packs_of(run):
                pack.unlink()
