"""Real trainers on micro-batches, and their comparison with padded rows."""

import numpy as np
import pytest
import torch
from compile_logs import LOGGED, assert_compiled_in_the_warm_up_alone
from padded_rows import micro_batches, row_length
from run_host import made_up_batch
from trainer_results import TRAINED, gradient, trained
from trainer_run import TrainerRun

from torchtitan_rl_ft.models.tiny import TinySpec, make_tiny_model
from torchtitan_rl_ft.trainer.losses.micro_batch import (
    INFERENCE_LOGPROB,
    SAMPLE_LOG_RATIO,
    TARGET,
    WEIGHT,
)
from torchtitan_rl_ft.trainer.losses.policy_loss import PolicyLoss
from torchtitan_rl_ft.trainer.losses.reference import load_hf_weights
from torchtitan_rl_ft.trainer.model_spec import build_model_spec

# Three samples on four ranks: one view is empty, and the ranks have different numbers of chunks.
BATCH = ("--groups", "1", "--samples", "3", "--longest", "500")
TP = {"groups": 1, "ranks": 2, "parallelism__tensor_parallel_degree": 2}


def train(folder, model, **layout):
    keys = {
        "model__flavor": "hf",
        "model__hf_assets_path": model,
        "training__seq_len": 512,
        "training__local_batch_size": 1,
        "rl__kl_coef": 0.1,
        "rollout__temperature": 0.6,
        "rollout__save_debug_train_data": TRAINED,
        "fault_tolerance__min_replica_size": layout["groups"],
    }
    with TrainerRun(folder, steps=2, forked=True, **layout, **keys) as run:
        run.env["PROBE_GRADIENTS"] = "1"
        run.env |= LOGGED if "compile__enable" in layout else {}
        run.start_all(host_args=BATCH)
        for group in range(run.groups):
            assert run.wait_exit(f"trainer-{group}", 240) == [0] * run.ranks, run.logs()
        if "compile__enable" in layout:
            assert_compiled_in_the_warm_up_alone(folder.glob("*.log"))
        return run


def assert_first_step_is_that_of_padded_rows(run, path, tolerance=1e-5, kind="tis"):
    """The KL term has no gradient yet, because the policy equals the reference. `kind` clips
    against the engine; a job that does not has the gradient of tis."""
    spec = build_model_spec("qwen3", "hf", str(path))
    model, dump = spec.model.build(), trained(run.run.path, 1)
    model.init_states()
    load_hf_weights([model], spec.state_dict_adapter(spec.model, None), str(path))
    batch = made_up_batch(1, 0, [0], samples=3, longest=500)
    loss = PolicyLoss.Config(kind=kind, temperature=0.6, on_policy=True, record=True).build()
    logprobs = np.zeros(batch.n_tokens)
    (rows,) = micro_batches(batch, np.arange(3), rows=3, length=row_length(batch), count=1)
    logits, labels = model(rows.input_BS), rows.labels_BSC
    targets, mask = labels[..., [TARGET]].long().clamp(min=0), labels[..., WEIGHT] > 0
    own = (logits.detach() / 0.6).log_softmax(-1).gather(-1, targets)[..., 0]
    log_ratios = mask * (own - labels[..., INFERENCE_LOGPROB])
    labels[..., SAMPLE_LOG_RATIO] = (log_ratios.sum(1) / mask.sum(1))[:, None]
    loss(logits, labels)[0].backward()
    rows.scatter(batch, loss.take_logprobs(), logprobs)
    norm = torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
    expected = torch.cat([p.grad.flatten() for p in model.parameters()]).numpy()
    error = np.linalg.norm(gradient(run.run.path) - expected)
    assert error < tolerance * np.linalg.norm(expected)
    np.testing.assert_allclose(dump.arrays["policy_logprobs"], logprobs, atol=10 * tolerance)
    assert run.metrics()[0]["grad_norm"] == pytest.approx(float(norm), rel=10 * tolerance)
    assert run.metrics()[0]["kl/mean"] == pytest.approx(0, abs=1e-9)
    assert run.metrics()[1]["kl/mean"] > 0


def tiny(folder, tied):
    return make_tiny_model(folder / "model", 0, TinySpec(tie_word_embeddings=tied))


BFLOAT16 = {"training__mixed_precision_param": "bfloat16"}
SETTINGS = {
    "bfloat16_fsdp": {"groups": 1, "ranks": 2, **BFLOAT16},
    "bfloat16_tp": TP | BFLOAT16,
    "partial_dtensor": TP | {"parallelism__spmd_backend": "partial_dtensor"},
    "full_dtensor": {"groups": 1, "ranks": 2, "parallelism__spmd_backend": "full_dtensor"},
    "compiled_tp": TP | {"compile__enable": True, "compile__backend": "aot_eager"},
    "compiled": {
        "groups": 1,
        "compile__enable": True,
        "compile__backend": "aot_eager",
        "activation_checkpoint__mode": "full",
    },
}
