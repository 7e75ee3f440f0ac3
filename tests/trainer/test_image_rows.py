"""On micro-batches with images, the trainer computes what transformers does on single samples."""

import dataclasses
import json
import random
from unittest import mock

import numpy as np
import pytest
import torch
from family_gradients import gradients, wrapped_model
from image_batches import PICTURES, TALL, ImageBatch, assert_same_gradients, store
from peft_models import load, make_adapter
from sealed_batches import sealed
from transformers import AutoModelForImageTextToText
from vision_models import FAMILIES, Reference, make_vision_model

from torchtitan_rl_ft.config.derived.lora import job_lora
from torchtitan_rl_ft.config.resolve import resolve
from torchtitan_rl_ft.job.model_identity import record_model
from torchtitan_rl_ft.models.hf_config import ModelConfigError
from torchtitan_rl_ft.models.images.tokens import ImageTokens
from torchtitan_rl_ft.trainer import frozen_tower
from torchtitan_rl_ft.trainer.lora import Adapter
from torchtitan_rl_ft.trainer.losses.logprobs import packed_logprobs
from torchtitan_rl_ft.trainer.losses.packing import Branch, pack, plan_micro_batches
from torchtitan_rl_ft.trainer.losses.recorder import Recorder
from torchtitan_rl_ft.trainer.process import heartbeat
from torchtitan_rl_ft.weights.export.adapters import write_adapter
from torchtitan_rl_ft.weights.export.writer import write_export

pytestmark = pytest.mark.filterwarnings("ignore:torch.distributed is disabled")


def tower_of(folder):
    images = store(folder.with_name("images"))
    return frozen_tower.FrozenTower(folder, images, torch.device("cpu"), torch.float32)


def gap(model, row, expected):
    return (packed_logprobs(model, row, row.labels_BAC, Recorder()) - expected).abs().max()


@pytest.mark.parametrize(
    ("family", "changes", "max_pixels"),
    [(family, {}, 4096) for family in FAMILIES]
    + [
        pytest.param(f, {"tie_word_embeddings": f == "idefics3"}, 600, marks=pytest.mark.extended)
        for f in FAMILIES
    ],
)
def test_log_probs_and_gradients_equal_transformers(tmp_path, family, changes, max_pixels):
    folder = make_vision_model(tmp_path / "model", family, **changes)
    model, case = wrapped_model(folder), ImageBatch(folder, max_pixels=max_pixels)
    row, expected = tower_of(folder).with_features(case.row), case.logprobs()
    assert len(row.images) == 5  # of 12 in the samples
    assert gap(model, row, expected) < 1e-4
    assert_same_gradients(gradients(model, row), case.gradients())
    without_mrope = gap(model, dataclasses.replace(row, rope_3S=None), expected)
    assert (without_mrope > 1e-2) == (family != "idefics3")
    if family == "qwen3_vl":
        without_deepstack = row.features_BSD[..., : model.config.dim]
        assert gap(model, dataclasses.replace(row, features_BSD=without_deepstack), expected) > 1e-2


@pytest.mark.parametrize("other", [("a" * 7 + "b" * 14, 2, 3), ("a" * 21, 3, 2), ("a" * 21, 2, 2)])
def test_a_shared_prefix_does_not_end_inside_an_image(other):
    images = [ImageTokens("a" * 21, 2, 3), ImageTokens(*other), ImageTokens(*other)]
    batch = sealed([([1, 3, *x.ids(), 4 + i], [2], 1.0, [0.0]) for i, x in enumerate(images)])
    (branches,) = plan_micro_batches(batch, np.arange(3), 32)
    assert [branch.shared for branch in branches] == [0, 2, 2 + images[1].length]
    assert pack(batch, branches, 32).images == [(2, images[0]), (9, images[1])]


def test_the_tower_loads_at_the_first_image_and_encodes_each_once(tmp_path, monkeypatch):
    folder = make_vision_model(tmp_path / "model", "qwen2_5_vl")
    tower, case = tower_of(folder), ImageBatch(folder)
    wide, other, text = (pack(case.batch, [Branch(i, 0)], 64) for i in (0, 2, 8))
    monkeypatch.setattr(
        frozen_tower, "read_image", read := mock.Mock(wraps=frozen_tower.read_image)
    )
    assert tower.with_features(text) is text and not list(tower.parameters())

    before = torch.get_rng_state().tolist(), random.getstate()
    first = [tower.with_features(row) for row in (case.row, wide, other)][1]
    assert (torch.get_rng_state().tolist(), random.getstate()) == before
    assert read.call_count == len(PICTURES)

    tower.forget_images()
    monkeypatch.setattr(heartbeat, "report_progress", progress := mock.Mock(return_value=None))
    assert torch.equal(tower.with_features(wide).features_BSD, first.features_BSD)
    assert progress.call_count == 2  # the tower's layers

    monkeypatch.setattr(frozen_tower, "FEATURE_CACHE", 0)
    read.reset_mock()
    for row in (other, other, wide, wide):
        tower.with_features(row)
    assert read.call_count == 2


def test_a_model_without_a_whole_tower_is_refused(tmp_path):
    folder = make_vision_model(tmp_path / "model", "qwen2_5_vl")
    row, config = ImageBatch(folder, [[TALL]]).row, json.loads((folder / "config.json").read_text())
    for change, problem in (
        ({"vision_config": config["vision_config"] | {"depth": 3}}, "lacks visual.blocks.2"),
        ({"model_type": "qwen2"}, "cannot take the batch's images"),
    ):
        (folder / "config.json").write_text(json.dumps(config | change))
        with pytest.raises(ModelConfigError, match=problem):
            tower_of(folder).with_features(row)


@pytest.mark.extended
@pytest.mark.timeout(300)
@pytest.mark.parametrize("family", FAMILIES)
def test_an_adapter_and_its_exports_equal_peft(tmp_path, family):
    base, auto = make_vision_model(tmp_path / "base", family), AutoModelForImageTextToText
    targets = r".*(language|text)_model.*proj\w*"
    initial = make_adapter(base, tmp_path / "initial", auto, target_modules=targets)
    keys = {"job.dump_folder": tmp_path, "model.hf_assets_path": base, "lora.adapter_path": initial}
    job, case = resolve([f"--{key}={value}" for key, value in keys.items()]), ImageBatch(base)
    model = wrapped_model(base, adapter=(adapter := Adapter(job_lora(job, base))))
    adapter.reset(0, str(initial))
    row = tower_of(base).with_features(case.row)
    assert gap(model, row, case.logprobs()) > 1e-2

    record_model(job, fresh=True)
    write_adapter(job, tmp_path / "adapter", adapter.factors().in_peft_format(), {})
    for folder in (initial, tmp_path / "adapter"):
        theirs = load(base, folder, auto)
        assert theirs.get_nb_trainable_parameters()[0] == adapter.lora.parameters
        case.reference.model = theirs.get_base_model()
        assert gap(model, row, case.logprobs()) < 1e-4
    merged = adapter.factors().merge_folder(base, "float32")
    write_export(tmp_path / "merged", merged, metadata=base, dtype=None, record={})
    assert gap(model, row, case.logprobs(Reference(tmp_path / "merged"))) < 1e-4
