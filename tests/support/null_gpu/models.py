"""The dimensions of published models. A trace needs no weights."""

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
PROCESSOR = {
    "processor_class": "Qwen2_5_VLProcessor",
    "image_processor_type": "Qwen2VLImageProcessor",
    "min_pixels": 3136,
    "max_pixels": 12845056,
}


def write(folder, name, **changes):
    """Make a model folder without weights or a tokenizer. `NAME:N` has N layers."""
    name, _, layers = name.partition(":")
    config = MODELS[name] | ({"num_hidden_layers": int(layers)} if layers else {}) | changes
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
