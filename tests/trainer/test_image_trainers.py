"""Real trainers on batches with images."""

import dataclasses
from unittest import mock

import numpy as np
import pytest
import run_host
import torch
from built_trainers import Run, in_forks, run_cases
from image_batches import PICTURES, PROMPTS, ImageBatch, assert_same_gradients, store
from safetensors.torch import load_file, save_file
from torchft.coordination import LighthouseServer
from vision_models import FAMILIES, Reference, make_vision_model

from torchtitan_rl_ft.base.host.ports import free_port
from torchtitan_rl_ft.config.resolve import Resolved
from torchtitan_rl_ft.job.model_identity import record_model
from torchtitan_rl_ft.models.images.packs import ImageLost
from torchtitan_rl_ft.trainer import frozen_tower
from torchtitan_rl_ft.trainer.errors import PassTooLarge
from torchtitan_rl_ft.trainer.image_encoder import ImageEncoder
from torchtitan_rl_ft.trainer.losses.micro_batch import REFERENCE_LOGPROB
from torchtitan_rl_ft.trainer.losses.packing import Branch, pack
from torchtitan_rl_ft.weights.carried import carried_tensors
from torchtitan_rl_ft.weights.export.checkpoint import export_checkpoint

pytestmark = [pytest.mark.extended, pytest.mark.timeout(240)]


class ImageRun(Run):
    def use(self, family, prompts=PROMPTS, **keys):
        """Every step gets the same batch. The model check compares it with transformers."""
        self.model = make_vision_model(self.model.with_name(family), family)
        self.case = ImageBatch(self.model, prompts)
        self.set(model__hf_assets_path=self.model, training__seq_len=128)
        self.set(**{"recovery__logprob_tolerance": 1e-4} | keys)
        record_model(Resolved.read(self.folder.path), fresh=True)
        store(self.folder.images)
        made_up, arrays = run_host.made_up_batch, self.case.batch.arrays

        def batch(step, seed, ids, *_):
            own = arrays | {"group_ids": np.repeat(ids, len(prompts))}
            return dataclasses.replace(made_up(step, seed, ids), arrays=own)

        self.enter_context(mock.patch.object(run_host, "made_up_batch", batch))
        spy = mock.patch.object(frozen_tower, "read_image", wraps=frozen_tower.read_image)
        self.read = self.enter_context(spy)
        return self


@pytest.fixture
def run(tmp_path):
    with ImageRun(tmp_path / "run") as run:
        yield run


@pytest.mark.parametrize("family", FAMILIES)
def test_a_run_encodes_an_image_once_a_step_and_exports_its_tower(run, family, tmp_path):
    run.use(family, rl__kl_coef=0.1, rl__updates_per_batch=2, checkpoint__enable=True)
    trainer = run.serve().build()
    trainer.train()
    assert run.read.call_count == 2 * len(PICTURES)
    for name, tensor in carried_tensors(run.model).items():
        assert torch.equal(run.published()[name].float(), tensor.float())
    assert export_checkpoint(run.folder.path, tmp_path / "out", dtype="float32") == 2
    exported = run.case.logprobs(Reference(tmp_path / "out"))
    assert (exported - run.case.logprobs()).abs().max() > 1e-2
    torch.testing.assert_close(trainer.logprobs(run.case.row), exported, rtol=0, atol=1e-4)


@pytest.mark.parametrize("family", FAMILIES)
def test_lora_in_bfloat16(run, family):
    keys = {"training__mixed_precision_param": "bfloat16", "recovery__logprob_tolerance": 0.05}
    trainer = run.use(family, lora__rank=2, rl__kl_coef=0.1, **keys).serve().build()
    trainer.train()
    assert trainer.step == 2
    assert {p.dtype for p in trainer._towers[0].parameters()} == {torch.bfloat16}


@pytest.mark.timeout(900)
def test_the_cases_that_fork(tmp_path):
    run_cases(__file__, "forked_*", tmp_path)


@pytest.mark.parametrize(
    ("family", "mode"),
    [
        ("qwen3_5", "full"),
        ("qwen3_5_moe", "full"),
        ("qwen3_vl", "selective"),
        ("qwen3_vl", "none"),
        ("qwen2_5_vl", "selective"),
        ("idefics3", "none"),
    ],
)
def forked_the_warm_up_compiles_all_that_images_need(run, family, mode):
    keys = {"compile__enable": True, "compile__backend": "aot_eager"}
    if rounded := family == "qwen3_5_moe":  # torch compiles experts only in bfloat16
        keys |= {"training__mixed_precision_param": "bfloat16", "recovery__logprob_tolerance": 0.05}
    run.use(family, activation_checkpoint__mode=mode, **keys)
    text = pack(run.case.batch, [Branch(8, 0)], run.case.row.input_BS.shape[1])
    assert not text.images

    def main(_):
        trainer = run.serve().build()
        trainer.load_initial()
        with torch.compiler.set_stance("fail_on_recompile"):
            trainer.forward_backward(run.case.row)
            found = [p.grad.clone() for p in trainer.model_parts[0].parameters()]
            for row in (text, run.case.row, text):
                trainer.forward_backward(row)
        if rounded:  # a tensor of a few values may be further off than the whole
            ours = torch.cat([gradient.full_tensor().flatten() for gradient in found])
            theirs = torch.cat([gradient.flatten() for gradient in run.case.gradients()])
            assert_same_gradients([ours], [theirs], 0.1)
        else:
            assert_same_gradients(found, run.case.gradients())

    assert in_forks(main) == [0]


