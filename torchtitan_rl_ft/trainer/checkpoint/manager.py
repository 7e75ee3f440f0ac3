"""DCP checkpoints that commit together with the journal.

A checkpoint is complete once its marker, `commit.json`, is written (journal/checkpoints.py). The
ledger decides which one to load, because it knows which history each belongs to. A checkpoint holds
TorchTitan's model, optimizer, scheduler and trainer state, every rank's random state, and the parts
that `add_part` added. An asynchronous save also writes its marker in the background, so it counts
whatever the training loop is doing.

A writer that was given up on may wake at any moment and go on writing. So a group that takes over a
save uses a new folder if the old one is locked or complete, and always on a cluster.
"""

from __future__ import annotations

import contextlib
import dataclasses
import gc
import logging
import pickle
import secrets
import shutil
from collections.abc import Callable, Generator, Iterable, Mapping
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any, Protocol, override

import torch
import torch.distributed.checkpoint as dcp
from torch.distributed.checkpoint import CheckpointException
from torch.distributed.checkpoint.metadata import TensorStorageMetadata
from torch.distributed.checkpoint.state_dict_saver import AsyncCheckpointerType

from torchtitan_rl_ft.base.files import read_if_exists
from torchtitan_rl_ft.base.storage.pause import patiently
from torchtitan_rl_ft.config.errors import ConfigError
from torchtitan_rl_ft.config.resolve import Resolved
from torchtitan_rl_ft.journal.checkpoints import (
    MARKER,
    NOT_PINNABLE,
    CheckpointDamaged,
    CheckpointUnusable,
    FileMark,
    Marker,
    damage,
    file_names,
    folder_name,
    mark_files,
    read_marker,
    reading,
    write_marker,
)
from torchtitan_rl_ft.models.architecture import is_stored_buffer
from torchtitan_rl_ft.models.families import read_architecture
from torchtitan_rl_ft.models.hf_config import ModelConfigError
from torchtitan_rl_ft.models.platform.dcp_reading import Reader, refused_entries
from torchtitan_rl_ft.trainer.checkpoint import storage
from torchtitan_rl_ft.trainer.checkpoint.folder import Remover, WriteLock, require_same_folder
from torchtitan_rl_ft.trainer.checkpoint.host_copy import HostCopy
from torchtitan_rl_ft.trainer.checkpoint.random_state import RandomState
from torchtitan_rl_ft.trainer.group_link import GroupLink
from torchtitan_rl_ft.trainer.lora import Adapter
from torchtitan_rl_ft.trainer.process.fence import Fence
from torchtitan_rl_ft.trainer.process.long_work import NO_TIMEOUT, long_work
from torchtitan_rl_ft.trainer.titan import (
    DATALOADER,
    MODEL,
    OPTIMIZER,
    AsyncMode,
    CheckpointManager,
    ModelWrapper,
)
from torchtitan_rl_ft.weights.export.as_trained import UNCHANGED, AsTrained
from torchtitan_rl_ft.weights.export.card import model_card
from torchtitan_rl_ft.weights.export.dcp import checkpoint_adapter, checkpoint_weights
from torchtitan_rl_ft.weights.export.merging import PREFIX
from torchtitan_rl_ft.weights.export.writer import ExportError, Weights, write_export

logger = logging.getLogger(__name__)

RNG = "rng"


class SaveCoordinator(Protocol):
    """Decides whether this group saves, and hears of the result."""

    def flaw(self) -> str:
        """Why the state must not be saved, if it is corrupt."""
        ...

    def may_save(self, step: int) -> bool: ...

    def marker(self) -> Marker:
        """The marker of the current state, without parts and files."""
        ...

    def saved(self, marker: Marker, path: str) -> list[str]:
        """The checkpoint is durable. Returns the checkpoints that may be removed."""
        ...

    def save_failed(self, step: int, reason: str) -> None: ...

    def restored(self, marker: Marker, path: str, changed: list[str]) -> None:
        """`changed` names the layout settings that differ from the checkpoint's."""
        ...


@dataclass(frozen=True)
class _Save:
    """An asynchronous save that is not reported yet. `done` gives the reasons if it failed."""

    marker: Marker
    path: Path
    done: Future[list[str]]


