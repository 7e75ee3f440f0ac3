"""The parameter checksums that an engine must report before it may serve a version.

`exact`: for known model families without tensor parallelism, the checksums are derived from the
published bytes and every parameter is compared.

`witness`: otherwise all engines with the same arguments must report the same checksums, and those
of every rank must change with the load if the content did. This catches a lost, stale or torn
update of one engine, but not an error that all engines make alike. An engine that has released its
memory must also have overwritten every matrix of its layers, and a vision tower must keep its
checksums for as long as the published one stays the same (`ChecksumHistory`).
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

from torchtitan_rl_ft.models.hf_config import ModelConfigError, read_hf_config
from torchtitan_rl_ft.platform.sglang_images import TOWER
from torchtitan_rl_ft.weights.dtype_casts import ENGINE_DTYPES, CastUnknown, cast
from torchtitan_rl_ft.weights.engine_hashes import OR, EngineHash, is_for_cpu, predict_checksum
from torchtitan_rl_ft.weights.engine_parameters import (
    MOE_BACKEND_OPTIONS,
    Parameter,
    engine_parameters,
    known_family,
    padded_for_cpu,
    shape_on_cpu,
)
from torchtitan_rl_ft.weights.manifest import (
    HASH_THREADS,
    Manifest,
    WeightsInvalid,
    open_tensors,
    read_and_verify,
    read_manifest,
)

Checksums = Sequence[Mapping[str, str]]
"""Parameter -> checksum, for each rank of an engine."""

ALTERING_OPTIONS = (
    "--quantiz",
    "--torchao-config",
    "--modelopt-",
    "--rl-quant-profile",
    "--enable-lora",
    "--lora-paths",
    "--speculative-",
    "--cpu-offload-gb",
    "--offload-",
    "--model-impl",
    "--json-model-override-args",
    "--config",
    *MOE_BACKEND_OPTIONS,
    "--ep-num-redundant-experts",
    "--init-expert-location",
    "--enable-eplb",
    "--kt-",
)
"""Prefixes of the SGLang options that may add, rename or convert parameters, or move them to a
device with another hash function."""

_LANGUAGE_MATRIX = re.compile(
    r"(?!.*vis(ion|ual)).*((_proj\w*|embed_tokens)\.weight|\.w(13|2)_weight)"
)
"""The language model's matrices. Other tensors may be zero, or absent from the files."""

_TOWER_PREFIXES = ("visual.", "model.visual.", "model.vision_model.", "model.connector.")


@dataclass(frozen=True)
class EngineLayout:
    """How the engines of a group hold weights. `dtype` is SGLang's --dtype, and `arguments` are the
    user's. Only engines with equal layouts can be witnesses for each other."""

    dtype: str
    ranks: int
    hash: EngineHash
    arguments: tuple[str, ...] = ()

    @property
    def on_cpu(self) -> bool:
        return is_for_cpu(self.hash)

    @property
    def plain(self) -> EngineLayout | None:
        """The layout without what has no effect on an exact proof, or None if there can be none."""
        if self.ranks > 1:
            return None
        if any(word.startswith(ALTERING_OPTIONS) for word in self.arguments):
            return None
        return replace(self, arguments=())


def plain_layouts(layouts: Iterable[EngineLayout]) -> list[EngineLayout]:
    """The distinct layouts for which checksums have to be derived."""
    plain = (layout.plain for layout in layouts)
    return list(dict.fromkeys(layout for layout in plain if layout is not None))


def can_be_exact(model: Path, layout: EngineLayout) -> bool:
    """Whether the checksums of engines with `layout` can be derived for the model in `model`."""
    try:
        config = read_hf_config(model)
    except ModelConfigError:
        return False
    return known_family(config) and layout.plain is not None and layout.dtype in ENGINE_DTYPES


