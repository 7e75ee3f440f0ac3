"""Every name that the trainer takes from TorchTitan.

Few of them are public, and releases move them. `pyproject.toml` lists the other modules that may
import TorchTitan.
"""

from torchtitan.components.checkpoint import (
    DATALOADER,
    MODEL,
    OPTIMIZER,
    AsyncMode,
    CheckpointManager,
    ModelWrapper,
)
from torchtitan.components.dataloader import BaseDataLoader
from torchtitan.components.loss import (
    IGNORE_INDEX,
    BaseLoss,
    ChunkedLossWrapper,
    spmd,
)
from torchtitan.components.optimizer import LRSchedulersContainer, OptimizersContainer
from torchtitan.components.optimizer.utils import init_optim_state
from torchtitan.config import TORCH_DTYPE_MAP, CommConfig, CompileConfig, Configurable
from torchtitan.distributed import ParallelDims, full_dtensor
from torchtitan.distributed import utils as dist_utils
from torchtitan.distributed.activation_checkpoint import FullAC
from torchtitan.distributed.spmd_types import current_spmd_mesh, spmd_mesh_size
from torchtitan.distributed.utils import SpmdContext
from torchtitan.experiments.torchft.manager import TorchFTManager
from torchtitan.experiments.torchft.trainer import FaultTolerantTrainer
from torchtitan.models.qwen3 import Qwen3Model, parallelize_qwen3
from torchtitan.models.qwen3 import model_registry as qwen3_registry
from torchtitan.protocols import BaseModel
from torchtitan.protocols.model_spec import ModelSpec
from torchtitan.protocols.state_dict_adapter import BaseStateDictAdapter
from torchtitan.tools.utils import set_default_dtype
from torchtitan.trainer import Trainer

__all__ = [
    "AsyncMode",
    "BaseDataLoader",
    "BaseLoss",
    "BaseModel",
    "BaseStateDictAdapter",
    "CheckpointManager",
    "ChunkedLossWrapper",
    "CommConfig",
    "CompileConfig",
    "Configurable",
    "DATALOADER",
    "FaultTolerantTrainer",
    "FullAC",
    "IGNORE_INDEX",
    "LRSchedulersContainer",
    "MODEL",
    "ModelSpec",
    "ModelWrapper",
    "OPTIMIZER",
    "OptimizersContainer",
    "ParallelDims",
    "Qwen3Model",
    "SpmdContext",
    "TORCH_DTYPE_MAP",
    "TorchFTManager",
    "Trainer",
    "current_spmd_mesh",
    "dist_utils",
    "full_dtensor",
    "init_optim_state",
    "parallelize_qwen3",
    "qwen3_registry",
    "set_default_dtype",
    "spmd",
    "spmd_mesh_size",
]
