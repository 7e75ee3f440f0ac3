"""The cases of fakes/split_rows.py, by their number of ranks."""

from dataclasses import dataclass, field


@dataclass
class Case:
    model: str = "4-2"  # a family, or the tiny model with so many query and key-value heads
    degree: int = 2
    parallelism: dict = field(default_factory=dict)
    loss: dict = field(default_factory=dict)
    checkpointing: str = "none"
    compiler: str = ""
    flex: bool = False


FAMILIES = ("llama2", "llama3", "qwen2-yarn", "moe", "gemma3", "mistral", "olmo2", "phi3-longrope")
FAMILIES += ("glm4", "ministral3", "seed_oss", "smollm3")
TENSOR, EXPERTS = {"tensor_parallel_degree": 2}, {"expert_parallel_degree": 2}
CORRECTED = {"kind": "gspo", "truncated": True, "score_centering": True, "max_sample_ratio": 1.5}
CASES = {
    2: {
        **{model: Case(model) for model in ("4-2", "9-3", "1-1", *FAMILIES)},
        "gspo": Case(loss={"kind": "gspo", "temperature": 0.6}),
        "later-update": Case(loss={"kind": "gspo", "decoupled": True}),
        "kl-entropy": Case(loss={"kind": "cispo", "kl_coef": 0.1, "entropy_coef": 0.1}),
        "trust-region": Case(loss={"kind": "gspo", "decoupled": True, "trust_region": 0.02}),
        "corrected": Case(loss=CORRECTED),
        "teacher": Case(loss={"teacher_coef": 0.5, "temperature": 0.6}),
        "own-loss": Case(loss={"function": "split_rows:squared"}),
        "full": Case("gemma3", checkpointing="full"),
        "selective": Case("9-3", checkpointing="selective"),
        "experts": Case("moe", parallelism=EXPERTS, checkpointing="full"),
        "full_dtensor": Case(parallelism={"spmd_backend": "full_dtensor"}),
        "flex": Case("9-3", flex=True),
        "flex-window": Case("gemma3", flex=True),
        "flex-compiled": Case("9-3", flex=True, compiler="aot_eager"),
        "compiled": Case("9-3", checkpointing="full", compiler="aot_eager"),
        "compiled-wrapped": Case("mistral", compiler="aot_eager"),
    },
    3: {"4-2": Case(degree=3)},
    4: {
        "14-2": Case("14-2", degree=4),
        "tensor": Case(parallelism=TENSOR, loss={"kind": "gspo"}),
        "tensor-corrected": Case(parallelism=TENSOR, loss=CORRECTED),
        "tensor-experts": Case("moe", parallelism=TENSOR | EXPERTS),
        "partial_dtensor": Case(parallelism=TENSOR | {"spmd_backend": "partial_dtensor"}),
    },
}
