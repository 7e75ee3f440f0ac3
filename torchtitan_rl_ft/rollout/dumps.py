"""Rollout dumps: a sealed batch in a file, with its images, records, prompts and answers.

A dump holds exactly the sealed arrays, so a loaded batch has the digest of the original.
"""

from __future__ import annotations

import hashlib
import json
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Any

import msgspec
import numpy as np
from tokenizers import Tokenizer

from torchtitan_rl_ft.journal.batch_records import Place, checksum
from torchtitan_rl_ft.journal.dump_files import (
    DumpInvalid,
    from_json_array,
    read_dump,
    read_head,
    to_json_array,
    write_dump,
)
from torchtitan_rl_ft.journal.records import (
    ARRAYS,
    OPTIONAL_ARRAYS,
    TEACHER_LOGPROBS,
    SealedBatch,
    digest,
    episode_of,
)
from torchtitan_rl_ft.journal.samples import NOT_SAMPLED
from torchtitan_rl_ft.models.images.marks import digest_of
from torchtitan_rl_ft.models.served_model import vocabulary_size
from torchtitan_rl_ft.rollout.serving_client import sample_seed, sequence_label, sequence_seed
from torchtitan_rl_ft.task.chat.codec import Codec

KIND = "rollout"
_GROUPS, _RESPONSES = "groups_json", "responses_json"
_IMAGE = "image."  # and the digest
_RECORDS = "records."  # and the id of a group


@dataclass(frozen=True)
class ModelIdentity:
    """What a dump's model and the job's model must have in common."""

    model_type: str
    vocab_size: int
    vocabulary_sha256: str

    @classmethod
    def of(cls, model_path: Path, tokenizer: Tokenizer) -> ModelIdentity:
        """Read it from a Hugging Face folder. Raises OSError, ValueError, KeyError."""
        config = json.loads((model_path / "config.json").read_bytes())
        entries = sorted(tokenizer.get_vocab(with_added_tokens=True).items())
        return cls(
            str(config["model_type"]),
            vocabulary_size(model_path),
            hashlib.sha256(json.dumps(entries).encode()).hexdigest(),
        )


@dataclass(frozen=True)
class Origin:
    """Where a dump comes from, as its header records it."""

    rollout_id: int  # the step that the batch was sealed for
    digest: str  # of the sealed batch
    journal: str  # Journal.uuid, equal for all dumps of one run
    model: ModelIdentity
    run_seed: int


@dataclass(frozen=True)
class DumpedSample:
    """One sample of a dump. Lists are per token after the prompt; `mask` is 1 where it is trained
    on, and observations have the version -1. `response` has only the replies."""

    index: int
    group_id: int
    prompt: dict[str, Any]  # text, answer, epoch, index
    seed: int
    prompt_ids: list[int]
    output_ids: list[int]
    logprobs: list[float]
    versions: list[int]
    mask: list[int]
    reward: float
    advantage: float
    response: str
    episode: int = 0  # in its prompt group
    row: int = 0  # in its episode
    teacher_logprobs: list[float] | None = None


@dataclass(frozen=True)
class RolloutDump:
    """One dumped batch. `prompts` maps each group id to its prompt as JSON, and `images` maps the
    digest of each image in them to its file."""

    batch: SealedBatch
    prompts: Mapping[int, dict[str, Any]]
    responses: list[str]
    origin: Origin
    images: Mapping[str, bytes] = field(default_factory=dict, repr=False)
    record_files: Mapping[int, np.ndarray] = field(default_factory=dict, repr=False)

    @property
    def digest(self) -> str:
        return self.origin.digest

    @property
    def rollout_id(self) -> int:
        return self.origin.rollout_id

    def samples(self) -> Iterator[DumpedSample]:
        """The samples in the order of the batch; `index` is the position in it. Each sequence of an
        episode is a sample."""
        a, scores = self.batch.arrays, self.batch.arrays.get(TEACHER_LOGPROBS)
        first_episodes: dict[int, int] = {}
        first_sequences: dict[int, int] = {}
        prompts: list[list[int]] = []  # of the episode's sequences so far
        for i, episode in enumerate(episode_of(a).tolist()):
            group_id = int(a["group_ids"][i])
            prompt = self.prompts[group_id]
            n = episode - first_episodes.setdefault(group_id, episode)
            sequence = i - first_sequences.setdefault(episode, i)
            start, end = (int(x) for x in a["sample_offsets"][i : i + 2])
            answer = start + int(a["prompt_lens"][i])
            prompts[sequence:] = [a["tokens"][start:answer].tolist()]
            seed = sample_seed(self.origin.run_seed, prompt["epoch"], prompt["index"], n)
            yield DumpedSample(
                index=i,
                group_id=group_id,
                prompt=prompt,
                seed=sequence_seed(seed, sequence_label(prompts)),
                prompt_ids=list(prompts[-1]),
                output_ids=a["tokens"][answer:end].tolist(),
                logprobs=a["logprobs"][answer:end].tolist(),
                versions=a["versions"][answer:end].tolist(),
                mask=a["loss_mask"][answer:end].tolist(),
                reward=float(a["rewards"][i]),
                advantage=float(a["advantages"][i]),
                response=self.responses[i],
                episode=n,
                row=sequence,
                teacher_logprobs=None if scores is None else scores[answer:end].tolist(),
            )


