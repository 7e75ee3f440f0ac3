"""The checkpoint that a run starts from (`checkpoint.initial_load_path`), and the run's record.

Its weights are those of step 0, and the default KL reference. So a trainer may need them for as
long as the run lasts, also after the key has left the job file. A run without a record has its
model's weights as the reference.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING

import msgspec
from xxhash import xxh3_128_hexdigest

from torchtitan_rl_ft.base.files import read_if_exists, write_atomic
from torchtitan_rl_ft.config.derived.model_folder import metadata_folder
from torchtitan_rl_ft.config.errors import ConfigError
from torchtitan_rl_ft.journal.checkpoints import INDEX
from torchtitan_rl_ft.models.hf_config import ModelConfigError
from torchtitan_rl_ft.weights.model_digest import weights_digest

if TYPE_CHECKING:
    from torchtitan_rl_ft.config.resolve import Resolved

KEY = "checkpoint.initial_load_path"
HF_KEY = "checkpoint.initial_load_in_hf"
RECORD_FILE = "initial_checkpoint.json"
"""It is kept with the model's metadata."""


@dataclass(frozen=True)
class InitialCheckpoint:
    path: str
    in_hf: bool
    quantized: bool
    digest: str = ""
    """Empty if the host that began the run lacked the folder."""

    @classmethod
    def named_by(cls, job: Resolved) -> InitialCheckpoint | None:
        if not (job.get(KEY) and job.get("checkpoint.enable")):
            return None
        return cls(job.get(KEY), job.get(HF_KEY), job.get(f"{HF_KEY}_quantized"))

    @classmethod
    def of_run(cls, job: Resolved) -> InitialCheckpoint | None:
        """The recorded one, at the job's path if it has moved there. Raises ConfigError,
        OSError."""
        content = read_if_exists(path := metadata_folder(job) / RECORD_FILE)
        if content is None:
            return None
        try:
            found = msgspec.json.decode(content, type=cls)
        except msgspec.DecodeError as e:
            raise ConfigError(f"{path} is damaged: {e}") from None
        moved = replace(found, path=job.get(KEY) or found.path)
        return moved if moved != found and moved.is_in_place() else found

    def digest_now(self) -> str:
        """Empty if the folder holds no such checkpoint. Raises OSError."""
        folder = Path(self.path)
        try:
            if self.in_hf:
                return weights_digest(folder)
            return xxh3_128_hexdigest((folder / INDEX).read_bytes())  # it has an id of the save
        except (FileNotFoundError, NotADirectoryError, ModelConfigError):
            return ""

    def is_in_place(self) -> bool:
        """Raises OSError."""
        return not self.digest or self.digest_now() == self.digest

    def lost(self) -> str:
        """The error for one that is not in its place."""
        return (
            f"the run began from the checkpoint {self.path}, which is gone or has changed: restore "
            f"it, or name its new place in {KEY} and set recovery.allow_changes"
        )

    def write(self, folder: Path) -> None:
        write_atomic(folder / RECORD_FILE, msgspec.json.encode(self))


def is_the_runs(job: Resolved) -> bool:
    """Whether the job names the checkpoint that its run is known to have begun from, in any place.
    Raises ConfigError, OSError."""
    named, found = InitialCheckpoint.named_by(job), InitialCheckpoint.of_run(job)
    return bool(named and found and found.digest and named == replace(found, digest=""))


def is_used(job: Resolved) -> bool:
    """Whether the job's weights of step 0 are those of a checkpoint, and not its model's."""
    return bool(job.get(KEY)) or (metadata_folder(job) / RECORD_FILE).exists()
