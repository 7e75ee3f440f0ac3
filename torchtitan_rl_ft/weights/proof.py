"""Decides from an engine's parameter checksums whether it really holds a version of the weights.

An engine that missed an update would go on generating plausible text. So after each load,
weights/installer.py asks the engine for a checksum of every parameter, and lets it serve only if
the version's `Proof` accepts them. There are two kinds of proof:

* An *exact* proof predicts every checksum from the published bytes. That needs a model family whose
  layout in SGLang is known, and an engine with one rank.
* A *witness* proof covers all other cases. The first engine whose checksums have changed on every
  rank becomes the witness, and all engines with the same arguments must then report its checksums.
  This catches a lost, stale or partial update of one engine, but not an error that all engines make
  alike.

`ChecksumHistory` adds two checks for each engine. After the engine has released its memory, the
load must overwrite every matrix of the language model. And a vision tower must keep its checksums
for as long as the published tower stays the same.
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
from torchtitan_rl_ft.models.platform.sglang_images import TOWER
from torchtitan_rl_ft.weights.dtype_casts import ENGINE_DTYPES, CastUnknown, cast
from torchtitan_rl_ft.weights.engine_hashes import predict_checksum
from torchtitan_rl_ft.weights.engine_parameters import (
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
"""What an engine reports: for each of its ranks, the checksum of each parameter by name."""

ALTERING_OPTIONS = (
    "--quantiz",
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
    "--moe-runner-backend",
    "--moe-a2a-backend",
    "--ep-num-redundant-experts",
    "--init-expert-location",
    "--enable-eplb",
    "--kt-",
)
"""Prefixes of the SGLang options that may add, rename or convert parameters, or move them off
the device. The checksums of an engine with such an option cannot be predicted, so it gets a witness
proof."""

_LANGUAGE_MATRIX = re.compile(
    r"(?!.*vis(ion|ual)).*((_proj\w*|embed_tokens)\.weight|\.w(13|2)_weight)"
)
"""Matches the names of the language model's matrices, which every load must overwrite. Other
tensors may rightly stay blank, because they are zero or are not in the published files."""

_TOWER_PREFIXES = ("visual.", "model.visual.", "model.vision_model.", "model.connector.")
"""The names of the vision tower's tensors start with one of these in the published files."""


@dataclass(frozen=True)
class EngineLayout:
    """The settings that determine which checksums the engines of a group report.

    Engines share a witness proof only if their layouts are equal.

    Attributes:
        dtype: The value of SGLang's `--dtype`.
        ranks: The number of ranks in one engine.
        on_cpu: Whether the engines run on a CPU, where SGLang pads some parameters.
        arguments: The options that the user has given to SGLang.
    """

    dtype: str
    ranks: int
    on_cpu: bool
    arguments: tuple[str, ...] = ()

    @property
    def plain(self) -> EngineLayout | None:
        """Return this layout without the user's SGLang options, or None if the checksums of such an
        engine cannot be predicted.

        Engine groups that differ only in options that leave the parameters unchanged have the same
        plain layout, so their checksums are predicted once.
        """
        if self.ranks > 1:
            return None
        if any(word.startswith(ALTERING_OPTIONS) for word in self.arguments):
            return None
        return replace(self, arguments=())


def plain_layouts(layouts: Iterable[EngineLayout]) -> list[EngineLayout]:
    """Return the distinct `layouts` whose checksums can be predicted, without the user's options.
    Each needs its own prediction."""
    plain = (layout.plain for layout in layouts)
    return list(dict.fromkeys(layout for layout in plain if layout is not None))


def can_be_exact(model: Path, layout: EngineLayout) -> bool:
    """Return whether engines with `layout` can get an exact proof for the model in the folder
    `model`."""
    try:
        config = read_hf_config(model)
    except ModelConfigError:
        return False
    return known_family(config) and layout.plain is not None and layout.dtype in ENGINE_DTYPES


