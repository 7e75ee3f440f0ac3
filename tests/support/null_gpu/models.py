"""The dimensions of published models. A trace needs no weights."""

import copy
import json
import math
import struct
from pathlib import Path

FILES = 12


def _decoder(model_class, model_type, vocabulary, sizes, tied, **more):
    names = ("hidden_size", "intermediate_size", "num_hidden_layers")
    names += ("num_attention_heads", "num_key_value_heads", "head_dim")
    return {
        "architectures": [f"{model_class}ForCausalLM"],
        "model_type": model_type,
        "vocab_size": vocabulary,
        "tie_word_embeddings": tied,
        "max_position_embeddings": 40960,
        "rms_norm_eps": 1e-6,
        "torch_dtype": "bfloat16",
        **dict(zip(names, sizes, strict=True)),
        **more,
    }


def _qwen3(*sizes, tied=False):
    return _decoder("Qwen3", "qwen3", 151936, (*sizes, 8, 128), tied, rope_theta=1e6)


def _llama(vocabulary, *sizes, tied=False):
    return _decoder("Llama", "llama", vocabulary, sizes, tied, rope_theta=5e5)


def _sigmoid_experts(*, count, active, width, shared, dense):
    return {
        **{"n_routed_experts": count, "num_experts_per_tok": active, "n_shared_experts": shared},
        **{"moe_intermediate_size": width, "first_k_dense_replace": dense, "rope_theta": 1e6},
        **{"n_group": 1, "topk_group": 1, "topk_method": "noaux_tc", "routed_scaling_factor": 1.8},
        **{"scoring_func": "sigmoid", "moe_layer_freq": 1},
    }


def _gemma4(sizes, **more):
    """By default, every sixth layer has full attention."""
    text = _decoder("Gemma4", "gemma4_text", 262144, sizes, tied=True, **more)
    text |= {"global_head_dim": 512, "attention_k_eq_v": True, "sliding_window": 1024}
    text |= {"final_logit_softcapping": 30.0, "hidden_size_per_layer_input": 0}
    outer = {"architectures": ["Gemma4ForConditionalGeneration"], "model_type": "gemma4"}
    return outer | {"text_config": text, "torch_dtype": "bfloat16"}


