"""Corrections to Gemma 4 in SGLang, on every device. sglang_server.py installs them.

* A router folds its scale into its norm's weight at its first pass, and would keep that product
  after an update. Here every load writes it, in place, so that CUDA graphs read the new one.
* The model adds 1 to the positions of its batch, in place. The sampler seeds a decoded token with
  them, but not a prefilled one, so a continued sample would reuse the noise of its last token.
* The server would warm up with an image, and keep a CUDA context for it. Here it uses text.
"""

from __future__ import annotations

import functools
from typing import Any

if __package__:
    from torchtitan_rl_ft.models.platform.patching import patch
else:  # run by path, by an interpreter that may lack this package
    from patching import patch  # type: ignore[import-not-found]

ARCHITECTURE_PREFIX = "Gemma4For"


def correct_gemma4() -> None:
    """Each process adapts itself once it knows that it serves Gemma 4."""
    from sglang.srt.managers.scheduler import Scheduler
    from sglang.srt.managers.tokenizer_manager import TokenizerManager as Server

    for owner, adapt in (Scheduler, _adapt_scheduler), (Server, _adapt_server):
        method = functools.partialmethod(_read_model, owner.init_model_config, adapt)
        patch(owner, "init_model_config", method)


def _read_model(process: Any, read: Any, adapt: Any) -> None:
    read(process)
    if process.model_config.hf_config.architectures[0].startswith(ARCHITECTURE_PREFIX):
        adapt(process)


def _adapt_server(server: Any) -> None:
    patch(server.model_config, "is_image_understandable_model", False)


def _adapt_scheduler(_: Any) -> None:
    from sglang.srt.environ import envs

    envs.SGLANG_GEMMA_OUT_OF_PLACE_POSITION_MUTATION.set(True)
    _fold_at_every_load()


def _fold_at_every_load() -> None:
    from sglang.srt.model_loader.weight_utils import default_weight_loader
    from sglang.srt.models.gemma4_causal import Gemma4Router

    build = Gemma4Router.__init__

    def load_and_fold(router: Any, scale: Any, loaded: Any) -> None:
        default_weight_loader(scale, loaded)
        # CPU offloading moves the scale to the host, but not the buffers.
        router.norm.weight.copy_(scale.data).mul_(router.root_size)

    def build_with_loader(router: Any, *args: Any, **kwargs: Any) -> None:
        build(router, *args, **kwargs)
        router.scale.weight_loader = functools.partial(load_and_fold, router)

    patch(Gemma4Router, "__init__", build_with_loader)