@pytest.mark.parametrize("family", ["qwen3_5_moe", "qwen3_vl", "qwen2_5_vl", "idefics3"])
def forked_one_of_two_ranks_has_no_images_or_loses_them(run, family):
    keys = {"parallelism__expert_parallel_degree": 2} if family == "qwen3_5_moe" else {}
    keys |= {"fault_tolerance__ranks_per_group": 2, "checkpoint__enable": True}
    run.use(family, PROMPTS[::4], **keys)
    expected = run.case.gradients()

    def main(rank):
        trainer = (run if rank else run.serve()).build()
        trainer.load_initial()
        (row,) = trainer.batcher.split(run.case.batch, np.split(np.arange(4), 2), rank)
        trainer.forward_backward(row)
        assert run.read.called == (rank == 0)
        found = [p.grad.full_tensor() for p in trainer.model_parts[0].parameters()]
        assert_same_gradients(found, expected)
        trainer.abandon_pass()

        def lose(_):
            if rank == 1:  # the other rank then waits in a collective
                trainer._towers[0]._images = run.folder.path / "gone"

        trainer.committed = lose
        with pytest.raises(ImageLost, match="start the job again"):
            trainer.train()
        trainer.link.gather(None)

    assert in_forks(main, ranks=2) == [0, 0]
    assert export_checkpoint(run.folder.path, run.folder.path / "out") == 1


@pytest.mark.parametrize("method", [None, "local_sgd"])
def test_wrong_features_are_computed_again(run, method):
    address = f"127.0.0.1:{free_port()}"
    run.callback(LighthouseServer(bind=address, min_replicas=1).shutdown)
    keys = {"fault_tolerance__semi_sync_method": method, "fault_tolerance__sync_steps": 2}
    run.use("qwen2_5_vl", fault_tolerance__enable=True, **keys if method else {})
    run.folder.register("lighthouse", f"http://{address}")
    trainer, faults = run.serve().build(), [torch.nan]
    encode = ImageEncoder.forward

    def faulty(*args):
        return encode(*args) * (faults.pop() if faults and trainer.train_state.step else 1)

    with mock.patch.object(ImageEncoder, "forward", faulty):
        trainer.train()
    assert trainer.step == 2 and not faults
    assert all(tensor.isfinite().all() for tensor in run.published().values())


def test_a_tower_that_changes_in_memory_is_loaded_again(run, caplog):
    trainer, faults = run.use("qwen2_5_vl").serve().build(), [1e-3]
    encode = ImageEncoder.forward

    def faulty(encoder, *args):
        if faults and trainer.train_state.step:
            encoder.model.visual.merger.ln_q.weight[0] += faults.pop()
        return encode(encoder, *args)

    with mock.patch.object(ImageEncoder, "forward", faulty):
        trainer.train()
    assert "visual.merger.ln_q.weight on rank 0 differs" in caplog.text
    assert trainer.step == 2 and trainer.tower_changes() == []


def test_the_tower_is_offloaded_and_may_run_out_of_memory(run):
    trainer, row = run.use("qwen2_5_vl").serve().build(), run.case.row
    trainer.load_initial()
    with (
        mock.patch.object(ImageEncoder, "forward", side_effect=torch.OutOfMemoryError),
        pytest.raises(PassTooLarge, match="halving the micro-batch"),
    ):
        trainer.logprobs(row)
    before = trainer.logprobs(row)
    trainer.turns.state.offload()
    sizes = {p.untyped_storage().nbytes() for p in trainer._towers[0].parameters()}
    trainer.turns.state.restore()
    run.read.reset_mock()
    assert sizes == {0} and torch.equal(trainer.logprobs(row), before) and run.read.called


def test_a_reference_from_another_folder_sees_through_its_own_tower(run, tmp_path):
    other = make_vision_model(tmp_path / "other", "idefics3")
    for file in other.glob("*.safetensors"):
        save_file({n: t * (1 + ("connector" in n)) for n, t in load_file(file).items()}, file)
    trainer = run.use("idefics3", rl__kl_coef=0.1, rl__kl_reference=other).serve().build()
    trainer._reference.fill = fill = mock.Mock(wraps=trainer._reference.fill)
    trainer.forward_backward(run.case.row)
    _, labels = fill.call_args.args
    expected = run.case.logprobs(Reference(other))
    assert (expected - run.case.logprobs()).abs().max() > 1e-2
    torch.testing.assert_close(labels[0, :, REFERENCE_LOGPROB], expected, rtol=0, atol=1e-4)
