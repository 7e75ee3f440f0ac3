"""A batch with images, as the trainer gets it and as transformers does."""

import itertools

import numpy as np
import torch
from sealed_batches import sealed
from vision_models import Reference, picture, png

from torchtitan_rl_ft.journal.views import prefix_views
from torchtitan_rl_ft.models.images.marks import Mark, digest_of
from torchtitan_rl_ft.models.images.packs import PackWriter
from torchtitan_rl_ft.models.vision import vision_of
from torchtitan_rl_ft.trainer.losses.packing import pack, plan_micro_batches, round_up

PICTURES = WIDE, OTHER, TALL = picture(0, 43, 21), picture(1, 43, 21), picture(2, 17, 50)
PROMPTS = [(WIDE, "Why?"), (OTHER, "Why?"), (WIDE, "or", TALL), ("Is", TALL, WIDE, "?"), ("Why?",)]


def store(folder, pictures=PICTURES):
    folder.mkdir(parents=True, exist_ok=True)
    with open(folder / "test.pack", "wb") as file:
        writer = PackWriter(file)
        for image in pictures:
            writer.add(png(image))
        writer.finish()
    return folder


class ImageBatch:
    """Two responses to each prompt. One of them holds the model's image token."""

    def __init__(self, folder, prompts=PROMPTS, max_pixels=1 << 20):
        self.reference, vision = Reference(folder, max_pixels), vision_of(folder)
        token, samples = self.reference.model.config.image_token_id, []
        self.cases = list(itertools.product(prompts, ([40, token, 41, 2], [40, 77, 2])))
        for i, (parts, response) in enumerate(self.cases):
            ids = self.reference.inputs(*parts)["input_ids"][0].numpy()
            marks = [Mark(digest_of(png(p)), *p.size) for p in parts if not isinstance(p, str)]
            ids[ids == token] = [n for m in marks for n in vision.tokens(m, max_pixels).ids()]
            logprobs = self.reference.logprobs(parts, response).tolist()
            samples.append((ids, response, (-0.9) ** i, logprobs))
        self.batch = sealed(samples)
        (order,) = prefix_views(self.batch, np.arange(len(samples)), 1)
        (branches,) = plan_micro_batches(self.batch, order, 1024)
        length = round_up(pack(self.batch, branches, 1024).n_tokens + 1, 8)
        self.row = pack(self.batch, branches, length)

    def logprobs(self, reference=None):
        """transformers' log-probs, in the order of the row."""
        reference = reference or self.reference
        return torch.cat([reference.logprobs(*self.cases[i]) for i in self.row.samples])

    def gradients(self):
        """transformers' policy gradient for the decoder and the output layer."""
        arrays, model = self.batch.arrays, self.reference.model
        model.zero_grad()
        for case, advantage in zip(self.cases, arrays["advantages"], strict=True):
            weight = float(advantage / arrays["loss_mask"].sum())
            (-weight * self.reference.logprobs(*case).sum()).backward()
        return [
            p.grad for p in torch.nn.ModuleList([model.get_decoder(), model.lm_head]).parameters()
        ]


def assert_same_gradients(found, expected, tolerance=1e-3):
    for i, (ours, theirs) in enumerate(zip(found, expected, strict=True)):
        assert (ours - theirs).norm() < tolerance * theirs.norm(), i