def make_dump(
    origin: Origin, payload: bytes, prompts: Mapping[int, dict[str, Any]], codec: Codec
) -> RolloutDump:
    """Build a dump from the bytes of a sealed batch. Raises records.BatchCorrupt."""
    batch = SealedBatch.from_bytes(memoryview(payload), origin.digest)
    a = batch.arrays
    starts = a["sample_offsets"][:-1] + a["prompt_lens"]
    responses = [
        _replies_text(a["tokens"][start:end], a["versions"][start:end], codec)
        for start, end in zip(starts, a["sample_offsets"][1:], strict=True)
    ]
    return RolloutDump(batch, prompts, responses, origin)


def _replies_text(tokens: np.ndarray, versions: np.ndarray, codec: Codec) -> str:
    """A blank line stands for each observation."""
    if NOT_SAMPLED not in versions:  # splitting takes longer than decoding a short reply
        return codec.response_text(tokens.tolist())
    edges = np.flatnonzero(np.diff(versions != NOT_SAMPLED, prepend=False, append=False))
    return "\n\n".join(codec.response_text(ids.tolist()) for ids in np.split(tokens, edges)[1::2])


def save_dump(path: Path, dump: RolloutDump) -> None:
    """Raises DumpWriteError."""
    groups = [{"group_id": i, "prompt": prompt} for i, prompt in dump.prompts.items()]
    texts = {_GROUPS: to_json_array(groups), _RESPONSES: to_json_array(dump.responses)}
    head = {
        **asdict(dump.origin),
        "batch_id": dump.batch.batch_id,
        "meta": dump.batch.meta,
        "longest_tokens": int(dump.batch.lengths().max(initial=0)),
    }
    if TEACHER_LOGPROBS in dump.batch.arrays:
        head["teacher"] = True
    if dump.images:
        head["images"] = len(dump.images)
    images = {_IMAGE + name: np.frombuffer(data, np.uint8) for name, data in dump.images.items()}
    records = {f"{_RECORDS}{group_id}": data for group_id, data in dump.record_files.items()}
    write_dump(path, KIND, head, {**dump.batch.arrays, **texts, **images, **records})


def load_dump(path: Path) -> RolloutDump:
    """Read a file of `rollout.save_debug_rollout_data` as a `RolloutDump`. Raises DumpInvalid, also
    if the batch does not match its digest."""
    head, arrays = read_dump(path, KIND)
    stored = [name for name in arrays if name.startswith(_IMAGE)]
    images = {name.removeprefix(_IMAGE): arrays.pop(name).tobytes() for name in stored}
    if any(digest_of(data) != name for name, data in images.items()):
        raise DumpInvalid(f"{path} is damaged: an image does not match its digest")
    try:
        stored = [name for name in arrays if name.startswith(_RECORDS)]
        files = {int(name.removeprefix(_RECORDS)): arrays.pop(name) for name in stored}

        def read(places: Sequence[Place]) -> bytes:
            return b"".join(files[p.group_id][p.start : p.start + p.size].data for p in places)

        groups = from_json_array(arrays.pop(_GROUPS))
        responses = from_json_array(arrays.pop(_RESPONSES))
        if set(arrays) - set(OPTIONAL_ARRAYS) != set(ARRAYS):
            raise DumpInvalid(f"{path} is a dump of another format: it holds {sorted(arrays)}")
        batch = SealedBatch(head["batch_id"], arrays, head["meta"]).reading_records(read)
        if any(checksum(read([p])) != p.checksum for p in batch.record_places()):
            raise DumpInvalid(f"{path} is damaged: records do not match their checksum")
        prompts = {int(g["group_id"]): g["prompt"] for g in groups}
        dump = RolloutDump(batch, prompts, responses, msgspec.convert(head, Origin), images, files)
    except (KeyError, TypeError, ValueError) as e:
        raise DumpInvalid(f"{path} is not a complete dump: {type(e).__name__}: {e}") from e
    if digest(batch.to_bytes()) != dump.digest:
        raise DumpInvalid(f"{path} is damaged: its samples do not match their digest")
    return dump


def check_dump(
    path: Path,
    rollout_id: int,
    model: ModelIdentity,
    seq_len: int | None = None,
    teacher: bool | None = None,
) -> Origin:
    """Read only the header. Raises DumpInvalid if the dump belongs to another step or another
    model, or has a sample that does not fit into `seq_len` tokens. `teacher` says whether it must
    hold a teacher's log-probs."""
    head = read_head(path, KIND)
    try:
        origin, longest = msgspec.convert(head, Origin), int(head["longest_tokens"])
    except (KeyError, TypeError, ValueError) as e:
        raise DumpInvalid(f"{path} is not a complete dump: {type(e).__name__}: {e}") from e
    if origin.rollout_id != rollout_id:
        raise DumpInvalid(f"{path} holds rollout {origin.rollout_id}, not {rollout_id}")
    if origin.model != model:
        differs = next(k for k, v in asdict(model).items() if getattr(origin.model, k) != v)
        raise DumpInvalid(
            f"{path} was sampled from another model: {differs} {getattr(origin.model, differs)}, "
            f"the model of this job has {getattr(model, differs)}"
        )
    if teacher and not head.get("teacher"):
        raise DumpInvalid(f"{path} holds no log-probs of a teacher: remove rl.teacher")
    if head.get("teacher") and teacher is False:
        raise DumpInvalid(f"{path} was scored by a teacher: set rl.teacher to train on it")
    if seq_len is not None and longest - 1 > seq_len:  # the last token is a target only
        raise DumpInvalid(
            f"{path} holds a sample of {longest} tokens, training.seq_len = {seq_len} takes "
            f"{seq_len + 1}"
        )
    return origin
