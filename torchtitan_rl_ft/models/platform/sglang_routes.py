"""Makes SGLang report each token's experts together with the token. sglang_server.py installs this.

With `--enable-return-routed-experts`, SGLang keeps the experts of every position in host memory,
indexed by the position's slot in the KV cache. It reports them only in a request's last message. A
sample whose engine dies would have none, and one that was retracted would have those of the second
prefill, possibly with newer weights. These patches change the following:

* Each streamed message has the positions that were computed since the previous message.
* A position's experts are read before a retraction frees its slot.
* The experts of a layer are in ascending order, and take one byte each, or two with over 256.
* A layer that has recorded nothing in a pass reports zeros, instead of an earlier token's experts.
* SGLang's default kernel on Blackwell gets its experts from the router, which records them.
* With data-parallel attention, a prefill in a CUDA graph reports its own group's experts.

models/token_records/routes.py reads the result. Like sglang_server.py, this file imports nothing
from this package.
"""

from __future__ import annotations

import base64
from collections.abc import Sequence
from typing import Any

if __package__:
    from torchtitan_rl_ft.models.platform.patching import patch
else:  # run by path, by an interpreter that may lack this package
    from patching import patch  # type: ignore[import-not-found]

FLAG = "--enable-return-routed-experts"
FIELD = "routed_experts"
"""The field of a message's `meta_info` that has the experts, in base64."""

BYTE_EXPERTS = 256
"""With up to this many experts in a layer, an expert's index takes one byte."""

_COUNT_FIELDS = ("n_routed_experts", "num_experts", "num_local_experts")


def stream_routes() -> None:
    """Patch the HTTP server and the scheduler. An engine without `FLAG` behaves as before."""
    from sglang.srt.layers.moe import topk
    from sglang.srt.managers.tokenizer_manager import TokenizerManager
    from sglang.srt.model_executor.model_runner import ModelRunner
    from sglang.srt.runtime_context import get_exec

    merge = TokenizerManager._coalesce_streaming_chunks
    build_capturer = ModelRunner.init_routed_experts_capturer
    kernel_can_route = topk._can_bypass_trtllm_routing

    def kernel_may_route(config: Any) -> bool:
        """The TRT-LLM kernel records nothing if it chooses the experts itself."""
        return not get_exec().features.enable_return_routed_experts and kernel_can_route(config)

    def merge_with_routes(server: Any, out_list: list[Any], *args: Any, **kwargs: Any) -> Any:
        """SGLang merges the messages that wait for a slow client, and keeps the last one's."""
        merged = merge(server, out_list, *args, **kwargs)
        parts = [out["meta_info"][FIELD] for out in out_list if FIELD in out.get("meta_info", ())]
        if parts:
            routes = b"".join(map(base64.b64decode, parts))
            merged["meta_info"][FIELD] = base64.b64encode(routes).decode()
        return merged

    def build_streaming_capturer(runner: Any) -> None:
        if not get_exec().features.enable_return_routed_experts or runner.is_draft_worker:
            return build_capturer(runner)
        config = runner.model_config.hf_text_config
        if hasattr(config, "top_k_experts"):  # Gemma 4 lacks the field that the capturer reads
            config.num_experts_per_tok = config.top_k_experts
        build_capturer(runner)
        _sort_and_clear_after_each_pass()
        _send_with_each_message(_Reader(runner))

    patch(topk, "_can_bypass_trtllm_routing", kernel_may_route)
    patch(TokenizerManager, "_coalesce_streaming_chunks", merge_with_routes)
    patch(ModelRunner, "init_routed_experts_capturer", build_streaming_capturer)


def use_plain_memory() -> None:
    """Let an engine on a CPU keep the experts in memory that is not pinned, which needs CUDA."""
    import torch
    from sglang.srt.state_capturer import base

    def allocate(shape: tuple[int, ...], dtype: torch.dtype, **_: Any) -> torch.Tensor:
        return torch.empty(shape, dtype=dtype)

    patch(base, "ALLOC_MEMORY_FUNCS", {"cpu": allocate})


