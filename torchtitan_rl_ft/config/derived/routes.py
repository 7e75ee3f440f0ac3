"""Decides whether a job's engines report the experts that they choose, for routing replay."""

from __future__ import annotations

from torchtitan_rl_ft.config.derived.groups import engine_groups, takes_versions
from torchtitan_rl_ft.config.derived.sglang_arguments import DEGREES, SGLangArguments
from torchtitan_rl_ft.config.sections import Sections
from torchtitan_rl_ft.models.architecture import Experts

KEY = "rl.routes_from"

_MOVE_THE_CACHE = (
    *("--enable-hierarchical-cache", "--enable-lmcache", "--enable-flexkv", "--enable-hisparse"),
    *("--enable-unified-cache-external-linker", "--disaggregation-decode-enable-offload-kvcache"),
    "--speculative-algorithm",
)
"""SGLang stores routes by slot of the KV cache. These options move tokens to other slots without
their routes, so the engine would report the valid routes of other tokens."""


def uses_engine_routes(sections: Sections, experts: Experts | None) -> bool:
    """Return whether the samples of a job carry their routes, if its model has these `experts`."""
    rl = sections.rl
    if experts is None or not rl.routing_replay or rl.routes_from == "trainer":
        return False
    return not why_no_engine_routes(sections, experts)


def why_no_engine_routes(sections: Sections, experts: Experts) -> str:
    """Return why the job's engines cannot report routes that are known to be true, or ""."""
    rollout = sections.rollout
    if experts.active == 1:
        return "with one active expert, a missing route cannot be told from the first expert"
    if rollout.external_urls:
        return "the engines of rollout.external_urls do not send routes with their tokens"
    for group in filter(takes_versions, engine_groups(rollout)):
        given = SGLangArguments.if_readable([*rollout.engine_args, *group.engine_args])
        if given is not None and (option := _mixes_up_routes(given)):
            return f"an engine with {option} may report the routes of other tokens"
    return ""


def _mixes_up_routes(given: SGLangArguments) -> str:
    """Return the name of an option with which SGLang stores routes at wrong positions, or ""."""
    # With context parallelism, a rank routes a part of the tokens, and stores them as the first.
    if given.value(*DEGREES["context"]) not in (None, "1"):
        return DEGREES["context"][0]
    if given.value("--enable-prefill-cp") is not None:
        return "--enable-prefill-cp"
    return next((name for name in _MOVE_THE_CACHE if given.value(name) is not None), "")