class Proof:
    """Checks the checksums of each engine that claims to hold one version of the weights.

    All engines with one layout share one instance, which is how a witness proof compares them.

    Args:
        model_digest: The digest of the version's weights, from its manifest.
        exact: The predicted checksum of each parameter, or None for a witness proof.
        tower: The digest of the version's vision tower. It is empty if the model has no tower.
    """

    def __init__(self, model_digest: str, exact: dict[str, str] | None, tower: str = "") -> None:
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
        """Whether the expected checksums are known, by prediction or from the first engine that has
        passed this proof."""
        return self.exact is not None or self._witness is not None

    async def derived(self) -> None:
        """Wait until the predicted checksums are available, so that `problem` may be called.

        Only a `PendingProof` has to wait, or can fail.

        Raises:
            WeightsInvalid: The checksums could not be predicted.
        """

    def problem(self, shown: Checksums, before: Checksums, digest_before: str | None) -> str | None:
        """Return why an engine may not serve this version, or None if it may.

        In a witness proof, the first engine that passes becomes the witness: all later engines must
        report the same checksums.

        Args:
            shown: The checksums that the engine reports now.
            before: The checksums that it reported before the load.
            digest_before: The `model_digest` of the version that it held before the load, or None
                if that is unknown.
        """
        if self.exact is not None:
            return _difference(self.exact, shown[0], "the published weights imply")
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
        """Return how an engine has missed the update, judged only by its own earlier checksums.

        If the new weights differ from the previous ones, the checksums of every rank must change.
        After a partial update, serving loads again and no longer knows the engine's previous
        version. So this method remembers the partial result, and rejects it if a second load leaves
        it unchanged.
        """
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
    """The checksums that one engine has reported earlier, for checks that span several versions.

    A colocated engine releases its GPU memory during training, and resumes it without the weights'
    values. Any load then changes its checksums, even an incomplete one, so a witness proof alone
    would show little. weights/installer.py updates the fields.
    """

    digest: str | None = None
    """The `model_digest` of the last version for which the engine passed a proof. It tells whether
    the next load must change the checksums."""

    proved: Checksums = ()
    """The checksums with which the engine passed its last proof. After the engine has released its
    GPU memory, the next load is compared with these."""

    blank: Checksums = ()
    """A colocated engine's checksums after it resumed its released GPU memory, and before the load.
    They serve to find parameters that were never loaded again. Passing a proof clears them."""

    towers: dict[str, Checksums] = field(default_factory=dict)
    """The checksums with which the engine has passed a proof, by the digest of that version's
    vision tower. A later version with the same tower must give the same tower checksums. One tower
    has several digests if it is published in several dtypes."""

    def problem(self, shown: Checksums, tower: str = "") -> str | None:
        """Return why the checksums `shown` contradict the engine's history, or None.

        `tower` is the digest of the version's vision tower. It is empty if the model has no tower.
        """
        return self._still_blank(shown, tower) or self._changed_tower(shown, tower)

    def _still_blank(self, shown: Checksums, tower: str) -> str | None:
        """Describe a parameter that lost its values when the engine released its memory, and that
        the load has not overwritten. Return None if there is no such parameter."""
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
        """Describe a parameter of the vision tower whose checksum differs from the last time that
        this engine held the same tower. Return None if there is no such parameter."""
        for rank, (now, old) in enumerate(zip(shown, self.towers.get(tower, ()), strict=False)):
            for name in filter(_in_tower, old):
                if now.get(name) != old[name]:
                    return f"{name} of rank {rank} has changed, but the published tower has not"
        return None


def _in_tower(name: str) -> bool:
    """Return whether `name`, as an engine spells it, is a weight or bias of the vision tower."""
    return name.startswith(TOWER) and name.endswith((".weight", ".bias"))


