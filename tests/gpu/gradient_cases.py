"""A small model and a batch for each code path, and transformers' gradient for them on the CPU."""

import json
import shutil

import numpy as np
import torch
import transformers
from image_batches import ImageBatch, store
from safetensors.torch import load_file, save_file
from sealed_batches import sealed
from vision_models import VOCABULARY, Reference, make_vision_model
from wrapped_models import CONFIGS

from torchtitan_rl_ft.cli.commands.smoke.models import make_model

SIZES = {
    "training.seq_len": 512,
    "training.local_batch_size": 2,  # so that there are micro-batches of several lengths
    "rollout.max_prompt_tokens": 256,
    "rollout.max_response_tokens": 256,
}


class TextCase:
    """Groups of responses that share a prompt, and span several blocks of attention."""

    auto = transformers.AutoModelForCausalLM

    def __init__(self, folder, kind):
        self.folder = make_model(folder / "model", kind)
        self.keys = SIZES | {"model.hf_assets_path": str(self.folder)}
        file = self.folder / "model.safetensors"  # in bfloat16, as models are released
        save_file(
            {name: t.bfloat16() for name, t in load_file(file).items()}, file, {"format": "pt"}
        )
        rng, self.samples = np.random.default_rng(0), []
        for size in (3, 40, 140, 250):
            prompt = [1, *rng.integers(3, 16, size).tolist()]
            for length in (1, 7, 30, 90, 130, 200):
                self.samples.append((prompt, rng.integers(3, 16, length).tolist()))

    def load(self, dtype, folder=None):
        eager = {"attn_implementation": "eager", "experts_implementation": "eager"}
        model = self.auto.from_pretrained(folder or self.folder, dtype=dtype, **eager)
        model.lm_head.register_forward_hook(lambda _, inputs, logits: logits.float())
        return model

    def trained(self, model):
        return dict(model.named_parameters())

    def logprobs(self, model):
        """Those of each sample's response."""
        for prompt, response in self.samples:
            logits = model(torch.tensor([prompt + response]), use_cache=False).logits
            yield logits[0, len(prompt) - 1 : -1].log_softmax(-1)[range(len(response)), response]

    def batch(self):
        """As if an engine in float32 had sampled it."""
        with torch.no_grad():
            logprobs = list(self.logprobs(self.load(torch.float32)))
        pairs = enumerate(zip(self.samples, logprobs, strict=True))
        return sealed([(*sample, (-0.95) ** i, each.tolist()) for i, (sample, each) in pairs])

    def theirs(self, batch, dtype):
        """GRPO's gradient while no ratio is clipped. The samples are summed in float32."""
        model, arrays = self.load(dtype), batch.arrays
        trained, mask = self.trained(model), arrays["loss_mask"] > 0
        total = {name: torch.zeros(p.shape) for name, p in trained.items()}
        sampled, start = torch.from_numpy(arrays["logprobs"][mask]), 0
        for logprobs, advantage in zip(self.logprobs(model), arrays["advantages"], strict=True):
            ratios = (logprobs - sampled[start : start + len(logprobs)]).exp()
            loss, start = -float(advantage) * ratios.sum() / len(sampled), start + len(logprobs)
            for name, gradient in torch.autograd.grad(loss, trained).items():
                total[name] += gradient
        return total

    def ours(self, file):
        """Load the gradients as a model's weights, which gives them transformers' layout."""
        (folder := file.with_suffix("")).mkdir()
        shutil.copy(self.folder / "config.json", folder)
        (folder / "model.safetensors").symlink_to(file)
        return {
            name: p.detach() for name, p in self.trained(self.load(torch.float32, folder)).items()
        }


class LoraCase(TextCase):
    RANK, ALPHA = 8, 16

    def __init__(self, folder, kind):
        super().__init__(folder, kind)
        generator, self.factors = torch.Generator().manual_seed(0), {}
        for name, weight in load_file(self.folder / "model.safetensors").items():
            if name.endswith("_proj.weight"):
                shapes = {"A": (self.RANK, weight.shape[1]), "B": (weight.shape[0], self.RANK)}
                for side, shape in shapes.items():
                    factor = 0.05 * torch.randn(shape, generator=generator)
                    self.factors[name.replace("weight", f"lora_{side}")] = factor.bfloat16().float()
        (adapter := folder / "adapter").mkdir()
        stored = {f"base_model.model.{name}.weight": t for name, t in self.factors.items()}
        save_file(stored, adapter / "adapter_model.safetensors")
        config = {"peft_type": "LORA", "r": self.RANK, "lora_alpha": self.ALPHA}
        (adapter / "adapter_config.json").write_text(json.dumps(config))
        self.keys["lora.adapter_path"] = str(adapter)

    def load(self, dtype, folder=None):
        def adapt(linear, inputs, output):
            return output + self.ALPHA / self.RANK * (inputs[0] @ linear.lora_A.T @ linear.lora_B.T)

        model = super().load(dtype).requires_grad_(False)
        for name, factor in self.factors.items():
            path, _, side = name.rpartition(".")
            linear = model.get_submodule(path)
            linear.register_parameter(side, torch.nn.Parameter(factor.to(dtype)))
            if side == "lora_A":
                linear.register_forward_hook(adapt)
        return model

    def trained(self, model):
        return {name: model.get_parameter(name) for name in self.factors}

    def ours(self, file):
        return load_file(file)


class ImageCase(TextCase):
    """Qwen3-VL, which adds features to several layers. Its tower is not trained."""

    auto = transformers.AutoModelForImageTextToText

    def __init__(self, folder, kind):
        text = CONFIGS["qwen3_vl"]["text_config"] | {"vocab_size": VOCABULARY, "head_dim": 128}
        text["rope_scaling"] = text["rope_scaling"] | {"mrope_section": [24, 20, 20]}
        self.folder = make_vision_model(folder / "model", "qwen3_vl", text_config=text)
        self.keys = SIZES | {"model.hf_assets_path": str(self.folder)}
        self._images, self._reference = ImageBatch(self.folder), Reference(self.folder)
        store(folder / "images")

    def trained(self, model):
        return {name: p for name, p in model.named_parameters() if ".visual." not in name}

    def logprobs(self, model):
        self._reference.model = model
        return (self._reference.logprobs(*case) for case in self._images.cases)

    def batch(self):
        return self._images.batch


def make_case(folder, kind):
    return {"lora": LoraCase, "images": ImageCase}.get(kind, TextCase)(folder, kind)
