"""An episode counts once, however many rows it has."""

import math
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from packed_batches import model_in, packed

from torchtitan_rl_ft.config.sections import Sections
from torchtitan_rl_ft.journal.records import SealedBatch, digest
from torchtitan_rl_ft.journal.samples import Sample
from torchtitan_rl_ft.rollout import dumps
from torchtitan_rl_ft.rollout.advantages import OwnAdvantages
from torchtitan_rl_ft.rollout.episode import Episode, TokenSequence
from torchtitan_rl_ft.rollout.sealing import AcceptedGroup, group_arrays, seal
from torchtitan_rl_ft.rollout.subsampling import subsample
from torchtitan_rl_ft.rollout.wrong_engines.origins import origin_of
from torchtitan_rl_ft.rollout.wrong_engines.probes import EvaluationProbes
from torchtitan_rl_ft.trainer.losses.packed_loss import packed_loss
from torchtitan_rl_ft.trainer.losses.policy_loss import PolicyLoss

TURNS = [(3, 1, 2, 4), (1, 1, 1, 1), (2, 4, 1, 3)]  # by group and episode
REWARDS = [1.0, 0.0, math.nan, 0.25]


def episode(group, index, split):
    """Turn t comes from engine t and version 1 + t // 2. A group's last episode is truncated."""
    end = "length" if index == 3 else "stop"
    rows = [TokenSequence([1, 3 + group], Sample(finish_reason=end))]
    for turn in range(TURNS[group][index]):
        prompt, sample = rows[-1]
        if turn and split:
            rows.append(
                TokenSequence(
                    [*prompt, *sample.output_ids, 15], sample := Sample(finish_reason=end)
                )
            )
        elif turn:
            extend(sample, [15], 0.0, -1)
        start = len(sample.output_ids)
        extend(sample, [4 + turn] * (1 + (index + turn) % 3), -2.5 - turn / 8, 1 + turn // 2)
        sample.sources.append((start, len(sample.output_ids), f"engine-{turn}"))
    played = Episode(index, rows[0].prompt_ids, 32, None)
    played.sample, played.later_sequences, played.reward = rows[0].sample, rows[1:], REWARDS[index]
    return played


def extend(sample, ids, logprob, version):
    sample.output_ids.extend(ids)
    sample.logprobs.extend([logprob] * len(ids))
    sample.versions.extend([version] * len(ids))


def batch_of(split, **keys):
    groups = []
    for group in range(len(TURNS)):
        rows = [(*row, i) for i in range(4) for row in episode(group, i, split).sequences]
        prompts, samples, episodes = zip(*rows, strict=True)
        groups.append(AcceptedGroup(group, group_arrays(prompts, samples, REWARDS, episodes), 1, 2))
    keys = {"advantage_norm": "std", "loss_norm": "sample"} | keys
    sealed = seal(groups, version=2, age_of=lambda version: 2 - version, **keys)
    return SealedBatch.from_bytes(b"".join(sealed.chunks(1)))


def credit(batch):
    """Each trained token, with its weight, advantage and reward."""
    a, lengths = batch.arrays, batch.lengths()
    by_row = (a[name].repeat(lengths) for name in ("advantages", "rewards"))
    return np.stack([a["tokens"], a["weights"], *by_row], 1)[a["loss_mask"] > 0].tolist()


def test_a_batch_of_one_row_episodes_has_the_digest_that_release_0_2_0_gave_it():
    assert digest(batch_of(False).to_bytes())[:32] == "f9997b1b468191f4e4292da7e4c868c6"


@pytest.mark.parametrize("loss_norm", ["token", "sample"])
@pytest.mark.parametrize(
    "keys",
    [{}, {"advantage_norm": "rloo"}, {"mask_truncated": True}, {"newest_version_only": True}],
)
def test_a_row_per_turn_changes_no_credit_and_no_metric(loss_norm, keys):
    whole, split = (batch_of(each, loss_norm=loss_norm, **keys) for each in (False, True))
    assert (whole.n_samples, split.n_samples) == (12, 24)
    assert credit(split) == credit(whole)
    assert split.meta == whole.meta | {"samples": 12}


@pytest.mark.parametrize("loss_norm", ["token", "sample"])
def test_a_row_per_turn_leaves_the_grpo_gradient_unchanged(tmp_path, loss_norm):
    model, loss = model_in(tmp_path), PolicyLoss.Config(entropy_coef=0.01).build()

    def gradient(split, capacity):
        model.zero_grad()
        for row in packed(batch_of(split, loss_norm=loss_norm), capacity):
            packed_loss(model, loss, row, row.labels_BAC).backward()
        return torch.cat([p.grad.flatten() for p in model.parameters()])

    whole = gradient(False, 256)
    for capacity in (14, 256):
        assert (gradient(True, capacity) - whole).norm() < 1e-5 * whole.norm()


def test_rows_that_repeat_a_history_compute_it_once():
    (whole,), (split,) = (packed(batch_of(each), 256) for each in (False, True))
    assert split.n_tokens == whole.n_tokens


def test_an_advantage_function_sees_episodes(tmp_path):
    code = "def f(rewards, lengths, truncated): return rewards + lengths + 100 * truncated"
    (tmp_path / "by_length.py").write_text(code)
    batch = batch_of(True, advantage_norm=OwnAdvantages(f"{tmp_path}/by_length.py:f", 4))
    assert batch.arrays["advantages"][:10].tolist() == [7] * 3 + [2] + [0] * 2 + [107.25] * 4


def test_rows_count_as_parts_of_their_episode():
    batch = batch_of(True)
    assert [batch.episodes_in(np.arange(n)) for n in (0, 3, 4, 5, 24)] == [0, 1, 2, 2.5, 12]


def test_a_dump_keeps_the_rows_and_a_share_of_it_is_weighted_by_episodes(tmp_path):
    payload, path = batch_of(True).to_bytes(), tmp_path / "1.safetensors"
    origin = dumps.Origin(1, digest(payload), "journal", dumps.ModelIdentity("tiny", 16, ""), 0)
    prompts = {i: {"epoch": 0, "index": i} for i in range(3)}
    codec = SimpleNamespace(response_text=str)
    dumps.save_dump(path, dumps.make_dump(origin, payload, prompts, codec))
    dump = dumps.load_dump(path)
    places = [(g, e, row) for g in range(3) for e in range(4) for row in range(TURNS[g][e])]
    assert [(s.group_id, s.episode, s.row) for s in dump.samples()] == places
    for step in range(4):
        whole, split = (
            subsample(batch, 0.6, seed=0, step=step, loss_norm="sample")
            for batch in (batch_of(False), dump.batch)
        )
        assert credit(split) == credit(whole)
        assert split.episodes_in() == split.meta["samples"] == 8
        assert all(split.meta[k] == v for k, v in whole.meta.items() if k.startswith("reward/"))


def test_spans_and_specimens_name_the_engine_of_each_token_in_each_row():
    episodes, a = [episode(0, i, True) for i in range(4)], batch_of(True).arrays
    origin = origin_of(0, episodes, Sections(), trained=False)
    rows = np.split(a["tokens"], a["sample_offsets"][1:])
    assert sorted(span.sample for span in origin.spans) == list(range(10))
    for span in origin.spans:
        assert span.end == len(rows[span.sample])
        assert {f"engine-{t - 4}" for t in rows[span.sample][span.start :]} == {span.source}
    probes = EvaluationProbes()
    probes.add(episodes[3], SimpleNamespace(temperature=1.0, top_k=-1))
    for specimens in (origin.specimens, probes.specimens()):
        found = {each.source: each.tokens[-1] for each in specimens}
        assert found == {f"engine-{turn}": 4 + turn for turn in range(4)}
