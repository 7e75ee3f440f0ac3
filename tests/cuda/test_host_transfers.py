"""What offloads, checksums and saves ask of a GPU. The cases run in a process on null GPUs."""

import gc
import os
import subprocess
import sys
from pathlib import Path
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from null_gpu import computing, counters
from tiny_trainer import TinyTrainer

from torchtitan_rl_ft.trainer.checkpoint import host_copy
from torchtitan_rl_ft.trainer.colocation.offload import Offload
from torchtitan_rl_ft.trainer.guards.state_hashes import hash_of_copy, hashes
from torchtitan_rl_ft.trainer.guards.update_rehearsal import rehearse

GPU = torch.device("cuda", 1)
LAYERS, WIDTH = 8, 50
FROZEN, TRAINED, OTHER = 4 * LAYERS * WIDTH**2, 4 * LAYERS * WIDTH, 4 * 3


class Rank:
    """Its weights are frozen, and its biases are trained."""

    def __init__(self):
        self.model = torch.nn.Sequential(*(torch.nn.Linear(WIDTH, WIDTH) for _ in range(LAYERS)))
        self.model.register_buffer("other", torch.arange(3.0))
        self.files = {name: t.clone() for name, t in self.model.state_dict().items()}
        for layer in self.model.to(GPU):
            layer.weight.requires_grad_(False)
        trained = {n: p.detach() for n, p in self.model.named_parameters() if p.requires_grad}
        self.state = Offload()
        self.state.host_copy = host_copy.HostCopy(lambda: trained)
        self.state.add_modules([self.model])
        self.load()

    def load(self):
        self.model.load_state_dict(self.files)
        self.state.frozen_loaded([self.model])

    def turn(self):
        self.state.host_copy.changed()
        return cost(self.state.offload), cost(self.state.restore)

    def is_intact(self):
        expected = [hash_of_copy(tensor, GPU) for tensor in self.files.values()]
        return hashes(self.model.state_dict()) == expected


def cost(call):
    before = counters.read()
    call()
    return counters.read() - before


def frozen_parameters_are_copied_once():
    rank = Rank()
    assert rank.turn()[0].to_host == FROZEN + TRAINED + OTHER
    out, back = rank.turn()
    assert (out.to_host, back.to_device) == (TRAINED + OTHER, FROZEN + TRAINED + OTHER)
    assert (out.synchronizations, back.synchronizations) == (3, 1)  # one is the host copy's
    assert (out + back).pageable == 0 and rank.is_intact()


def a_corrupt_copy_shows_and_lasts_until_the_next_load():
    rank = Rank()
    rank.turn()
    rank.state._frozen_buffer.tensors["3"][5] ^= 1
    rank.turn()
    assert not rank.is_intact()
    rank.load()
    rank.turn()
    assert rank.is_intact()


def memory_that_cannot_be_pinned_works_too():
    with mock.patch.object(host_copy, "pin_memory", side_effect=RuntimeError("refused")) as pin:
        rank = Rank()
        rank.turn()
        assert rank.turn()[0].pageable == TRAINED + OTHER
    assert rank.is_intact() and pin.call_count == 3


def a_trainer_that_is_dropped_unpins_its_memory():
    gc.collect()
    with mock.patch.object(host_copy, "unpin_memory", wraps=host_copy.unpin_memory) as unpin:
        Rank().state.offload()
        gc.collect()
    assert unpin.call_count == 3


def checksums_and_a_rehearsal_wait_once():
    rank = Rank()
    assert cost(rank.is_intact).synchronizations == 1
    optimizer = torch.optim.AdamW(rank.model.parameters(), fused=True)
    for layer in rank.model:
        layer.bias.grad = torch.ones_like(layer.bias)
    optimizer.step()
    assert cost(lambda: rehearse([optimizer])).synchronizations == 1


def a_background_save_touches_no_other_gpu(folder):
    dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    trainer = TinyTrainer(folder, model=torch.nn.Linear(WIDTH, WIDTH).to(GPU), async_mode="async")
    trainer.manager.host_copy = host_copy.HostCopy(trainer.model.state_dict)
    trainer.step = 1
    trainer.manager.save_for_exit(1)
    assert trainer.told == ["saved 1"] and counters.read().contexts == 1 << GPU.index


@pytest.mark.timeout(300)
def test_the_cases_on_null_gpus(tmp_path):
    env = os.environ | computing.environment() | {"PYTHONPATH": os.pathsep.join(sys.path)}
    subprocess.run([sys.executable, __file__, tmp_path], env=env, check=True)


if __name__ == "__main__":
    torch.cuda.set_device(GPU)
    frozen_parameters_are_copied_once()
    a_corrupt_copy_shows_and_lasts_until_the_next_load()
    memory_that_cannot_be_pinned_works_too()
    a_trainer_that_is_dropped_unpins_its_memory()
    checksums_and_a_rehearsal_wait_once()
    a_background_save_touches_no_other_gpu(Path(sys.argv[1]))