class PendingProof(Proof):
    """An exact proof whose checksums are still being predicted.

    Serving uses this so that engines can already load the version while the host is still hashing
    its weights.
    """

    def __init__(self, model_digest: str) -> None:
        super().__init__(model_digest, {})
        self._ended = asyncio.Event()
        self._failure = ""

    def end(self, exact: dict[str, str] | None, failure: str = "") -> None:
        """Supply the predicted checksums, or None with the reason in `failure`. This wakes the
        installs that are waiting in `derived`."""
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
    """Build one proof for each distinct layout, from checksums that are already predicted.

    `derived` has an entry for each layout in `plain_layouts(layouts)`, in that order. An entry is
    None if the checksums could not be predicted, which gives a witness proof.
    """
    exact_by_layout = dict(zip(plain_layouts(layouts), derived, strict=True))
    model_digest = manifest.model_digest
    tower_digest = _tower_digest(manifest)
    proofs = {}
    for layout in layouts:
        exact = None if layout.plain is None else exact_by_layout[layout.plain]
        proofs[layout] = Proof(model_digest, exact, tower_digest)
    return proofs


def _tower_digest(manifest: Manifest) -> str:
    """Return a digest of the version's vision tower alone, or an empty string if it has none."""
    tensors = {n: t for n, t in manifest.tensors.items() if n.startswith(_TOWER_PREFIXES)}
    return Manifest(manifest.version, tensors).model_digest if tensors else ""


def make_proofs(
    path: Path, layouts: Sequence[EngineLayout]
) -> tuple[Manifest, dict[EngineLayout, Proof]]:
    """Verify the version in the folder `path`, and return its manifest and a proof for each layout.

    This reads all weights. The folder is verified after the checksums are predicted, because a
    prediction from bytes that were damaged in between would reject every engine that loads the
    right ones.

    Raises:
        WeightsInvalid: The folder is damaged, or was replaced during the call.
        OSError: The folder cannot be read.
    """
    manifest = read_manifest(path)
    derived = [derive_proof(path, manifest, layout).exact for layout in plain_layouts(layouts)]
    if read_and_verify(path, finite=True) != manifest:
        raise WeightsInvalid(f"{path} was replaced while it was read")
    return manifest, proofs_of(manifest, layouts, derived)


def derive_proof(
    path: Path, manifest: Manifest, layout: EngineLayout, image: memoryview | None = None
) -> Proof:
    """Return an exact proof for the version in `path` if possible, and otherwise a witness proof.

    An exact proof reads all weights, but does not verify them against `manifest`.

    Args:
        image: The caller's memory mapping of the folder's single weight file, if it has one.
            Reading through it avoids the page faults of a new mapping.

    Raises:
        WeightsInvalid: The weight files do not fit `manifest`.
        OSError: The folder cannot be read.
    """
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
    """Return the checksum of each of an engine's parameters, hashing them in several threads."""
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
    """Return the checksum of one parameter as an engine holds it: cast, padded and concatenated.

    Raises:
        CastUnknown: The published tensors cannot be cast to the engine's dtype here.
    """
    dtype = ENGINE_DTYPES.get(layout.dtype)
    if dtype is None:
        raise CastUnknown(f"dtype {layout.dtype}")
    chunks = [cast(read(n), manifest.tensors[n].dtype, dtype) for n in parameter.parts]
    shapes: list[Sequence[int]] = [manifest.tensors[n].shape for n in parameter.parts]
    if layout.on_cpu:
        chunks = list(map(padded_for_cpu, parameter.parts, shapes, chunks))
        shapes = list(map(shape_on_cpu, parameter.parts, shapes))
    if parameter.zero_rows:  # SGLang pads the vocabulary with rows of zeros.
        first = manifest.tensors[parameter.parts[0]]
        row_bytes = memoryview(chunks[0]).nbytes // first.shape[0]
        chunks.append(bytes(parameter.zero_rows * row_bytes))
    return predict_checksum(chunks, dtype, parameter.shape(shapes))


def _witness_difference(witness: Checksums, shown: Checksums) -> str | None:
    """Describe the first rank whose checksums differ from the witness's, or return None."""
    if len(shown) != len(witness):
        return f"this engine reported checksums for {len(shown)} ranks, another for {len(witness)}"
    for rank, (known, found) in enumerate(zip(witness, shown, strict=True)):
        if found != known:
            return _difference(known, found, f"another engine holds at rank {rank}")
    return None


def _difference(expected: Mapping[str, str], found: Mapping[str, str], source: str) -> str | None:
    """Describe how one rank's checksums differ from the expected ones, or return None.

    `source` is the phrase that precedes the expected checksum in the message.
    """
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