class _Reader:
    """Moves the experts of new positions from SGLang's host cache to their requests.

    A request's `routed_experts_start_len` is its first position that has not been read, and its
    `unsent_routes` has the arrays [positions, layers, experts] that wait for its next message.
    """

    def __init__(self, runner: Any) -> None:
        import torch
        from sglang.srt.runtime_context import get_disagg
        from sglang.srt.state_capturer.routed_experts import get_global_experts_capturer

        config = runner.model_config.hf_text_config
        count = max(getattr(config, name, None) or 0 for name in _COUNT_FIELDS)
        self._dtype = torch.uint8 if count <= BYTE_EXPERTS else torch.int16
        self._runner = runner
        self._capturer: Any = get_global_experts_capturer()
        self._only_decodes = get_disagg().disaggregation_mode == "decode"

    def read(self, requests: Sequence[Any]) -> None:
        """Read the new positions of all `requests`, with one copy from the device."""
        import torch

        if not self._capturer.has_host_cache:  # another rank sends the messages
            return
        slots_of = self._runner.req_to_token_pool.req_to_token
        readers, slots = [], []
        for request in requests:
            positions = self._unread(request)
            if positions:
                readers.append(request)
                slots.append(slots_of[request.kv.req_pool_idx, positions.start : positions.stop])
                request.routed_experts_start_len = positions.stop
        if not readers:
            return
        routes = self._capturer.host_cache.buffer[torch.cat(slots).cpu()].to(self._dtype)
        for request, own in zip(readers, routes.split(list(map(len, slots))), strict=True):
            vars(request).setdefault("unsent_routes", []).append(own)

    def _unread(self, request: Any) -> range:
        """Return the positions that have predicted a token, and have not been read."""
        if not (request.return_routed_experts and request.kv.holds_kv and request.output_ids):
            return range(0)
        start, prompt = request.routed_experts_start_len, len(request.origin_input_ids)
        if self._only_decodes:  # the prefill engine reports the prompt
            start = max(start, prompt)
        return range(start, prompt + len(request.output_ids_through_stop) - 1)


def _sort_and_clear_after_each_pass() -> None:
    """Sort on the device, where that is cheap. Some kernels choose experts without recording them,
    and the cleared buffer makes that visible."""
    from sglang.srt.state_capturer.routed_experts import RoutedExpertsCapturer

    of_this_pass = RoutedExpertsCapturer._get_local_slice

    def take_sorted(
        capturer: Any, batch: Any, in_graph: bool, decode_graph_size: int | None
    ) -> Any:
        # SGLang finds an attention group's rows by the size of the last decode graph, even after a
        # prefill graph. That has the padded counts of a pass without a graph.
        in_decode_graph = in_graph and batch.global_num_tokens_padded_cpu is None
        routes = of_this_pass(capturer, batch, in_decode_graph, decode_graph_size)
        routes = routes.sort(dim=-1).values
        capturer.device_cache.buffer.zero_()
        return routes

    patch(RoutedExpertsCapturer, "_get_local_slice", take_sorted)


def _send_with_each_message(reader: _Reader) -> None:
    """Read a request's experts before each of its messages, and before it loses its slots."""
    import torch
    from sglang.srt.managers.scheduler_components import (
        batch_result_processor,
        output_streamer,
        request_retirer,
    )

    results = batch_result_processor.SchedulerBatchResultProcessor
    messages, retirer = output_streamer._GenerationStreamAccumulator, request_retirer.RequestRetirer
    to_payload, prepare_retraction = messages.to_payload, retirer._prepare_retraction

    def read_finished(_: Any, request: Any) -> None:
        reader.read([request])

    def read_and_prepare_retraction(self: Any, request: Any) -> None:
        reader.read([request])
        prepare_retraction(self, request)

    def take_unsent(request: Any) -> torch.Tensor | None:
        # Without a stream, the HTTP server passes on only the last message.
        if not (request.stream or request.finished()):
            return None
        unsent = vars(request).pop("unsent_routes", None)
        return torch.cat(unsent) if unsent else None

    def to_payload_with_routes(self: Any, **options: Any) -> Any:
        if self.return_routed_experts:
            reader.read(self.output_reqs)
            self.routed_experts = [take_unsent(request) for request in self.output_reqs]
        return to_payload(self, **options)

    patch(results, "_maybe_collect_routed_experts", read_finished)
    patch(retirer, "_prepare_retraction", read_and_prepare_retraction)
    patch(messages, "to_payload", to_payload_with_routes)
