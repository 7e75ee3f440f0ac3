"""TorchTitan's hook: `python -m torchtitan.train --module torchtitan_rl_ft --config NAME`.

Each function returns the config of one replica group that joins a run whose other roles are up.
`base` is what a TOML file overlays; the others are `base` plus a shipped file; `from_run` is the
config that the run folder holds.
"""

from __future__ import annotations

import dataclasses
import os

from torchtitan_rl_ft.models.platform import torchtitan_cpu, versions

_problem = versions.torchtitan_problem()
if _problem:
    raise SystemExit(f"torchtitan: error: {_problem}")
torchtitan_cpu.install()

from torchtitan.components.metrics import MetricsProcessor  # noqa: E402
from torchtitan.components.optimizer import LRSchedulersContainer, default_adamw  # noqa: E402
from torchtitan.config import DebugConfig, ParallelismConfig, TrainingConfig  # noqa: E402

from torchtitan_rl_ft.base.run_folder import REPLICA_ENV, RUN_ENV, RunFolder  # noqa: E402
from torchtitan_rl_ft.config import overlay, registry  # noqa: E402
from torchtitan_rl_ft.config.derived.model_folder import model_folder  # noqa: E402
from torchtitan_rl_ft.config.planning.layout.choices import recorded_layout  # noqa: E402
from torchtitan_rl_ft.config.planning.trainer_options import compute_dtype, stored_dtype  # noqa: E402
from torchtitan_rl_ft.config.resolve import Resolved, resolve  # noqa: E402
from torchtitan_rl_ft.journal.samples import logprob_temperature  # noqa: E402
from torchtitan_rl_ft.trainer.checkpoint.manager import RLCheckpointManager  # noqa: E402
from torchtitan_rl_ft.trainer.errors import RunNotUp  # noqa: E402
from torchtitan_rl_ft.trainer.model_spec import build_model_spec  # noqa: E402
from torchtitan_rl_ft.trainer.optimizers import RLOptimizers  # noqa: E402
from torchtitan_rl_ft.trainer.process.addresses import find_run  # noqa: E402
from torchtitan_rl_ft.trainer.rl_trainer import RLFaultTolerantTrainer  # noqa: E402


def base() -> RLFaultTolerantTrainer.Config:
    """The defaults of an RL job that differ from TorchTitan's. They do not depend on the machine,
    so that `torchtitan check` can read them from config/registry_values.json."""
    return RLFaultTolerantTrainer.Config(
        metrics=MetricsProcessor.Config(log_freq=1),
        optimizer=RLOptimizers.Config(param_groups=default_adamw(lr=1e-6).param_groups),
        lr_scheduler=LRSchedulersContainer.Config(warmup_steps=0, decay_ratio=0.0),
        training=TrainingConfig(
            local_batch_size=8,
            seq_len=2048,
            steps=100,
            # torchft's collectives cannot be captured.
            disable_cuda_graphs=True,
        ),
        parallelism=ParallelismConfig(),
        checkpoint=RLCheckpointManager.Config(enable=True, interval=20, last_save_model_only=False),
        activation_checkpoint=None,  # type: ignore[arg-type]
        # events.jsonl is the run's structured log.
        debug=DebugConfig(enable_structured_logging=False),
    )


def finished(
    config: RLFaultTolerantTrainer.Config, job: Resolved, *, random_init: bool = True
) -> RLFaultTolerantTrainer.Config:
    """`config` with the job's sections, the loss that they imply, and the model."""
    config = overlay.apply(config, job)
    replica = os.environ.get(REPLICA_ENV)
    if replica:
        group = dataclasses.replace(config.fault_tolerance, replica_id=int(replica))
        config = dataclasses.replace(config, fault_tolerance=group)
    on_gpu = not torchtitan_cpu.needed()  # a role started by hand may have other devices
    training = dataclasses.replace(
        config.training,
        dtype=stored_dtype(job, on_gpu=on_gpu),
        mixed_precision_param=compute_dtype(job, on_gpu=on_gpu),
    )
    rl, model, rollout = job.sections.rl, job.sections.model, job.sections.rollout
    assets = str(model_folder(job))
    return dataclasses.replace(
        config,
        dump_folder=str(job.run_folder.path),
        hf_assets_path=assets,
        training=training,
        model_spec=build_model_spec(
            model.name, model.flavor, assets, random_init=random_init, custom=config.model_spec
        ),
        loss=dataclasses.replace(
            config.loss,
            kind=rl.loss,
            function=rl.loss_function,
            clip_ratio_low=rl.clip_ratio_low,
            clip_ratio_high=rl.clip_ratio_high,
            ratio_cap=rl.ratio_cap,
            trust_region=rl.trust_region,
            max_sample_ratio=rl.max_sample_ratio,
            score_centering=rl.score_centering,
            kl_coef=rl.kl_coef,
            teacher_coef=rl.teacher_coef if rl.teacher else 0.0,
            teacher_only=rl.teacher_only,
            entropy_coef=rl.entropy_coef,
            decoupled=rl.clip_against == "trainer",
            temperature=logprob_temperature(rollout.temperature, rollout.top_k),
            truncated=bool(rollout.truncating_keys),
            on_policy=rl.mode == "sync" and not job.sections.fault_tolerance.semi_sync_method,
            record=bool(rollout.save_debug_train_data),
        ),
    )