MODELS = {
    "tiny": _qwen3(256, 512, 2, 16, tied=True),
    "qwen3-0.6b": _qwen3(1024, 3072, 28, 16, tied=True),
    "qwen3-1.7b": _qwen3(2048, 6144, 28, 16, tied=True),
    "qwen3-4b": _qwen3(2560, 9728, 36, 32, tied=True),
    "qwen3-8b": _qwen3(4096, 12288, 36, 32),
    "qwen3-14b": _qwen3(5120, 17408, 40, 40),
    "qwen3-32b": _qwen3(5120, 25600, 64, 64),
    "smollm2-135m": _llama(49152, 576, 1536, 30, 9, 3, 64, tied=True),
    "llama-3b": _llama(128256, 3072, 8192, 28, 24, 8, 128, tied=True),
    "llama-8b": _llama(128256, 4096, 14336, 32, 32, 8, 128),
    "smollm3-3b": _decoder("SmolLM3", "smollm3", 128256, (2048, 11008, 36, 16, 4, 128), tied=True),
    "glm4-9b": _decoder("Glm4", "glm4", 151552, (4096, 13696, 40, 32, 2, 128), tied=False),
    "qwen3-30b-a3b": _decoder(
        "Qwen3Moe",
        "qwen3_moe",
        151936,
        (2048, 6144, 48, 32, 4, 128),
        tied=False,
        rope_theta=1e6,
        num_experts=128,
        num_experts_per_tok=8,
        moe_intermediate_size=768,
        norm_topk_prob=True,
    ),
    "qwen3.5-4b": _decoder(
        "Qwen3_5",
        "qwen3_5_text",
        248320,
        (2560, 9216, 32, 16, 4, 256),
        tied=True,
        full_attention_interval=4,
        linear_conv_kernel_dim=4,
        linear_key_head_dim=128,
        linear_value_head_dim=128,
        linear_num_key_heads=16,
        linear_num_value_heads=32,
        rope_parameters={
            "rope_type": "default",
            "rope_theta": 1e7,
            "partial_rotary_factor": 0.25,
            "mrope_interleaved": True,
            "mrope_section": [11, 11, 10],
        },
    ),
    "qwen2.5-vl-3b": {
        "architectures": ["Qwen2_5_VLForConditionalGeneration"],
        "model_type": "qwen2_5_vl",
        **{"vocab_size": 151936, "hidden_size": 2048, "intermediate_size": 11008},
        **{"num_hidden_layers": 36, "num_attention_heads": 16, "num_key_value_heads": 2},
        **{"max_position_embeddings": 128000, "sliding_window": 32768, "use_sliding_window": False},
        **{"tie_word_embeddings": True, "torch_dtype": "bfloat16", "rms_norm_eps": 1e-6},
        **{"rope_theta": 1e6, "rope_scaling": {"type": "mrope", "mrope_section": [16, 24, 24]}},
        # The ids of vision_models.py's tokenizer.
        **{"vision_start_token_id": 3, "vision_end_token_id": 4},
        **{"image_token_id": 5, "video_token_id": 6},
        "vision_config": {"hidden_size": 1280, "out_hidden_size": 2048, "tokens_per_second": 2},
    },
}
MODELS["qwen3-235b-a22b"] = MODELS["qwen3-30b-a3b"] | {
    "hidden_size": 4096,
    "intermediate_size": 12288,
    "num_hidden_layers": 94,
    "num_attention_heads": 64,
    "moe_intermediate_size": 1536,
}
MODELS["qwen3.5-35b-a3b"] = MODELS["qwen3.5-4b"] | {
    **_decoder("Qwen3_5Moe", "qwen3_5_moe_text", 248320, (2048, None, 40, 16, 2, 256), tied=False),
    **{"num_experts": 256, "num_experts_per_tok": 8},
    **{"moe_intermediate_size": 512, "shared_expert_intermediate_size": 512},
}
del MODELS["qwen3.5-35b-a3b"]["intermediate_size"]
MODELS["glm-4.7-flash"] = {
    **_decoder("Glm4MoeLite", "glm4_moe_lite", 154880, (2048, 10240, 47, 20, 20, 64), tied=False),
    **_sigmoid_experts(count=64, active=4, width=1536, shared=1, dense=1),
    **{"q_lora_rank": 768, "kv_lora_rank": 512, "v_head_dim": 256},
    **{"qk_nope_head_dim": 192, "qk_rope_head_dim": 64},
}
MODELS["moonlight-16b"] = {
    **_decoder("DeepseekV3", "deepseek_v3", 163840, (2048, 11264, 27, 16, 16, 64), tied=False),
    **_sigmoid_experts(count=64, active=6, width=1408, shared=2, dense=1),
    **{"q_lora_rank": None, "kv_lora_rank": 512, "v_head_dim": 128},
    **{"qk_nope_head_dim": 128, "qk_rope_head_dim": 64},
}
MODELS["glm-4.5-air"] = {
    **_decoder("Glm4Moe", "glm4_moe", 151552, (4096, 10944, 46, 96, 8, 128), tied=False),
    **_sigmoid_experts(count=128, active=8, width=1408, shared=1, dense=1),
    **{"attention_bias": True, "partial_rotary_factor": 0.5},
}
MODELS["gemma4-31b"] = _gemma4((5376, 21504, 60, 32, 16, 256), num_global_key_value_heads=4)
MODELS["gemma4-26b-a4b"] = _gemma4(
    (2816, 2112, 30, 16, 8, 256),
    num_global_key_value_heads=2,
    enable_moe_block=True,
    num_experts=128,
    top_k_experts=8,
    moe_intermediate_size=704,
)
PROCESSOR = {
    "processor_class": "Qwen2_5_VLProcessor",
    "image_processor_type": "Qwen2VLImageProcessor",
    "min_pixels": 3136,
    "max_pixels": 12845056,
}


def write(folder, name, **changes):
    """Make a model folder without weights or a tokenizer. `NAME:N` has N layers."""
    name, _, layers = name.partition(":")
    config = copy.deepcopy(MODELS[name])
    if layers:
        config.get("text_config", config)["num_hidden_layers"] = int(layers)
    config |= changes
    path = Path(folder, name)
    path.mkdir(parents=True, exist_ok=True)
    (path / "config.json").write_text(json.dumps(config))
    if "vision_config" in config:
        (path / "preprocessor_config.json").write_text(json.dumps(PROCESSOR))
    return path


def write_weights(folder, shapes):
    """Sparse files of zeros in bfloat16. One file for all may be too large to map."""
    for part in range(FILES):
        _write_zeros(folder / f"model-{part}.safetensors", list(shapes.items())[part::FILES])


def write_index(folder, shapes):
    """For the files of `write_weights`."""
    files = {name: f"model-{i % FILES}.safetensors" for i, name in enumerate(shapes)}
    (folder / "model.safetensors.index.json").write_text(json.dumps({"weight_map": files}))


def _write_zeros(path, shapes):
    header, end = {}, 0
    for name, shape in shapes:
        start, end = end, end + 2 * math.prod(shape)
        header[name] = {"dtype": "BF16", "shape": shape, "data_offsets": [start, end]}
    text = json.dumps(header).encode()
    text += b" " * (-len(text) % 8)
    with path.open("wb") as file:
        file.write(struct.pack("<Q", len(text)) + text)
        file.truncate(file.tell() + end)
