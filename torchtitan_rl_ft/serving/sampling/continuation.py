"""Resumes a sample on another engine after the first one failed to finish it.

Engines draw token number p of a sequence from (seed, p). The prompt plus the tokens so far, with
the same seed, therefore yields the same continuation as long as the logits are equal.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Collection, Mapping, Sequence
from pathlib import Path
from typing import Any

from torchtitan_rl_ft.engines.image_files import ImageFiles
from torchtitan_rl_ft.engines.samples import Draft
from torchtitan_rl_ft.models.served_model import text_config
from torchtitan_rl_ft.samples import Column, GenerateRequest, Sample
from torchtitan_rl_ft.serving.sampling.progress import stream_limits

STATEFUL_PARAMETERS: Mapping[str, object] = {
    "frequency_penalty": 0.0,
    "presence_penalty": 0.0,
    "repetition_penalty": 1.0,
    "json_schema": None,
    "regex": None,
    "ebnf": None,
    "structural_tag": None,
    "stop_regex": None,
    "custom_params": None,
    "watermark": None,
}
"""Sampling parameters that depend on the whole output, with the values that turn them off. A second
engine would treat the tokens so far as prompt, so a sample that uses one restarts instead."""


ALWAYS_STOP = ("<|eom_id|>", "<|content_model_end_sampling|>", "<|ifm|im_end|>")
"""Tokens that SGLang treats as stop tokens for every model."""


def can_continue(sampling: Mapping[str, object]) -> bool:
    """Whether these sampling parameters allow resuming a partial sample."""
    return all(sampling.get(name) in (None, off) for name, off in STATEFUL_PARAMETERS.items())


def finish_if_complete(sample: Sample, request: GenerateRequest, stops: Collection[int]) -> None:
    """Mark a sample as finished if it needs no more tokens. SGLang checks neither stop tokens nor
    the length in the step in which it aborts a request."""
    if sample.finish_reason is not None or not sample.output_ids:
        return
    if sample.output_ids[-1] in _end_tokens(request, stops):
        sample.finish_reason = "stop"
    elif len(sample.output_ids) >= request.stop_rules().max_new_tokens:
        sample.finish_reason = "length"


def cut_at_end(draft: Draft, request: GenerateRequest, stops: Collection[int], new: int) -> int:
    """Remove what lies beyond the end of an aborted sample, and return the number of those tokens.
    With speculative decoding, the unchecked step adds several of the `new` tokens."""
    ids, ends = draft.output_ids, _end_tokens(request, stops)
    length = len(ids)
    for position in range(len(ids) - new, len(ids)):
        if ids[position] in ends:
            length = position + 1
            break
    return draft.cut(min(length, request.stop_rules().max_new_tokens))


def _end_tokens(request: GenerateRequest, stops: Collection[int]) -> Collection[int]:
    if request.sampling.get("ignore_eos"):
        return ()
    return {*stops, *(request.stop_rules().stop_token_ids or ())}


class _Input:
    """A prompt and the tokens that a sample has now. It is no copy, because a body lives as long as
    its request."""

    def __init__(self, prompt: list[int], output: Column) -> None:
        self._prompt, self._output, self._done = prompt, output, len(output)

    def tolist(self) -> list[int]:
        return self._prompt + self._output[: self._done].tolist()

    def __len__(self) -> int:
        return len(self._prompt) + self._done

    def __eq__(self, other: object) -> bool:
        return self.tolist() == other


def request_body(
    request: GenerateRequest,
    samples: Sequence[Sample],
    missing: Sequence[int],
    interval: int,
    stop_of: Callable[[int], Sequence[str]] | None = None,
    images: ImageFiles | None = None,
) -> dict[str, Any]:
    """SGLang's /generate body that completes the samples with the indices `missing`, in that order.

    Samples with seeds or earlier tokens go as a batch of single requests, because SGLang gives all
    samples of a request one seed. Otherwise the prompt is sent once. The response is streamed only
    if it can be longer than `interval`, the engine's number of tokens per message. `stop_of` gives
    the stop strings of a sample, in place of the request's. A prompt with `images` is always a
    batch, whose samples share the pixels.
    """
    sampling, rules = request.sampling, request.stop_rules()
    if request.partial_interval_tokens:
        needed, _ = stream_limits(request.partial_interval_tokens, interval)
        if needed < interval:
            interval = needed
            sampling = {**sampling, "stream_interval": needed}

    def parameters_of(index: int) -> dict[str, Any]:
        own = dict(sampling)
        if done := len(samples[index].output_ids):
            own["max_new_tokens"] = rules.max_new_tokens - done
            if rules.min_new_tokens:
                own["min_new_tokens"] = max(0, rules.min_new_tokens - done)
        if stop_of:
            own["stop"] = stop_of(index)
        if request.seeds is not None:
            own["sampling_seed"] = request.seeds[index]
        return own

    lengths = [len(samples[i].output_ids) for i in missing]
    if request.seeds is None and not any(lengths) and not images:
        ids: Any = request.input_ids
        parameters: Any = {**parameters_of(missing[0]), "n": len(missing)}
    else:
        ids = [_Input(request.input_ids, samples[i].output_ids) for i in missing]
        parameters = [parameters_of(i) for i in missing]
    body: dict[str, Any] = {"input_ids": ids, "sampling_params": parameters, "return_logprob": True}
    if images:
        body["image_data"] = images
    if request.score_from:
        body["logprob_start_len"] = request.score_from - 1
    body["stream"] = rules.max_new_tokens - min(lengths) > interval
    return body


def stop_tokens(model: Path) -> frozenset[int]:
    """The stop tokens of the model in the folder `model`, read as SGLang reads them from its
    configuration and tokenizer files. Raises OSError, ValueError."""
    stops: set[int] = set()
    for name in ("config.json", "generation_config.json"):
        found = text_config(_read(model / name)).get("eos_token_id")
        if isinstance(found, list):
            stops.update(found)
        elif found is not None:
            stops.add(found)
    eos = _read(model / "tokenizer_config.json").get("eos_token")
    text = eos.get("content") if isinstance(eos, dict) else eos
    for token in _read(model / "tokenizer.json").get("added_tokens", []):
        if token["content"] in (text, *ALWAYS_STOP):
            stops.add(token["id"])
    return frozenset(stops)


def _read(file: Path) -> dict[str, Any]:
    return json.loads(file.read_bytes()) if file.is_file() else {}
