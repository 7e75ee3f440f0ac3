"""The frozen reference policy of the KL term."""

from __future__ import annotations

import contextlib
import os
from pathlib import Path

import torch
import torch.distributed.checkpoint as dcp

from torchtitan_rl_ft.models.families import read_architecture
from torchtitan_rl_ft.models.hf_config import ModelConfigError
from torchtitan_rl_ft.models.platform import torchtitan_cpu
from torchtitan_rl_ft.models.wrapper import adapter_for
from torchtitan_rl_ft.trainer.checkpoint.storage import LoadPlanner
from torchtitan_rl_ft.trainer.lora import Adapter, without_adapter
from torchtitan_rl_ft.trainer.losses.logprobs import packed_logprobs
from torchtitan_rl_ft.trainer.losses.micro_batch import REFERENCE_LOGPROB, MicroBatch
from torchtitan_rl_ft.trainer.losses.recorder import Recorder
from torchtitan_rl_ft.trainer.replica.shards import share_tied_shards
from torchtitan_rl_ft.trainer.titan import (
    TORCH_DTYPE_MAP,
    BaseModel,
    BaseStateDictAdapter,
    ModelWrapper,
    ParallelDims,
    SpmdContext,
    Trainer,
    set_default_dtype,
)
from torchtitan_rl_ft.weights.initial import reference_names


def load_hf_weights(
    model_parts: list[torch.nn.Module], adapter: BaseStateDictAdapter, directory: str
) -> None:
    """Load a Hugging Face directory in place.

    Raises ModelConfigError if it holds another model, OSError and CheckpointException.
    """
    stored = _stored_names(adapter, directory)
    model, adapter = ModelWrapper(model_parts), adapter_for(directory, adapter)
    weights = adapter.to_hf(without_adapter(model.state_dict()))
    wanted = {stored.get(name, name): tensor for name, tensor in weights.items()}
    dcp.load(wanted, storage_reader=adapter.get_hf_storage_reader(directory), planner=LoadPlanner())
    model.load_state_dict(adapter.from_hf(weights))


def _stored_names(adapter: BaseStateDictAdapter, directory: str) -> dict[str, str]:
    """The policy's name of a tensor -> its name in another folder, such as a merged fine-tune."""
    if not adapter.hf_assets_path or adapter.hf_assets_path == directory:
        return {}
    policy = read_architecture(adapter.hf_assets_path)
    os.listdir(directory)  # A folder that cannot be read is no wrong model: a restart may help.
    try:
        return reference_names(Path(directory), policy)
    except ModelConfigError as e:
        if isinstance(e.__context__, OSError):
            raise e.__context__ from None
        raise ModelConfigError(f"{directory} must hold a model like the trained one: {e}") from e


def build_reference(
    config: Trainer.Config,
    model_config: BaseModel.Config,
    parallel_dims: ParallelDims,
    device: torch.device,
) -> torch.nn.Module:
    """A second model, sharded like the trained one, without weights yet."""
    spec = config.model_spec
    assert spec is not None
    with torch.device("meta"), set_default_dtype(TORCH_DTYPE_MAP[config.training.dtype]):
        model = model_config.build()
    model = spec.parallelize_fn(
        model,
        parallel_dims=parallel_dims,
        training=config.training,
        parallelism=config.parallelism,
        compile_config=config.compile,
        ac_config=None,
        dump_folder=config.dump_folder,
    )
    # With CPU offload, FSDP keeps the parameters on the host. Buffers are always on the device.
    offload = config.training.enable_cpu_offload
    model.to_empty(device="cpu" if offload else device)
    with torch.no_grad():
        model.init_states(buffer_device=device if offload else None)
    torchtitan_cpu.prepare_model([model])
    share_tied_shards([model])
    return model.eval().requires_grad_(False)


class ReferencePolicy:
    """Fills in the log-probs of a frozen model, one micro-batch at a time."""

    def __init__(
        self,
        model: torch.nn.Module,
        context: SpmdContext,
        recorder: Recorder,
        lora: Adapter | None = None,
        initial: Adapter | None = None,
    ) -> None:
        """With `lora`, the reference is the base of the trained model, plus `initial` if any."""
        self.model, self.initial = model, initial
        self._context, self._recorder, self._lora = context, recorder, lora

    def _without_training(self) -> contextlib.AbstractContextManager[None]:
        if self._lora is None:
            return contextlib.nullcontext()
        if self.initial is None:
            return self._lora.switched_off()
        return self._lora.replaced_by(self.initial)

    @torch.no_grad()
    def fill(self, micro_batch: MicroBatch, labels_BAC: torch.Tensor) -> None:
        """Set the reference channel of the labels, which are on the device that computes."""
        with self._context(), self._without_training():
            logprobs_A = packed_logprobs(self.model, micro_batch, labels_BAC, self._recorder)
        labels_BAC[0, :, REFERENCE_LOGPROB] = logprobs_A