@dataclass(frozen=True)
class _WithoutSettings:
    """Loads the optimizers' state, but keeps their configured betas, weight decay and so on. The
    current learning rate is state: the scheduler sets it."""

    optimizers: Any

    def state_dict(self) -> dict[str, Any]:
        entries = self.optimizers.state_dict().items()
        return {k: v for k, v in entries if not k.startswith("param_groups.") or k.endswith(".lr")}

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        self.optimizers.load_state_dict(self.optimizers.state_dict() | state_dict)


class RLCheckpointManager(CheckpointManager):
    """TorchTitan's checkpoint manager, with the ledger choosing who saves and what is loaded."""

    @dataclass(kw_only=True, slots=True)
    class Config(CheckpointManager.Config):
        mirror: str = ""
        """For a registry function to set. Only the supervisor uses it."""

        @override
        def __post_init__(self) -> None:
            # TorchTitan demands last_save_model_only with last_save_in_hf; we do not.
            in_hf, self.last_save_in_hf = self.last_save_in_hf, False
            CheckpointManager.Config.__post_init__(self)
            self.last_save_in_hf = in_hf

    def __init__(self, config: Config, *, ft_manager: Any = None, **kwargs: Any) -> None:
        """Raises CheckpointUnusable when the machine cannot save in this mode."""
        # `ft_manager` is unused: healing does not go through checkpoints, and works without them.
        self._hashing = ThreadPoolExecutor(1, "checkpoint-hash")
        self._remover = Remover()
        self.write_lock = WriteLock()
        _require_pinnable(config)
        self._hf_dtype = config.export_dtype if config.last_save_in_hf else None
        self._run_folder = kwargs.get("base_folder", "")
        if config.last_save_in_hf:  # converted from a full checkpoint, so the run can resume
            config = dataclasses.replace(config, last_save_in_hf=False, last_save_model_only=False)
        super().__init__(config, **kwargs)
        if self.enable and self.pg is not None:  # `finish` waits for it under the phase limit
            torch.distributed.set_timeout(NO_TIMEOUT, self.pg)
        self.leave_out(DATALOADER)  # the cursor is the journal's
        self._path: Path | None = None  # of the checkpoint that is being loaded or saved
        self.fence: Fence | None = None
        self.host_copy = HostCopy(dict)
        """What an asynchronous save writes, as far as it covers the state."""
        self.due_step: int | None = None
        """A step that is saved even if it is off the interval."""
        self.warn_for_mirror: Callable[[str], None] | None = None
        """If set, the next save tells it of objects that a download could not load."""
        self._without_rng = False
        self._in_flight: _Save | None = None
        self._saves_last = True
        self._forced = False
        self._pinned_writer = AsyncCheckpointerType.PROCESS
        self._weights_of = _saved_weights

    def bind(
        self,
        coordinator: SaveCoordinator,
        link: GroupLink,
        random_state: RandomState,
        *,
        saves_last: bool = True,
        fence: Fence | None = None,
    ) -> None:
        """Must be called before saving or loading. With `saves_last`, the last step is saved even
        if it is off the interval. Collective over the group. Raises FoldersDiffer."""
        self._coordinator, self._link, self._saves_last = coordinator, link, saves_last
        self.fence = fence
        if self.enable:
            self.add_part(RNG, random_state)
            require_same_folder(Path(self.folder), link)

    def add_part(self, name: str, state: Any) -> None:
        """Add a `Stateful` that every checkpoint saves and that resuming requires."""
        if self.enable:
            self.states[name] = state

    def leave_out_base(self, adapter: Adapter, dtype: str) -> None:
        """Of the model, save and load only its LoRA adapter. `dtype` is that of the base."""

        def merged(path: Path, model: Path) -> Weights:
            return checkpoint_adapter(path, adapter.lora).merge_folder(model, dtype)

        self._weights_of = merged
        self.add_part(MODEL, ModelWrapper(torch.nn.ModuleDict({PREFIX.rstrip("."): adapter})))

    def leave_out(self, name: str) -> None:
        """Neither save nor load the part with this name."""
        if self.enable:
            del self.states[name]

    # Loading ----------------------------------------------------------------------------

    def restore(self, path: Path) -> None:
        """Load the checkpoint at `path`. Collective.

        Raises CheckpointDamaged if a file's hash is wrong, CheckpointUnusable if this job cannot
        resume from it, or FileNotFoundError.
        """
        self._link.ask(lambda: read_if_exists(path / MARKER))  # waits for storage that fails
        with reading(path):
            marker = read_marker(path)
            here = self._coordinator.marker()
            self._verify_files(path, marker)
            try:
                metadata = Reader(path).read_metadata().state_dict_metadata
            except pickle.UnpicklingError as e:
                raise CheckpointUnusable(f"no job has written checkpoint {path}: {e}") from e
            self._require_compatible(path, metadata, marker, here)
            changed = sorted(
                key
                for key in {*marker.layout, *here.layout}
                if marker.layout.get(key) != here.layout.get(key)
            )
            if not self.states[RNG].fits(key for key in metadata if key.startswith(f"{RNG}.")):
                changed.append("device")
            # Random states are per rank, so they do not carry over to another layout.
            self._without_rng = bool(changed)
            with self._at(path):
                self.load(step=marker.step)
        self._coordinator.restored(marker, str(path), changed)

    @override
    def dcp_load(
        self, state_dict: dict[str, Any], checkpoint_id: str, from_hf: bool, from_quantized: bool
    ) -> None:
        assert not from_hf, "initial.py loads the initial checkpoint"
        storage.load(state_dict, checkpoint_id)
        self.states[MODEL].load_state_dict(state_dict)

    @contextlib.contextmanager
    def _at(self, path: Path) -> Generator[None]:
        """Make TorchTitan use this folder instead of the one that it derives from the step."""
        self._path = path
        try:
            yield
        finally:
            self._path = None

    def _require_compatible(
        self, path: Path, metadata: Mapping[str, Any], marker: Marker, here: Marker
    ) -> None:
        why = _model_mismatch(metadata, self.states[MODEL].state_dict())
        if why or marker.model != here.model:
            raise CheckpointUnusable(
                f"checkpoint {path} belongs to another model "
                f"({why or 'its config.json or its flavor differs'}): set [model] to what it was, "
                "or job.dump_folder to another folder"
            )
        wanted = [name for name in self.states if name not in self.exclude_from_loading]
        found = set(marker.parts) & _parts(metadata, self.states)
        for name in wanted:
            if name not in found:
                hint = " (it was saved with recovery.save_optimizer = false)"
                raise CheckpointUnusable(
                    f"checkpoint {path} has no {name!r} entry; the run cannot resume from it"
                    f"{hint if name == OPTIMIZER else ''}"
                )
        for key in (
            _WithoutSettings(self.states[OPTIMIZER]).state_dict() if OPTIMIZER in wanted else ()
        ):
            if f"{OPTIMIZER}.{key}" not in metadata:
                raise CheckpointUnusable(
                    f"checkpoint {path} belongs to another optimizer (it has no {key}): set "
                    "[optimizer] to what it was, or job.dump_folder to another folder"
                )

    def _verify_files(self, path: Path, marker: Marker) -> None:
        """Each rank hashes some of the files."""
        names = sorted(marker.files)
        ranks = len(self._link.gather(None))
        mine = names[self._link.rank :: ranks]
        found = self._link.gather(damage(path, {name: marker.files[name] for name in mine}))
        problems = [problem for problem in found if problem]
        if problems:
            raise CheckpointDamaged(problems[0])

    @override
    def _find_load_step(self, folder: str = "") -> int:
        """TorchTitan would pick the highest step, even if incomplete or of another history."""
        return -1

    @override
    def _states_to_load(self, model_only: bool) -> dict[str, Any]:
        if model_only:
            return self.states[MODEL].state_dict()
        left = {*self.exclude_from_loading, *([RNG] if self._without_rng else [])}
        states = {name: state for name, state in self.states.items() if name not in left}
        if OPTIMIZER in states:
            states[OPTIMIZER] = _WithoutSettings(states[OPTIMIZER])
        return self._flattened_model_states_sd(states)

    @override
    def _create_checkpoint_id(self, step: int, folder: str = "") -> str:
        if self._path is not None:
            return str(self._path)
        name = folder_name(step, self._coordinator.marker().token)
        return str(Path(folder or self.folder) / name)

    # Saving -----------------------------------------------------------------------------

    def save_for_exit(self, step: int, coordinator: SaveCoordinator | None = None) -> None:
        """Save the full state of `step`, even with `last_save_model_only`, and wait until it is
        durable. Does nothing if that step is saved. `coordinator` replaces the bound one."""
        self._coordinator = coordinator or self._coordinator
        self.finish(wait=True)  # the save in flight may be of this step
        # A shutdown's signal also ends PyTorch's writer process, which is never replaced.
        self._pinned_writer = AsyncCheckpointerType.THREAD
        try:
            self.save_now(step)
        finally:  # training goes on after a save for a successor
            self._pinned_writer = AsyncCheckpointerType.PROCESS
        self.finish(wait=True)

    def save_now(self, step: int, last_step: bool = False) -> None:
        """Like `save`, but also off the interval."""
        self._forced = True
        try:
            self.save(step, last_step=last_step)
        finally:
            self._forced = False

    def is_due(self, step: int) -> bool:
        """Whether `step` is on the interval."""
        return super()._should_save(step)

    @override
    def _should_save(self, curr_step: int, last_step: bool = False) -> bool:
        if self._forced or curr_step == self.due_step:
            return not self.load_only
        return super()._should_save(curr_step, last_step)

    @torch.no_grad()
    @override
    def _save(self, curr_step: int, last_step: bool = False) -> bool:
        self.finish(wait=False)
        last_step = last_step and self._saves_last
        if not self._should_save(curr_step, last_step):
            return False
        if self._coordinator.flaw() or not self._coordinator.may_save(curr_step):
            return False
        self.finish(wait=True)
        with long_work(self._link):
            return self._write(curr_step, last_step)

    @override
    def dcp_save(
        self,
        state_dict: dict[str, Any],
        checkpoint_id: str,
        async_mode: AsyncMode,
        enable_garbage_collection: bool = False,
        to_hf: bool = False,
    ) -> Any:
        assert not to_hf, "`_save_in_hf` converts a finished checkpoint"
        if self.last_save_model_only:  # TorchTitan then casts every tensor to `export_dtype`
            live = self.states[MODEL].state_dict()
            state_dict = state_dict | {n: t for n, t in live.items() if is_stored_buffer(n)}
        self._check_for_mirror(state_dict)
        writer = storage.Writer(checkpoint_id)
        if async_mode == AsyncMode.DISABLED:
            dcp.save(state_dict, storage_writer=writer, process_group=self._link.group)
            gc.collect(1)
            return None
        # The tensors are on the host. Otherwise every rank's writer would open a context on GPU 0.
        writer.per_thread_copy_ahead = 0
        start: Any = partial(
            dcp.async_save, state_dict, storage_writer=writer, process_group=self.pg
        )
        if self.stager is not None:  # another process writes, from memory that PyTorch shares
            return start(async_checkpointer_type=self._pinned_writer, async_stager=self.stager)
        buffer, writer.verify = self.host_copy.take(), self.host_copy.verifier()
        with contextlib.closing(storage.Stager(self.host_copy.by_storage())) as stager:
            buffer.reader = start(async_stager=stager)
        return buffer.reader

    def _check_for_mirror(self, state_dict: dict[str, Any]) -> None:
        warn, self.warn_for_mirror = self.warn_for_mirror, None
        if warn and (refused := refused_entries(state_dict)) and self._link.is_leader:
            more = f" and {len(refused) - 1} more" if refused[1:] else ""
            warn(
                f"a job could not resume from checkpoint.mirror, which is read as data only: the "
                f"checkpoint has objects in {refused[0]}{more}. Store tensors, numbers, text, "
                "lists or dicts there, or allow the classes with "
                "torch.serialization.add_safe_globals in the module that uses them"
            )

    def _write(self, curr_step: int, last_step: bool) -> bool:
        by_time = not (self._forced or last_step or self.is_due(curr_step))
        marker = dataclasses.replace(self._coordinator.marker(), by_time=by_time)
        path = self._take_folder(Path(self._create_checkpoint_id(curr_step)))
        try:
            with self._at(path):
                super()._save(curr_step, last_step)
        except CheckpointException as e:  # the same on all ranks
            self._abort_save(marker, path, _write_failure(e))
            return False
        if self._coordinator.flaw():  # it has changed while it was read
            self._abandon(path)
            return False
        if self.async_mode == AsyncMode.DISABLED or last_step:
            self._report(marker, path, self._complete(marker, path, self._link))
        else:
            done = self._hashing.submit(self._complete, marker, path, GroupLink(self.pg))
            self._in_flight = _Save(marker, path, done)
        if last_step and self._hf_dtype and self._link.is_leader and (path / MARKER).exists():
            self._save_in_hf(marker, path)
        return True

    def _abandon(self, path: Path) -> None:
        """Remove a checkpoint that has no marker yet, so that another group can write it."""
        if self.save_future is not None:
            self.save_future.exception()  # waits
            self.save_future = None
        if self._link.is_leader:
            shutil.rmtree(path, ignore_errors=True)
            self.write_lock.release()

    def _take_folder(self, usual: Path) -> Path:
        """The folder to write to. Collective."""

        def name() -> str:
            free = True
            with contextlib.suppress(OSError):  # the write reports it
                # A frozen group may hold it.
                free = patiently(usual, lambda: self.write_lock.acquire(usual))
            free &= not (usual / MARKER).exists()  # the journal may have freed its batches
            if not free or (self.fence is not None and self.write_lock.created != usual):
                return f"{usual.name}-{secrets.token_hex(4)}"
            return usual.name

        return usual.with_name(self._link.ask(lambda: patiently(usual, name)))

    def _save_in_hf(self, marker: Marker, path: Path) -> None:
        assert self.sd_adapter and self.sd_adapter.hf_assets_path
        model = Path(self.sd_adapter.hf_assets_path)

        def export() -> None:
            as_trained, shard_gb, card = UNCHANGED, 0.0, ""
            record = {"step": marker.step, "token": marker.token}
            with contextlib.suppress(ConfigError):  # the manager also works without a job
                job = Resolved.read(self._run_folder, only_to_look=True)
                as_trained, shard_gb = AsTrained.of(job), job.sections.export.max_shard_size_gb
                card = model_card(job, record)
            write_export(
                path.with_name(f"hf-step-{marker.step}"),
                self._weights_of(path, model),
                metadata=model,
                dtype=self._hf_dtype,
                record=record,
                as_trained=as_trained,
                max_shard_size_gb=shard_gb,
                card=card,
            )

        try:
            patiently(path.parent, export)
        except (ExportError, ModelConfigError, OSError) as e:
            self._coordinator.save_failed(marker.step, f"only its Hugging Face copy failed: {e}")

    def _hash_files(self, path: Path) -> dict[str, FileMark]:
        """Hash this rank's files once they are written. Rank 0 also hashes the shared files."""
        if self.save_future is not None:
            self.save_future.result()
        own, others = f"__{self._link.rank}_", "__"
        names = [
            name
            for name in patiently(path, lambda: file_names(path))
            if name.startswith(own) or (self._link.is_leader and not name.startswith(others))
        ]
        return patiently(path, lambda: mark_files(path, names))

    def finish(self, wait: bool) -> None:
        """Report the save in flight, if it has ended or `wait` is set. Collective
        while a save is in flight."""
        if not self.enable or self._in_flight is None:
            return
        save = self._in_flight
        if not wait and not all(self._link.gather(save.done.done())):
            return
        self._in_flight = None
        with long_work(self._link, lambda: storage.save_progress(save.path)):
            self._report(save.marker, save.path, save.done.result())

    @property
    def is_saving(self) -> bool:
        return self._in_flight is not None

    def _complete(self, marker: Marker, path: Path, link: GroupLink) -> list[str]:
        """Write the marker once all ranks have written their files. Returns the reasons if the save
        has failed. Collective over `link`."""
        marks: dict[str, FileMark] = {}
        why = None
        try:
            marks = self._hash_files(path)
        except (CheckpointException, OSError) as e:
            why = _write_failure(e)
        results = link.gather((why, marks))
        files = {name: mark for _, marks in results for name, mark in marks.items()}
        reasons = [reason for reason, _ in results if reason]
        return reasons or link.ask(lambda: self._commit(marker, path, files))

    def _report(self, marker: Marker, path: Path, failures: list[str]) -> None:
        self.save_future = None
        if failures:
            self._abort_save(marker, path, failures[0])
            return
        self.write_lock.release()
        removable = self._coordinator.saved(marker, str(path))
        if self._link.is_leader:
            self._remover.remove([Path(old) for old in removable])

    def _commit(self, marker: Marker, path: Path, files: Mapping[str, FileMark]) -> list[str]:
        """Write the marker. Returns the reason if that fails. Raises what `Fence.confirm` does."""
        if self.fence is not None:
            self.fence.confirm()
        try:
            metadata = patiently(path, Reader(path).read_metadata)
            # A file that was removed before it was hashed would be missing from the marker too.
            written = {info.relative_path for info in (metadata.storage_data or {}).values()}
            gone = sorted(written - files.keys())
            if gone:
                return [f"{path / gone[0]} was removed while it was saved"]
            parts = sorted(_parts(metadata.state_dict_metadata, self.states))
            write_marker(path, dataclasses.replace(marker, parts=parts, files=files))
        except OSError as e:
            return [_write_failure(e)]
        return []

    def _abort_save(self, marker: Marker, path: Path, reason: str) -> None:
        """Remove a failed save. The older checkpoints and the journal can still recover the run."""
        if self._link.is_leader:
            there = next(parent for parent in path.parents if parent.exists())
            free = shutil.disk_usage(there).free // 2**20
            reason = f"{reason} ({free} MiB are free in {there})"
            shutil.rmtree(path, ignore_errors=True)  # gives the space back
            self.write_lock.release()
        self._coordinator.save_failed(marker.step, reason)

    @override
    def _purge_stale_checkpoints(self) -> None:
        """The ledger decides what to remove. TorchTitan would count folders, including incomplete
        ones and the one being written."""

    @override
    def _close(self) -> None:
        self._hashing.shutdown()
        self._remover.wait()
        self.write_lock.release()
        super()._close()


