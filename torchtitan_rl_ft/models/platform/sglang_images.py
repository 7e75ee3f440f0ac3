"""Lets an SGLang server take prompts whose token ids name images (models/images/tokens.py).

Such a /generate request is a batch, and its `image_data` has each file once. The ids give each
image's position and grid, so SGLang's processors are bypassed. They search the decoded prompt for
placeholders, and hang on a response that contains one. Other requests still go to them.

    server:     file --thread--> pixels, one copy for the batch, and none in /dev/shm
    scheduler:  pixels --tower, one image at a time--> SGLang's cache of features

Like sglang_server.py, this file also runs without this package installed.
"""

from __future__ import annotations

import asyncio
import base64
import functools
import hashlib
import sys
import threading
import types
from pathlib import Path
from typing import Any

if __package__:
    from torchtitan_rl_ft.models.platform.patching import patch
else:  # run by path, by an interpreter that may lack this package
    from patching import patch  # type: ignore[import-not-found]

FILE_PREFIX = "data:image/x-rl-ft;base64,"
SMOLVLM = "Idefics3ForConditionalGeneration"
TOWER = "visual."
"""Starts the names of the tower's parameters in every family that takes images."""

_loading = threading.Lock()


def add_images() -> None:
    """Each process adapts itself once it knows its model."""
    from sglang.srt.managers.scheduler import Scheduler
    from sglang.srt.managers.tokenizer_manager import TokenizerManager as Server

    for owner, adapt in (Scheduler, _adapt_scheduler), (Server, _adapt_server):
        method = functools.partialmethod(_read_model, owner.init_model_config, adapt)
        patch(owner, "init_model_config", method)


def _read_model(process: Any, read: Any, adapt: Any) -> None:
    read(process)
    config = process.model_config
    if not hasattr(config.hf_config, "vision_config"):
        return
    if not __package__:  # the few modules that follow need only SGLang's own dependencies
        package = sys.modules["torchtitan_rl_ft"] = types.ModuleType("torchtitan_rl_ft")
        package.__path__ = [str(Path(__file__).parents[2])]
    from torchtitan_rl_ft.models.vision import SEEING

    if config.hf_config.model_type not in SEEING:
        return
    if config.hf_config.architectures[0] == SMOLVLM and config.model_impl != "transformers":
        from torchtitan_rl_ft.models.platform import sglang_smolvlm

        sglang_smolvlm.register(config)
    # Warm up with text. For an image, SGLang's processor would keep a CUDA context in the server.
    patch(config, "is_image_understandable_model", False)
    adapt(process)


# The server's process -------------------------------------------------------------------------


class _Prompt(list[int]):
    """Token ids, which carry SGLang's description of their images through its request objects."""

    images: Any = None


def _adapt_server(server: Any) -> None:
    from sglang.srt.entrypoints import http_server

    serve, tokenize = http_server.serve_generate_request, server._tokenize_one_request
    send, config = server._send_batch_request, server.model_config
    prepare = functools.partial(_pixels, config.model_path, config.dtype)

    async def serve_with_images(obj: Any, request: Any) -> Any:
        """A stream's headers follow the decoding, which lets the caller pace its uploads."""
        try:
            match obj.image_data:
                case [str(first), *_] if first.startswith(FILE_PREFIX):
                    obj.input_ids = await asyncio.to_thread(_prompts, config, prepare, obj)
                    obj.image_data = None
                    patch(request, "_body", b"")  # or it would keep the files until the last token
            if obj.image_data and server.mm_processor is None:
                raise ValueError("this engine takes images only from the serving role")
        except ValueError as e:
            return http_server._create_error_response(e)
        return await serve(obj, request)

    async def tokenize_with_images(obj: Any) -> Any:
        tokenized = await tokenize(obj)
        if isinstance(obj.input_ids, _Prompt):
            tokenized.mm_inputs, obj.input_ids.images = obj.input_ids.images, None
        return tokenized

    async def send_and_free(batch: list[Any]) -> None:
        await send(batch)
        for tokenized in batch:
            tokenized.mm_inputs = None

    patch(http_server, "serve_generate_request", serve_with_images)
    patch(server, "_tokenize_one_request", tokenize_with_images)
    patch(server, "_send_batch_request", send_and_free)