def rl_ft() -> RLFaultTolerantTrainer.Config:
    """A trainer of the main job."""
    return _shipped("rl_ft.toml")


def rl_ft_debug() -> RLFaultTolerantTrainer.Config:
    """A trainer of the small, fast variant."""
    return _shipped("rl_ft_debug.toml")


def rl_ft_semi_sync() -> RLFaultTolerantTrainer.Config:
    """A trainer of the semi-synchronous variant."""
    return _shipped("rl_ft_semi_sync.toml")


def qwen3_8b_math() -> RLFaultTolerantTrainer.Config:
    """A trainer of the Qwen3-8B math workload."""
    return _shipped("qwen3_8b_math.toml")


def qwen3_gsm8k_1gpu() -> RLFaultTolerantTrainer.Config:
    """A trainer of the Qwen3-0.6B GSM8K recipe for one GPU."""
    return _shipped("qwen3_gsm8k_1gpu.toml")


def qwen3_gsm8k_4gpu() -> RLFaultTolerantTrainer.Config:
    """A trainer of the Qwen3-0.6B GSM8K recipe for four GPUs."""
    return _shipped("qwen3_gsm8k_4gpu.toml")


def qwen3_4b_lora_1gpu() -> RLFaultTolerantTrainer.Config:
    """A trainer of the Qwen3-4B LoRA recipe for one GPU."""
    return _shipped("qwen3_4b_lora_1gpu.toml")


def qwen2_5_vl_3b_lora_1gpu() -> RLFaultTolerantTrainer.Config:
    """A trainer of the Qwen2.5-VL-3B LoRA recipe with images, for one GPU."""
    return _shipped("qwen2_5_vl_3b_lora_1gpu.toml")


def qwen3_30b_a3b_math() -> RLFaultTolerantTrainer.Config:
    """A trainer of the Qwen3-30B-A3B math recipe."""
    return _shipped("qwen3_30b_a3b_math.toml")


def qwen3_32b_math() -> RLFaultTolerantTrainer.Config:
    """A trainer of the Qwen3-32B math recipe."""
    return _shipped("qwen3_32b_math.toml")


def qwen3_235b_a22b_math() -> RLFaultTolerantTrainer.Config:
    """A trainer of the Qwen3-235B-A22B math recipe."""
    return _shipped("qwen3_235b_a22b_math.toml")


def qwen3_5_35b_a3b_math() -> RLFaultTolerantTrainer.Config:
    """A trainer of the Qwen3.5-35B-A3B math recipe."""
    return _shipped("qwen3_5_35b_a3b_math.toml")


def glm_4_7_flash_math() -> RLFaultTolerantTrainer.Config:
    """A trainer of the GLM-4.7-Flash math recipe."""
    return _shipped("glm_4_7_flash_math.toml")


def smollm2_135m() -> RLFaultTolerantTrainer.Config:
    """A trainer of the SmolLM2-135M-Instruct example."""
    return _shipped("smollm2_135m.toml")


def from_run() -> RLFaultTolerantTrainer.Config:
    """A trainer of the run in the folder that TORCHTITAN_RL_FT_RUN names."""
    folder = os.environ.get(RUN_ENV)
    if not folder:
        raise RunNotUp(f"{RUN_ENV} is not set: name the folder of the run to join")
    job = Resolved.read(folder)
    _require_device(job)
    return finished(_base_of(job), job, random_init=False)  # it will load or heal its weights


def _base_of(job: Resolved) -> RLFaultTolerantTrainer.Config:
    """The config from the job's registry function. For this package's functions that is `base`,
    because the job's values already include their shipped file."""
    section = job.sections.job
    if section.module == registry.OWN_MODULE:
        return base()
    return registry.call(section.module, section.config)


def _shipped(name: str) -> RLFaultTolerantTrainer.Config:
    """The config of a shipped file, in the run that the environment names. Raises RunNotUp."""
    overrides = ["--job.config_file", name]
    folder = os.environ.get(RUN_ENV)
    if folder:
        overrides += ["--job.dump_folder", str(RunFolder(folder).path)]
    job = recorded_layout(resolve(overrides))
    # Report a missing run first, because the model that `finished` needs may be in its folder.
    find_run(str(job.run_folder.path), job.sections.rollout)
    _require_device(job)
    return finished(base(), job)


def _require_device(job: Resolved) -> None:
    """For ranks that torchrun starts."""
    if job.sections.job.use_gpus:
        torchtitan_cpu.refuse_fallback()
