"""Only the first layers are recomputed, until a rank runs out of memory."""

from types import SimpleNamespace

import pytest
import torch
from torch import nn

from torchtitan_rl_ft.config.resolve import resolve
from torchtitan_rl_ft.trainer.errors import PassTooLarge
from torchtitan_rl_ft.trainer.losses.batching import MicroBatcher
from torchtitan_rl_ft.trainer.memory import advice, savings
from torchtitan_rl_ft.trainer.rl_trainer import Config
from torchtitan_rl_ft.trainer.titan import FullAC

LAYERS = 4


@pytest.fixture
def start(tmp_path, monkeypatch):
    """Gives the saver of a new trainer process, and the policy of its model."""
    monkeypatch.setattr(advice, "warn", lambda *_, **__: None)

    def start(skipped, chunk=1024):
        keys = [f"--job.dump_folder={tmp_path}", f"--training.loss_chunk_tokens={chunk}"]
        job = resolve([*keys, f"--activation_checkpoint.skip_layers={skipped}"])
        saver = savings.MemorySaver(job, lambda: None)
        config = saver.applied_to(Config(activation_checkpoint=FullAC.Config()))
        return saver, config.activation_checkpoint

    return start


def passes(policy):
    """The layers that run again in the backward pass, and the input's gradient."""
    torch.manual_seed(0)
    layers, ran = nn.ModuleList(nn.Linear(4, 4) for _ in range(LAYERS)), []
    for i, layer in enumerate(layers):
        layer.register_forward_pre_hook(lambda *_, i=i: ran.append(i))
    if policy:
        policy.build(dump_folder="").apply(nn.ModuleDict({"layers": layers}))
    x = torch.ones(4, requires_grad=True)
    nn.Sequential(*layers)(x).sum().backward()
    return sorted(ran[LAYERS:]), x.grad.tolist()


@pytest.mark.parametrize(("skipped", "recomputed"), [(0, 4), (1, 3), (4, 0), (5, 0)])
def test_the_last_layers_keep_their_activations(start, skipped, recomputed):
    assert passes(start(skipped)[1]) == (list(range(recomputed)), passes(None)[1])


@pytest.mark.parametrize(("skipped", "chunk"), [(3, 8192), (3, 1024), (0, 8192)])
def test_a_sample_that_does_not_fit_gives_up_both(start, skipped, chunk):
    def compute():
        raise torch.OutOfMemoryError("CUDA out of memory")

    saver, _ = start(skipped, chunk)
    assert saver.chunk_tokens == chunk
    with pytest.raises(PassTooLarge) as raised:
        saver.run(
            SimpleNamespace(n_tokens=64, samples=[0]),
            MicroBatcher(full_samples=1, seq_len=64),
            compute,
        )
    assert raised.value.adapted and not raised.value.can_repeat
    saver, policy = start(skipped, chunk)
    assert saver.chunk_tokens == 1024 and passes(policy)[0] == list(range(LAYERS))