def _prompts(config: Any, prepare: Any, request: Any) -> list[_Prompt]:
    """Raises ValueError."""
    import torch
    from sglang.srt.managers import req_types as sglang
    from sglang.srt.runtime_context import get_exec

    from torchtitan_rl_ft.models.images.marks import digest_of
    from torchtitan_rl_ft.models.images.tokens import find_images, rope_positions

    flat = config.model_is_mrope and get_exec().deterministic.rl_on_policy_target
    if flat or config.is_lm_only or config.model_impl == "transformers":
        raise ValueError(
            "images need an engine without --language-model-only, --rl-on-policy-target and "
            "--model-impl=transformers; remove that from rollout.engine_args"
        )
    decoded = (base64.b64decode(text.removeprefix(FILE_PREFIX)) for text in request.image_data)
    files, pixels, prompts = {digest_of(data): data for data in decoded}, {}, []
    for ids in request.input_ids:
        prompt, items = _Prompt(ids), []
        for start, image in find_images(ids):
            if image.digest not in files:
                raise ValueError(f"image_data lacks image {image.digest}")
            if image not in pixels:
                pixels[image] = prepare(files[image.digest], image)
            prompt[start : start + image.length] = [config.hf_config.image_token_id] * image.length
            item = sglang.MultimodalDataItem(
                modality=sglang.Modality.IMAGE,
                offsets=[(start, start + image.length - 1)],
                model_specific_data={"tower_inputs": pixels[image]},
            )
            item.set_identity(hashlib.sha256(repr(image).encode()).digest())  # for both caches
            items.append(item)
        if items:
            images = prompt.images = sglang.MultimodalProcessorOutput(mm_items=items)
            images.padded_input_ids = images.build_padded_input_ids(prompt, items)
            if config.model_is_mrope:
                positions = images.mrope_positions = torch.from_numpy(rope_positions(ids))
                images.mrope_position_delta = (positions.max() + 1 - len(ids)).view(1, 1)
        prompts.append(prompt)
    return prompts


def _pixels(folder: str, dtype: Any, data: bytes, image: Any) -> dict[str, Any]:
    with _loading:  # transformers' lazy imports are not thread-safe
        tower_inputs = _preparation(folder)
    inputs = tower_inputs(data, image.rows, image.columns)
    return {"x": inputs["pixel_values"].to(dtype), "grid_thw": inputs.get("image_grid_thw")}


@functools.cache
def _preparation(folder: str) -> Any:
    from torchtitan_rl_ft.models.tower import image_processor, tower_inputs
    from torchtitan_rl_ft.models.vision import vision_of

    vision = vision_of(Path(folder))
    assert vision is not None
    return functools.partial(tower_inputs, image_processor(folder), unit=vision.unit)


# The schedulers' processes --------------------------------------------------------------------


def _adapt_scheduler(scheduler: Any) -> None:
    from sglang.srt.managers import mm_schedule, mm_utils
    from sglang.srt.model_executor.weight_checker import WeightChecker

    embed, compute = mm_utils.get_embedding_and_mask, WeightChecker._compute_checksum
    known: list[str] = []

    def embed_singly(data_embedding_func: Any, embedding_items: list[Any], **rest: Any) -> Any:
        if any(hasattr(item, "tower_inputs") for item in embedding_items):
            data_embedding_func = functools.partial(_features, data_embedding_func)
        return embed(data_embedding_func, embedding_items, **rest)

    def compute_and_compare(checker: Any, *args: Any, **kwargs: Any) -> Any:
        """SGLang keeps its cache of features through a load without a flush. Serving asks for
        checksums after each load, so features last only as long as the tower that computed them.
        """
        found = compute(checker, *args, **kwargs)
        tower = [value for name, value in found["checksums"].items() if name.startswith(TOWER)]
        if tower != known and mm_schedule.embedding_cache is not None:
            mm_schedule.embedding_cache.clear()
        known[:] = tower
        return found

    patch(mm_utils, "get_embedding_and_mask", embed_singly)
    patch(WeightChecker, "_compute_checksum", compute_and_compare)


def _features(stock: Any, items: list[Any]) -> list[Any]:
    """In a batch of images, the rounding of one would depend on the others."""
    from torch.profiler import record_function

    tower = record_function("vision_tower")(stock.__self__.visual.__call__)
    return [tower(**i.tower_inputs) if hasattr(i, "tower_inputs") else stock([i]) for i in items]
