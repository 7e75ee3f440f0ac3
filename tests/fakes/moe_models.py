"""A tiny random Qwen3-MoE, written by transformers."""

import torch
from hf_models import save_random
from transformers import Qwen3MoeConfig, Qwen3MoeForCausalLM

# With more than ten experts, the order of their names is not that of their numbers.
FIELDS = {
    "architectures": ["Qwen3MoeForCausalLM"],
    "model_type": "qwen3_moe",
    "vocab_size": 16,
    "hidden_size": 48,
    "intermediate_size": 64,
    "moe_intermediate_size": 32,
    "num_hidden_layers": 2,
    "num_attention_heads": 4,
    "num_key_value_heads": 2,
    "head_dim": 16,
    "num_experts": 12,
    "num_experts_per_tok": 3,
    "norm_topk_prob": True,
    "decoder_sparse_step": 1,
    "mlp_only_layers": [],
    "output_router_logits": False,
    "router_aux_loss_coef": 0.001,
    "max_position_embeddings": 512,
    "max_window_layers": 2,
    "sliding_window": None,
    "use_sliding_window": False,
    "rope_scaling": None,
    "rope_theta": 1e6,
    "tie_word_embeddings": False,
    "bos_token_id": 1,
    "eos_token_id": 2,
}


def make_moe(folder, *, like_the_hub=True, **changes):
    """`like_the_hub`: bfloat16 shards and a config in the layout of transformers 4."""
    fields = FIELDS | changes
    torch.manual_seed(0)
    model = Qwen3MoeForCausalLM(Qwen3MoeConfig(**fields))
    return save_random(model, folder, fields, like_the_hub, "100KB")