def _saved_weights(path: Path, model: Path) -> Weights:
    return checkpoint_weights(path, read_architecture(model), model)


def _require_pinnable(config: CheckpointManager.Config) -> None:
    pinned = config.enable and config.async_mode == AsyncMode.ASYNC_WITH_PINNED_MEM
    if pinned and not torch.accelerator.is_available():
        raise CheckpointUnusable(NOT_PINNABLE)


def _parts(metadata: Mapping[str, Any], states: Iterable[str]) -> set[str]:
    """The named states that a checkpoint holds. Keys start with the state's name, except those of
    the model."""
    others = [name for name in states if name != MODEL]
    found = {key.split(".", 1)[0] for key in metadata} & set(others)
    has_model = any(key.split(".", 1)[0] not in others for key in metadata)
    return found | ({MODEL} if has_model else set())


def _model_mismatch(metadata: Mapping[str, Any], model: Mapping[str, Any]) -> str | None:
    """Describes the first tensor that is missing from the checkpoint or has another shape."""
    for name, tensor in model.items():
        if not isinstance(tensor, torch.Tensor):
            continue
        found = metadata.get(name)
        if not isinstance(found, TensorStorageMetadata):
            return f"it has no {name}"
        if found.size != tensor.shape:
            return f"{name} is {tuple(found.size)}, here {tuple(tensor.shape)}"
    return None


def _write_failure(error: CheckpointException | OSError) -> str:
    """A disk error as one line. Any other error is re-raised."""
    causes: list[BaseException] = [error]
    if isinstance(error, CheckpointException):
        causes = [cause for cause, _ in error.failures.values()]
    if not all(isinstance(cause, OSError) or _is_short_write(cause) for cause in causes):
        raise error
    return f"{type(causes[0]).__name__}: {causes[0]}".splitlines()[0]


def _is_short_write(error: BaseException) -> bool:
    """How PyTorch's writer reports that the file took fewer bytes than were written."""
    return isinstance(error, RuntimeError) and "inline_container" in str(error)
