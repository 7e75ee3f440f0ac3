"""The plain loop's training: a GRPO step of transformers, as TRL's GRPOTrainer computes it.

These are the defaults of TRL 1.21.1:

* The weights are float32, also those of a frozen base, and autocast computes in bfloat16.
* Every layer is recomputed, attention is SDPA, and nothing is compiled.
* A micro-batch has 8 samples, which are sorted by length. Prompts are padded on the left and
  responses on the right, each to a multiple of 128.
* TRL's fused output layer gives log-probs and entropies, without the whole logits.
* The loss is DAPO's, weighted by each sample's ratio to the engine's log-probs. There is no
  reference model, and no extra pass for old log-probs.
* Gradients are clipped to norm 1, and AdamW is fused.
"""

from __future__ import annotations

import gc
from collections.abc import Sequence
from typing import Any, NamedTuple

import torch
from peft import LoraConfig, get_peft_model
from torch import Tensor
from torch.nn.attention import SDPBackend, sdpa_kernel
from transformers import AutoModelForCausalLM
from trl.trainer.utils import add_fused_lm_head

from benchmarks.gpu_step.loads import LEARNING_RATE, Task
from benchmarks.gpu_step.plain_engine import Sample

ROWS, CLIP, MAX_SAMPLE_RATIO, MAX_NORM = 8, 0.2, 3.0, 1.0
IGNORED = -100


class MicroBatch(NamedTuple):
    """One sample in each row. All but `advantages` have a column for each position."""

    ids: Tensor
    mask: Tensor
    labels: Tensor
    logprobs: Tensor
    advantages: Tensor


