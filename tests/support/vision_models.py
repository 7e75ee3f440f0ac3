"""Tiny random models that take images, and what transformers computes with them.

A token covers 8 x 8 pixels. The Qwen models take 4 to 64 tokens for an image, and SmolVLM 16.
"""

import io
import json

import numpy as np
import torch
import transformers
from PIL import Image
from tokenizers import Tokenizer, decoders, models, pre_tokenizers
from wrapped_models import CONFIGS, make_wrapped

FAMILIES = ("qwen3_5", "qwen3_5_moe", "qwen3_vl", "qwen2_5_vl", "idefics3")
UNIT = 8
VOCABULARY = 272
QWEN_TOKENS = [
    f"<|{name}|>"
    for name in "endoftext im_start im_end vision_start vision_end image_pad video_pad".split()  # noqa: SIM905
]
SMOL_TOKENS = [
    *("<|endoftext|>", "<|im_start|>", "<end_of_utterance>"),
    *("<fake_token_around_image>", "<global-img>", "<image>", "<|im_end|>"),
]
IMAGE_TOKEN = 5
"""In all families. Token 2 ends a response, and each byte has a token."""

PARTS = (
    "{% if m.content is string %}{{ m.content }}{% else %}{% for part in m.content %}"
    "{{ 'IMAGE' if part.type == 'image' else part.text }}{% endfor %}{% endif %}"
)
QWEN_TEMPLATE = (
    "{% for m in messages %}<|im_start|>{{ m.role }}\n"
    + PARTS.replace("IMAGE", "<|vision_start|><|image_pad|><|vision_end|>")
    + "<|im_end|>\n{% endfor %}{% if add_generation_prompt %}<|im_start|>assistant\n{% endif %}"
)
SMOL_TEMPLATE = (
    "<|im_start|>{% for m in messages %}{{ m.role | capitalize }}"
    "{{ ':' if m.content is not string and m.content[0].type == 'image' else ': ' }}"
    + PARTS.replace("IMAGE", "<image>")
    + "<end_of_utterance>\n{% endfor %}{% if add_generation_prompt %}Assistant:{% endif %}"
)


def make_vision_model(folder, family, **changes):
    """`folder` must not exist. `changes` replace fields of config.json."""
    smol, fields = family == "idefics3", {"vocab_size": VOCABULARY}
    if text := CONFIGS[family].get("text_config"):
        fields = {"text_config": text | fields}
    if not smol:
        fields |= {"vision_start_token_id": 3, "vision_end_token_id": 4, "video_token_id": 6}
    make_wrapped(folder, family, **fields | {"image_token_id": IMAGE_TOKEN} | changes)
    special, template = (SMOL_TOKENS, SMOL_TEMPLATE) if smol else (QWEN_TOKENS, QWEN_TEMPLATE)
    words = [*special, *sorted(pre_tokenizers.ByteLevel.alphabet())]
    words += [f"w{i}" for i in range(VOCABULARY - len(words))]
    tokenizer = Tokenizer(models.BPE({word: i for i, word in enumerate(words)}, []))
    tokenizer.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False)
    tokenizer.decoder = decoders.ByteLevel()
    tokenizer.add_special_tokens(special)
    tokenizer.save(str(folder / "tokenizer.json"))
    files = {
        "tokenizer_config.json": {
            "tokenizer_class": "GPT2Tokenizer" if smol else "Qwen2Tokenizer",
            "additional_special_tokens": special[1:],
            "bos_token": special[1] if smol else None,
            "eos_token": special[2],
            "pad_token": special[0],
            "chat_template": template,
        },
        "generation_config.json": {"eos_token_id": 2, "pad_token_id": 0},
    }
    if family.startswith("qwen3_5"):
        (folder / "chat_template.jinja").write_text(template)
    else:
        files["chat_template.json"] = {"chat_template": template}
    if family.startswith("qwen3"):
        size = {"size": {"shortest_edge": 16 * 16, "longest_edge": 64 * 64}}
        name = "preprocessor_config.json"
        files[name] = json.loads((folder / name).read_text()) | size
    for name, content in files.items():
        (folder / name).write_text(json.dumps(content))
    return folder


def picture(seed, width=40, height=24):
    """Random pixels."""
    return Image.fromarray(np.random.default_rng(seed).integers(0, 256, (height, width, 3), "u1"))


def png(image):
    image.save(out := io.BytesIO(), "PNG")
    return out.getvalue()


class Reference:
    """A model folder in transformers alone, in float32. SmolVLM gets one tile for an image."""

    def __init__(self, folder, max_pixels=None):
        self.model = transformers.AutoModelForImageTextToText.from_pretrained(
            folder, dtype=torch.float32, attn_implementation="eager", experts_implementation="eager"
        )
        self.processor = transformers.AutoProcessor.from_pretrained(folder)
        config, images = self.model.config, self.processor.image_processor
        if config.model_type == "idefics3":
            unit = config.vision_config.patch_size * config.scale_factor
            side = images.max_image_size["longest_edge"]
            side = int(min(side, (max_pixels or side**2) ** 0.5)) // unit
            self.processor.image_seq_len, tile = side**2, {"longest_edge": side * unit}
            self.options = {"do_image_splitting": False, "size": tile, "max_image_size": tile}
        else:
            least, most = images.size["shortest_edge"], images.size["longest_edge"]
            most = min(most, max_pixels or most)
            self.options = {"size": {"shortest_edge": least, "longest_edge": most}}

    def inputs(self, *parts):
        """The processor's output for a user's message of strings and PIL images."""
        content = [{"type": "text" if isinstance(p, str) else "image", "text": p} for p in parts]
        messages = [{"role": "user", "content": content}]
        text = self.processor.apply_chat_template(messages, add_generation_prompt=True)
        images = [p for p in parts if not isinstance(p, str)] or None
        return self.processor(text=text, images=images, return_tensors="pt", **self.options)

    def logprobs(self, parts, response):
        """Those of the token ids `response` to that message, with gradients. As in `generate`, an
        image token in the response is text."""
        inputs, response = dict(self.inputs(*parts)), torch.tensor([list(response)])
        length = response.shape[1]
        for name, value in (("input_ids", 0), ("attention_mask", 1), ("mm_token_type_ids", 0)):
            if name in inputs:
                inputs[name] = torch.nn.functional.pad(inputs[name], (0, length), value=value)
        ids = torch.cat([inputs["input_ids"][:, :-length], response], 1)
        self.model.model.rope_deltas = None  # Qwen keeps those of the last prompt with images
        with self.model.get_input_embeddings().register_forward_pre_hook(lambda *_: ids):
            logits = self.model(**inputs, logits_to_keep=length + 1, use_cache=False).logits
        return logits[0, :-1].log_softmax(-1).gather(1, response.T)[:, 0]