class Proof:
    """Checks the checksums of the engines that claim to hold one version."""

    def __init__(self, model_digest: str, exact: dict[str, str] | None, tower: str = "") -> None:
        """`tower` is the digest of the version's vision tower, if it has one."""
        self.model_digest = model_digest
        self.tower = tower
        self.exact = exact
        self._witness: Checksums | None = None
        self._partly_updated: Checksums | None = None

    @property
    def kind(self) -> str:
        return "exact" if self.exact is not None else "witness"

    @property
    def settled(self) -> bool:
        """Whether the expected checksums are known."""
        return self.exact is not None or self._witness is not None

    async def derived(self) -> None:
        """Wait until `problem` may be called. Raises WeightsInvalid."""

    def problem(self, shown: Checksums, before: Checksums, digest_before: str | None) -> str | None:
        """Why the engine may not serve, or None.

        `before` is what it reported before the load. `digest_before` is the `model_digest` of the
        version that it held then, or None if that is unknown.
        """
        if self.exact is not None:
            expected = _closest_prediction(self.exact, shown[0])
            return _difference(expected, shown[0], "the published weights imply")
        if self._witness is not None:
            problem = _witness_difference(self._witness, shown)
        else:
            problem = self._missed_update(shown, before, digest_before)
        if problem is None:
            self._witness = shown
        return problem

    def _missed_update(
        self, shown: Checksums, before: Checksums, digest_before: str | None
    ) -> str | None:
        if shown == before == self._partly_updated:
            return "a second load has not changed the rank that kept its old checksums"
        pairs = zip(shown, before, strict=False)
        unchanged_ranks = [rank for rank, (now, earlier) in enumerate(pairs) if now == earlier]
        weights_changed = digest_before is not None and digest_before != self.model_digest
        if not unchanged_ranks or not weights_changed:
            return None
        if len(unchanged_ranks) == len(shown):
            return "all checksums are those from before the update"
        self._partly_updated = shown
        return f"the checksums of rank {unchanged_ranks[0]} are those from before the update"


@dataclass
class ChecksumHistory:
    """What one engine has reported, so that a witness proof means something after a release.

    Released weights come back blank, so any load at all changes their checksums.
    """

    digest: str | None = None
    proved: Checksums = ()
    """The `model_digest` and the checksums of its last proof."""

    blank: Checksums = ()
    """Its checksums when its memory came back, if it has passed no proof since."""

    towers: dict[str, Checksums] = field(default_factory=dict)
    """Its checksums, by the digest of each tower that it has proved. That depends on the dtype."""

    def problem(self, shown: Checksums, tower: str = "") -> str | None:
        """Name a matrix that lost its values with the release, and that no load has written, or a
        parameter of the tower that should not have changed."""
        return self._still_blank(shown, tower) or self._changed_tower(shown, tower)

    def _still_blank(self, shown: Checksums, tower: str) -> str | None:
        for rank, (now, blank, old) in enumerate(zip(shown, self.blank, self.proved, strict=False)):
            for name in now:
                must_be_loaded = _LANGUAGE_MATRIX.fullmatch(name) or (tower and _in_tower(name))
                if not must_be_loaded:
                    continue
                lost_its_values = blank.get(name) != old.get(name)
                if lost_its_values and now[name] == blank.get(name):
                    return f"{name} of rank {rank} was not loaded after its memory was released"
        return None

    def _changed_tower(self, shown: Checksums, tower: str) -> str | None:
        for rank, (now, old) in enumerate(zip(shown, self.towers.get(tower, ()), strict=False)):
            for name in filter(_in_tower, old):
                if now.get(name) != old[name]:
                    return f"{name} of rank {rank} has changed, but the published tower has not"
        return None


def _in_tower(name: str) -> bool:
    return name.startswith(TOWER) and name.endswith((".weight", ".bias"))


class PendingProof(Proof):
    """An exact proof whose checksums are derived while engines load the version."""

    def __init__(self, model_digest: str) -> None:
        super().__init__(model_digest, {})
        self._ended = asyncio.Event()
        self._failure = ""

    def end(self, exact: dict[str, str] | None, failure: str = "") -> None:
        self.exact = exact or {}
        self._failure = failure
        self._ended.set()

    async def derived(self) -> None:
        await self._ended.wait()
        if not self.exact:
            raise WeightsInvalid(self._failure)


def proofs_of(
    manifest: Manifest,
    layouts: Sequence[EngineLayout],
    derived: Iterable[dict[str, str] | None],
) -> dict[EngineLayout, Proof]:
    """One proof for each distinct layout. `derived` has the checksums of `plain_layouts`."""
    exact_by_layout = dict(zip(plain_layouts(layouts), derived, strict=True))
    model_digest = manifest.model_digest
    tower_digest = _tower_digest(manifest)
    proofs = {}
    for layout in layouts:
        exact = None if layout.plain is None else exact_by_layout[layout.plain]
        proofs[layout] = Proof(model_digest, exact, tower_digest)
    return proofs


def _tower_digest(manifest: Manifest) -> str:
    tensors = {n: t for n, t in manifest.tensors.items() if n.startswith(_TOWER_PREFIXES)}
    return Manifest(manifest.version, tensors).model_digest if tensors else ""