class Trainer:
    """With `liger`, it has Liger's layers and bfloat16 weights, and recomputes nothing. It then
    pads only on the right, so attention needs no mask."""

    MULTIPLE = 128

    def __init__(self, task: Task, *, liger: bool) -> None:
        gc.collect()
        self._liger, self._device = liger, "cuda" if task.on_gpu else "cpu"
        self.rows = task.load.liger_rows if liger else ROWS
        if task.on_gpu:
            torch.cuda.empty_cache()
            torch.cuda.reset_peak_memory_stats()
            torch.backends.cuda.enable_cudnn_sdp(_cudnn_attends())
        dtype = torch.bfloat16 if liger else torch.float32
        model: Any = AutoModelForCausalLM.from_pretrained(
            task.model, dtype=dtype, device_map=self._device
        )
        if liger:
            from liger_kernel.transformers import _apply_liger_kernel_to_instance

            _apply_liger_kernel_to_instance(model, fused_linear_cross_entropy=False)
        else:
            model.gradient_checkpointing_enable({"use_reentrant": False})
        add_fused_lm_head(model, outputs=("log_probs", "entropy"))
        if rank := task.load.lora_rank:  # this puts the adapter into `model`
            get_peft_model(
                model, LoraConfig(r=rank, lora_alpha=2 * rank, target_modules="all-linear")
            )
        self._model = model.train()
        self._trained = [p for p in model.parameters() if p.requires_grad]
        self._optimizer = torch.optim.AdamW(
            self._trained, LEARNING_RATE, weight_decay=0, fused=True
        )

    def micro_batches(self, samples: Sequence[Sample]) -> list[MicroBatch]:
        prompt_width = 0 if self._liger else self._padded(max(len(s.prompt) for s in samples))
        ordered = sorted(samples, key=lambda sample: len(sample.response))
        firsts = range(0, len(ordered), self.rows)
        return [self._rows(ordered[i : i + self.rows], prompt_width) for i in firsts]

    def _padded(self, tokens: int) -> int:
        return tokens + -tokens % self.MULTIPLE

    def _rows(self, samples: Sequence[Sample], prompt_width: int) -> MicroBatch:
        starts = [max(prompt_width, len(s.prompt)) for s in samples]
        ends = [start + len(s.response) for start, s in zip(starts, samples, strict=True)]
        ids = torch.zeros(len(samples), self._padded(max(ends)), dtype=torch.long)
        mask, labels = torch.zeros_like(ids), torch.full_like(ids, IGNORED)
        logprobs = torch.zeros(ids.shape)
        for row, (sample, start, end) in enumerate(zip(samples, starts, ends, strict=True)):
            first = start - len(sample.prompt)
            ids[row, first:end] = torch.tensor(sample.prompt + sample.response)
            mask[row, first:end] = 1
            labels[row, start:end] = ids[row, start:end]
            logprobs[row, start:end] = torch.tensor(sample.logprobs)
        advantages = torch.tensor([[sample.advantage] for sample in samples])
        return MicroBatch(*(t.to(self._device) for t in (ids, mask, labels, logprobs, advantages)))

    def passes(self, batch: Sequence[MicroBatch]) -> float:
        """Compute the gradients, and return the mean gap to the engine's log-probs."""
        tokens = torch.stack([(rows.labels != IGNORED).sum() for rows in batch]).sum()
        gap = torch.zeros((), device=self._device)
        for rows in batch:
            mask = None if self._liger else rows.mask
            with torch.autocast(self._device, torch.bfloat16):
                logprobs = self._model(
                    input_ids=rows.ids, attention_mask=mask, labels=rows.labels, fused_lm_head=True
                ).log_probs
            trained = rows.labels[:, 1:] != IGNORED
            gaps = (logprobs.detach() - rows.logprobs[:, 1:]) * trained
            weights = gaps.sum(1, keepdim=True).exp()
            weights = weights.masked_fill(weights > MAX_SAMPLE_RATIO, 0)
            ratios = (logprobs - logprobs.detach()).exp()
            clipped = ratios.clamp(1 - CLIP, 1 + CLIP)
            gains = torch.min(ratios * rows.advantages, clipped * rows.advantages)
            (-(gains * weights * trained).sum() / tokens).backward()
            gap += gaps.abs().sum()
        return float(gap / tokens)

    def update(self) -> None:
        torch.nn.utils.clip_grad_norm_(self._trained, MAX_NORM)
        self._optimizer.step()
        self._optimizer.zero_grad()

    @torch.no_grad()
    def weights(self) -> list[tuple[str, Tensor]]:
        """Return the weights in bfloat16, with the adapter merged into them. They are views of one
        buffer, so the engine opens a single handle."""
        named = {name: p for name, p in self._model.named_parameters() if ".lora_" not in name}
        sizes = [p.numel() for p in named.values()]
        buffer = torch.empty(sum(sizes), dtype=torch.bfloat16, device=self._device)
        found = []
        for (name, weight), part in zip(named.items(), buffer.split(sizes), strict=True):
            layer, adapted, _ = name.partition(".base_layer.")
            merged = weight
            if adapted:
                merged = weight + self._model.get_submodule(layer).get_delta_weight("default")
            found.append((name.replace(".base_layer.", "."), part.view_as(weight).copy_(merged)))
        self.synchronize()
        return found

    def synchronize(self) -> None:
        if self._device == "cuda":
            torch.cuda.synchronize()

    def settings(self) -> dict[str, Any]:
        """What the result records about this trainer."""
        found: dict[str, Any] = {"micro_batch": self.rows}
        if self._device == "cuda":
            found["peak_gib"] = round(torch.cuda.max_memory_reserved() / 2**30, 1)
            found["cudnn_attention"] = torch.backends.cuda.cudnn_sdp_enabled()
        return found


def _cudnn_attends() -> bool:
    """SDPA prefers cuDNN on recent GPUs, and fails if the host's cuDNN does not suit torch."""
    x = torch.ones(2, 2, 128, 128, dtype=torch.bfloat16, device="cuda", requires_grad=True)
    try:
        with sdpa_kernel(SDPBackend.CUDNN_ATTENTION):
            torch.nn.functional.scaled_dot_product_attention(
                x, x, x, x[0, 0].detach()
            ).sum().backward()
    except RuntimeError as e:
        print(f"attention does without cuDNN: {e}")
        return False
    return True
