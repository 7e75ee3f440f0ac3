"""Validates a sample request against the model, seeds it, and hands it to the router.

This step lies between the HTTP route (route.py) and the choice of engines (router.py). It rejects
invalid requests before they can crash an engine.
"""

from __future__ import annotations

import asyncio
import functools
import random
from collections.abc import Callable, Sequence

from msgspec.structs import replace

from torchtitan_rl_ft.config.derived.groups import engine_groups, takes_versions
from torchtitan_rl_ft.config.sections import EngineGroup
from torchtitan_rl_ft.journal.samples import GenerateRequest, RequestFailed, RequestRejected, Sample
from torchtitan_rl_ft.models.hf_config import ModelConfigError
from torchtitan_rl_ft.models.images.tokens import find_images
from torchtitan_rl_ft.models.served_model import vocabulary_size
from torchtitan_rl_ft.models.tokenizer import load_tokenizer
from torchtitan_rl_ft.models.vision import vision_of
from torchtitan_rl_ft.serving.engines.context_length import most_tokens
from torchtitan_rl_ft.serving.engines.groups import GroupUnknown, chosen
from torchtitan_rl_ft.serving.engines.image_files import ImageFiles
from torchtitan_rl_ft.serving.engines.pool import EnginePool
from torchtitan_rl_ft.serving.engines.shared import Shared
from torchtitan_rl_ft.serving.sampling.affinity import prefixes_of
from torchtitan_rl_ft.serving.sampling.continuation import can_continue, stop_tokens
from torchtitan_rl_ft.serving.sampling.progress import Progress
from torchtitan_rl_ft.serving.sampling.router import Router
from torchtitan_rl_ft.serving.sampling.stopping import Stopper
from torchtitan_rl_ft.task.chat.last_turn import LastTurn, assistant_header

MAX_SEED = 2**31 - 1


