"""Runs in each process of a job on parts of a card (card_parts.py). It imports no library, but
patches some when the process imports them."""

import importlib.util
import os
import signal
import sys
import time
from pathlib import Path

CONTEXT_BYTES = 512 << 20
GRADIENT_BYTES = 1 << 20
"""The other all-reduces of a step are smaller."""

PEER_S = 2.0


def confine(cuda):
    """Limit torch's allocator to the part, and show SGLang the part's free memory. Neither counts
    other processes, whose memory comes and goes with other tests."""
    size = int(os.environ["CARD_PART_BYTES"])
    room, set_fraction = size - CONTEXT_BYTES, cuda.set_per_process_memory_fraction

    def limit(fraction, device=None):
        set_fraction(fraction * size / cuda.get_device_properties(0).total_memory, 0)

    cuda._lazy_call(lambda: limit(room / size))
    cuda.set_per_process_memory_fraction = limit
    cuda.mem_get_info = lambda device=None: (room - cuda.memory_reserved(0), size)


def share_the_card(gpus):
    """A role that is given any part gets the card."""
    only, card = gpus.only, gpus.Gpu(os.environ["CARD_INDEX"])
    gpus.only = lambda chosen: only([card] if chosen else [])


def obey_orders(process_group):
    """A file named after a replica group holds a signal. The group sends it to itself when the
    others have entered the all-reduce of the gradients, and are waiting for its values."""
    allreduce = process_group.ProcessGroupWrapper.allreduce

    def interrupted(self, tensors, opts):
        name = f"trainer-{os.environ.get('TORCHTITAN_RL_FT_REPLICA_ID')}"
        order = Path(os.environ["CARD_ORDERS"], name)
        if tensors[0].nbytes >= GRADIENT_BYTES and order.exists():
            signum = signal.Signals[order.read_text()]
            time.sleep(PEER_S)
            order.with_suffix(".sent").write_text(str(time.monotonic()))
            order.unlink()
            os.kill(os.getpid(), signum)
        return allreduce(self, tensors, opts)

    process_group.ProcessGroupWrapper.allreduce = interrupted


class AfterImport:
    def __init__(self, patches):
        self._patches, self._finding = patches, set()

    def find_spec(self, name, path, target=None):
        if name not in self._patches or name in self._finding:
            return None
        self._finding.add(name)  # so that the other finders answer
        try:
            spec = importlib.util.find_spec(name)
        finally:
            self._finding.remove(name)
        if spec is not None:
            load = spec.loader.exec_module

            def exec_module(module):
                load(module)
                self._patches[name](module)

            spec.loader.exec_module = exec_module
        return spec


PATCHES = {
    "torch.cuda": confine,
    "torchtitan_rl_ft.base.host.gpus": share_the_card,
    "torchft.process_group": obey_orders,
}
sys.meta_path.insert(0, AfterImport(PATCHES))
if sys.argv[0].endswith("cuda_probe.py"):
    sys.argv[1] = "1"  # the number of GPUs that CUDA must find
