"""Builds the SGLang requests that start samples, or continue those left unfinished by an engine.

The router uses this for every attempt. Engines draw the token at position p from the pair (seed,
p). Sending the prompt plus the tokens so far, with the same seed, therefore yields the same
continuation as long as the logits are equal.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Collection, Mapping, Sequence
from pathlib import Path
from typing import Any

from torchtitan_rl_ft.journal.samples import Column, GenerateRequest, Sample
from torchtitan_rl_ft.models.served_model import text_config
from torchtitan_rl_ft.serving.engines.image_files import ImageFiles
from torchtitan_rl_ft.serving.engines.samples import Draft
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
"""The sampling parameters that depend on the whole output, each with the value that turns it off.

A second engine would treat the output so far as part of the prompt, and apply them wrongly. A
sample that uses one of them therefore starts over instead of being continued.
"""


ALWAYS_STOP = ("<|eom_id|>", "<|content_model_end_sampling|>", "<|ifm|im_end|>")
"""Tokens that SGLang treats as stop tokens for every model."""


def can_continue(sampling: Mapping[str, object]) -> bool:
    """Return whether these sampling parameters let another engine continue a sample."""
    return all(sampling.get(name) in (None, off) for name, off in STATEFUL_PARAMETERS.items())


def finish_if_complete(sample: Sample, request: GenerateRequest, stops: Collection[int]) -> None:
    """Set the sample's finish reason if it ends in a stop token or has reached its length limit.

    SGLang checks neither condition in the step in which it aborts a request, so an aborted sample
    may in fact be complete.
    """
    if sample.finish_reason is not None or not sample.output_ids:
        return
    if sample.output_ids[-1] in _end_tokens(request, stops):
        sample.finish_reason = "stop"
    elif len(sample.output_ids) >= request.stop_rules().max_new_tokens:
        sample.finish_reason = "length"


def cut_at_end(draft: Draft, request: GenerateRequest, stops: Collection[int], new: int) -> int:
    """Truncate an aborted sample after its first stop token or at its length limit, and return the
    number of tokens removed.

    SGLang checks neither condition in the decoding step in which it aborts a request. With
    speculative decoding, that step can add several tokens, so all `new` tokens of the last message
    are searched.
    """
    ids, ends = draft.output_ids, _end_tokens(request, stops)
    length = len(ids)
    for position in range(len(ids) - new, len(ids)):
        if ids[position] in ends:
            length = position + 1
            break
    return draft.cut(min(length, request.stop_rules().max_new_tokens))


def _end_tokens(request: GenerateRequest, stops: Collection[int]) -> Collection[int]:
    """Return the model's and the request's stop tokens, or none if it sets `ignore_eos`."""
    if request.sampling.get("ignore_eos"):
        return ()
    return {*stops, *(request.stop_rules().stop_token_ids or ())}


class _Input:
    """The `input_ids` of one sample in a request body: the prompt, followed by its output so far.

    This object refers to the prompt and the output instead of copying them, because the body stays
    in memory for as long as its request runs. The JSON encoder calls `tolist`.
    """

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
    """Return the body of SGLang's /generate request that completes the samples `missing`.

    SGLang gives all samples of one request the same seed and input. Samples that have seeds or
    earlier tokens are therefore sent as a batch of single requests. So are those of a prompt with
    images, which share one copy of the pixels. Otherwise the prompt is sent once, with `n`.

    Args:
        samples: All samples of the request, with the tokens that they have so far.
        missing: The indices of the samples to send, in the order in which to send them.
        interval: The number of tokens that the engine streams in one message. The response is
            streamed only if it can be longer than that, or has records.
        stop_of: Returns the stop strings for a sample's index, which replace the request's.
    """
    sampling, rules = request.sampling, request.stop_rules()
    if request.partial_interval_tokens:
        needed, _ = stream_limits(request.partial_interval_tokens, interval)
        if needed < interval:
            interval = needed
            sampling = {**sampling, "stream_interval": needed}

    def parameters_of(index: int) -> dict[str, Any]:
        own = dict(sampling)
        done = len(samples[index].output_ids)
        if done:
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
    for kind in request.record_kinds():
        body |= kind.request_fields(first_recorded_input(request, samples, missing))
    body["stream"] = bool(request.records) or rules.max_new_tokens - min(lengths) > interval
    return body


def first_recorded_input(
    request: GenerateRequest, samples: Sequence[Sample], missing: Sequence[int]
) -> int | None:
    """Return the index of the first input token whose record an engine must report for the samples
    `missing`. Return None if all of them have tokens, and so have had those records."""
    return None if all(samples[i].output_ids for i in missing) else request.records_from


def stop_tokens(model: Path) -> frozenset[int]:
    """Return the ids of the tokens at which SGLang stops generating for the model in this folder.

    They are read from the configuration and tokenizer files as SGLang reads them. Raises OSError or
    ValueError if one of those files cannot be read.
    """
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