def make_proofs(
    path: Path, layouts: Sequence[EngineLayout]
) -> tuple[Manifest, dict[EngineLayout, Proof]]:
    """Derive the proof for each layout from a policy folder on disk, and verify the folder.

    It is verified last: a proof of bytes that were damaged meanwhile would reject every engine
    that loads the right ones. Reads all weights. Raises WeightsInvalid, OSError.
    """
    manifest = read_manifest(path)
    derived = [derive_proof(path, manifest, layout).exact for layout in plain_layouts(layouts)]
    if read_and_verify(path, finite=True) != manifest:
        raise WeightsInvalid(f"{path} was replaced while it was read")
    return manifest, proofs_of(manifest, layouts, derived)


def derive_proof(
    path: Path, manifest: Manifest, layout: EngineLayout, image: memoryview | None = None
) -> Proof:
    """Reads all weights if the proof is exact. `image` is the caller's mapping of the folder's one
    file, which saves the page faults of a new one. Raises WeightsInvalid, OSError."""
    config = json.loads((path / "config.json").read_bytes())
    exact = None
    if known_family(config) and layout.plain is not None:
        with contextlib.suppress(CastUnknown):
            exact = _predict_checksums(path, manifest, config, layout, image)
    return Proof(manifest.model_digest, exact)


def _predict_checksums(
    path: Path,
    manifest: Manifest,
    config: Mapping[str, Any],
    layout: EngineLayout,
    image: memoryview | None,
) -> dict[str, str]:
    shapes = {name: t.shape for name, t in manifest.tensors.items()}
    parameters = engine_parameters(shapes, config)
    with open_tensors(path, manifest) as tensors, ThreadPoolExecutor(HASH_THREADS) as threads:

        def read(name: str) -> memoryview:
            if image is None:
                return tensors.raw(name)
            span = manifest.image.tensors[name]
            return image[span.start : span.end]

        def checksum(parameter: Parameter) -> str:
            return _parameter_checksum(parameter, manifest, read, layout)

        checksums = threads.map(checksum, parameters.values())
        return dict(zip(parameters, checksums, strict=True))


def _parameter_checksum(
    parameter: Parameter,
    manifest: Manifest,
    read: Callable[[str], memoryview],
    layout: EngineLayout,
) -> str:
    dtype = ENGINE_DTYPES.get(layout.dtype)
    if dtype is None:
        raise CastUnknown(f"dtype {layout.dtype}")
    chunks = [cast(read(n), manifest.tensors[n].dtype, dtype) for n in parameter.parts]
    shapes: list[Sequence[int]] = [manifest.tensors[n].shape for n in parameter.parts]
    if layout.on_cpu:
        chunks = list(map(padded_for_cpu, parameter.parts, shapes, chunks))
        shapes = list(map(shape_on_cpu, parameter.parts, shapes))
    if parameter.zero_rows:
        first = manifest.tensors[parameter.parts[0]]
        row_bytes = memoryview(chunks[0]).nbytes // first.shape[0]
        chunks.append(bytes(parameter.zero_rows * row_bytes))
    return predict_checksum(layout.hash, chunks, dtype, parameter.shape(shapes))


def _closest_prediction(exact: Mapping[str, str], found: Mapping[str, str]) -> Mapping[str, str]:
    """Return the checksums of the one SGLang release that agrees best with those `found`.

    `exact` has a checksum per release if serving does not know which one the engines run. An engine
    must match a single release in all parameters.
    """
    by_release = zip(*(checksum.split(OR) for checksum in exact.values()), strict=True)
    predictions = [dict(zip(exact, checksums, strict=True)) for checksums in by_release]
    return max(predictions, key=lambda p: len(p.items() & found.items()), default=exact)


def _witness_difference(witness: Checksums, shown: Checksums) -> str | None:
    if len(shown) != len(witness):
        return f"this engine reported checksums for {len(shown)} ranks, another for {len(witness)}"
    for rank, (known, found) in enumerate(zip(witness, shown, strict=True)):
        if found != known:
            return _difference(known, found, f"another engine holds at rank {rank}")
    return None


def _difference(expected: Mapping[str, str], found: Mapping[str, str], source: str) -> str | None:
    differing = [name for name in expected if found.get(name) != expected[name]]
    if differing:
        name = differing[0]
        problem = (
            f"{len(differing)} of {len(expected)} parameters differ; {name}: the engine shows "
            f"{found.get(name)}, {source} {expected[name]}"
        )
        if len(differing) == len(expected):
            problem += " (another version of SGLang may hash differently: run `torchtitan doctor`)"
        return problem
    extra = sorted(set(found) - set(expected))
    if extra:
        return f"the engine has a parameter that was not published: {extra[0]}"
    return None