class Sampler:
    """Generates the samples of requests on a pool of engines. The serving role has one.

    Args:
        randomness: The source of seeds for requests that bring none.
    """

    def __init__(
        self,
        pool: EnginePool,
        shared: Shared,
        randomness: random.Random | None = None,
    ) -> None:
        rollout, launcher = shared.rollout, shared.commands
        self.pool, self._rollout, self._launcher = pool, rollout, launcher
        self.stream_interval_tokens = rollout.stream_interval_tokens
        self._groups = engine_groups(rollout)
        self._random = randomness or random.SystemRandom()
        self._vocabularies = {g.name: vocabulary_size(launcher.model_path(g)) for g in self._groups}
        self._models = {g.name: launcher.model_path(g) for g in self._groups}
        self._contexts = {
            g.name: most_tokens(rollout, g, self._models[g.name]) for g in self._groups
        }
        self._end_ids = {name: stop_tokens(folder) for name, folder in self._models.items()}
        self._shared = shared
        self._last_turns: dict[str, LastTurn] = {}
        self._tokenizer_lock = asyncio.Lock()
        self._vision = functools.cache(vision_of)
        self._router = Router(
            pool,
            shared.changes,
            shared.events,
            rollout.request_timeout_s,
            rollout.stream_interval_tokens,
            self._end_ids,
            installing=pool.installing,
        )

    async def generate(
        self, request: GenerateRequest, progress: Progress | None = None
    ) -> list[Sample]:
        """Validate and seed `request`, and return its samples once all of them have finished.

        Args:
            progress: Receives the tokens as they arrive, so that the caller can stream them.

        Raises:
            RequestRejected: The request is invalid.
            RequestFailed: No engine completed the request.
            ImageLost: The file of one of the prompt's images is missing or damaged.
        """
        try:
            groups = chosen(self._groups, request.group)
        except GroupUnknown as e:
            raise RequestRejected(str(e)) from e
        vocabulary = min(self._vocabularies[g.name] for g in groups)
        if not request.input_ids:
            raise RequestRejected("input_ids is empty")
        held = max((len(sample.output_ids) for sample in request.held or ()), default=0)
        self.require_length(len(request.input_ids) + held, groups)
        images = await self.images(request.input_ids, request.group, request.score_from)
        _check_tokens("input_ids", [max(request.input_ids)], vocabulary)
        if request.held and not can_continue(request.sampling):
            raise RequestRejected("these sampling options do not support resuming partial samples")
        if request.held and not all(takes_versions(g) for g in groups):
            raise RequestRejected("only groups that serve the policy can resume partial samples")
        for sample in request.held or ():
            _check_tokens("held", sample.output_ids.bounds(), vocabulary)
        # Colocated engines may have freed their GPU memory for a training step that then did not
        # commit, so no new version follows. They need that memory back to generate.
        self.pool.take_memory_back()
        # The seeds identify episodes for cache affinity, so read them before they are replaced.
        prefixes = prefixes_of(request)
        if not self._rollout.external_urls and not all(self._launcher.seeded(g) for g in groups):
            request = replace(request, seeds=None)
        elif request.seeds is None:
            # A deterministic engine uses the same seed for all unseeded requests, and an external
            # engine may be deterministic. Random seeds keep the samples from being identical.
            seeds = [self._random.randint(0, MAX_SEED) for _ in range(request.n)]
            request = replace(request, seeds=seeds)
        stopper = await self._stopper(request, groups[0].name)
        # Continuing a sample prefills its tokens, which a GPU may round differently from decoding.
        # Seeded samples therefore move only after a fault, and those of a reproducible job then
        # start over, which draws the same tokens again.
        seeded_gpu = not self._launcher.on_cpu and any(map(self._launcher.seeded, groups))
        return await self._router.generate(
            request,
            progress,
            prefixes,
            stopper,
            images,
            interruptible=not seeded_gpu,
            starts_over=seeded_gpu and self._launcher.reproducible,
        )

    def require_length(self, tokens: int, groups: Sequence[EngineGroup] = ()) -> None:
        """Raise RequestRejected if the request is too long for `groups`, by default for all.

        An engine would refuse it too, but only after it has taken much memory and time.
        """
        context = max(self._contexts[group.name] for group in groups or self._groups)
        if tokens > context:
            raise RequestRejected(
                f"the input has {tokens:,} tokens, more than the model's context length of "
                f"{context:,}"
            )

    async def images(
        self, ids: Sequence[int], group: str, score_from: int = 0
    ) -> Callable[[], ImageFiles] | None:
        """Validate the images in the prompt `ids`, and return a function that locates their files.

        Negative token ids name images. The function looks up the image folder on each call, because
        another job may take over the session while the request runs.

        Returns:
            That function, or None if the prompt has no images.

        Raises:
            RequestRejected: The image ids are invalid, or the model or its engines take no images.
        """
        low = min(ids, default=0)
        if low >= 0:
            return None
        groups, rollout = chosen(self._groups, group), self._rollout
        try:
            images = [image for _, image in find_images(ids)]
            vision = await asyncio.to_thread(self._vision, self._models[groups[0].name])
        except ModelConfigError as e:
            raise RequestRejected(f"input_ids has an image, but {e}") from e
        # `find_images` raises TypeError for a token id that does not fit in 64 bits.
        except (ValueError, TypeError) as e:
            raise RequestRejected(f"input_ids has token {low}, outside the vocabulary: {e}") from e
        if vision is None:
            raise RequestRejected("input_ids has an image, but the model takes none")
        regular = all(takes_versions(g) and g.role not in ("prefill", "decode") for g in groups)
        if not regular or rollout.external_urls:
            raise RequestRejected(
                "input_ids has an image, which cannot go to frozen, external, prefill or decode "
                "engines"
            )
        if min(ids[score_from - 1 :]) < 0:
            raise RequestRejected(
                "the last image needs a token of text after it, before score_from"
            )
        if vision.square and any(image.rows != image.columns for image in images):
            raise RequestRejected("input_ids has an image whose grid the model needs to be square")
        return lambda: ImageFiles(self._shared.folder.images, (image.digest for image in images))

    async def _stopper(self, request: GenerateRequest, group: str) -> Stopper | None:
        """Return a `Stopper`, which finds the request's stop strings in each whole response.

        Return None if the request has no stop strings, or if their matching is left to the engine.
        Raises RequestRejected or RequestFailed if a stopper is required but cannot be used.
        """
        if not request.stop_rules().stop:
            return None
        if not can_continue(request.sampling):
            if request.stop_in_thinking:
                return None
            raise RequestRejected("these sampling options need stop_in_thinking = true")
        try:
            async with self._tokenizer_lock:
                if group not in self._last_turns:
                    self._last_turns[group] = await asyncio.to_thread(self._load_last_turn, group)
        except ModelConfigError as e:
            # SGLang reads more tokenizer formats than we do, so let it match the stop strings.
            if request.stop_in_thinking:
                return None
            raise RequestFailed(f"stop strings need the model's tokenizer: {e}", tried=True) from e
        return Stopper(request, self._last_turns[group])

    def _load_last_turn(self, group: str) -> LastTurn:
        model = self._models[group]
        return LastTurn(load_tokenizer(model), self._end_ids[group], assistant_header(model))

    def status(self) -> dict[str, float]:
        """Return the router's cumulative counters, for serving's status and usage routes."""
        return {
            "drawn_tokens": self._router.drawn_tokens,
            "wasted_tokens": self._router.wasted_tokens,
            "continued_tokens": self._router.continued_tokens,
            "refused_requests": self._router.refused_requests,
            "moved_samples": self._router.moved_samples,
            "reprefilled_tokens": self._router.reprefilled_tokens,
            "engine_s": round(self._router.idle_time.engine_s, 6),
            "idle_engine_s": round(self._router.idle_time.idle_engine_s, 6),
        }


def _check_tokens(field: str, tokens: Sequence[int], vocabulary: int) -> None:
    """Raise RequestRejected if a token of the request's `field` is outside the vocabulary.

    Such a token would crash SGLang's scheduler on a CPU.
    """
    low, high = min(tokens, default=0), max(tokens, default=0)
    if low < 0 or high >= vocabulary:
        raise RequestRejected(
            f"{field} has token {low if low < 0 else high}; the model's vocabulary is "
            f"0..{vocabulary - 1}"
        )
