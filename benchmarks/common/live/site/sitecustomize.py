"""Makes a trainer's pass or an engine's forward hang, run out of memory or take long, on order.

turns.py puts this folder on a job's PYTHONPATH. An order is a file in $PASS_ORDERS, named by a pid,
with a key of ACTS. That process takes it once, and writes the time to PID.struck.
"""

import ast
import collections
import ctypes
import importlib.machinery
import os
import signal
import sys
import time
from pathlib import Path

WORK_S = 25.0


def spin():
    """Use the CPU in a native call, as a wait for a hung GPU does."""
    libc, lock = ctypes.CDLL(None), ctypes.byref(ctypes.c_int())
    libc.pthread_spin_init(lock, 0)
    for _ in range(2):
        libc.pthread_spin_lock(lock)


def loop():
    while True:
        pass


def run_out_of_memory():
    raise sys.modules["torch"].OutOfMemoryError("CUDA out of memory (injected)")


def trace():
    """Run varied Python code without a mark of progress, as torch.compile does."""
    source, end_s = Path(ast.__file__).read_text(), time.monotonic() + WORK_S
    while time.monotonic() < end_s:
        ast.unparse(ast.parse(source))


ACTS = {
    "blocks": lambda: time.sleep(86400),
    "spins in native code": spin,
    "spins in Python": loop,
    "is frozen": lambda: os.kill(os.getpid(), signal.SIGSTOP),
    "runs out of memory": run_out_of_memory,
    "traces code": trace,
    "waits for a compiler": lambda: os.system(f"timeout {WORK_S} sh -c 'while :; do :; done'"),
}


def obey():
    order = Path(os.environ["PASS_ORDERS"], str(os.getpid()))
    if order.exists():
        act = ACTS[order.read_text()]
        order.write_text(repr(time.monotonic()))
        order.rename(order.with_suffix(".struck"))
        act()


def wrap_trainer(module):
    packed_loss, sizes = module.packed_loss, collections.deque(maxlen=4)

    def disturbed_loss(model, loss_fn, row, *args):
        loss = packed_loss(model, loss_fn, row, *args)
        sizes.append(row.n_tokens)
        if row.n_tokens > 0.75 * max(sizes):  # the small rest of a batch would fit
            obey()
        return loss

    module.packed_loss = disturbed_loss


def wrap_engine(module):
    forward = module.ModelRunner.forward

    def disturbed_forward(*args, **kwargs):
        obey()
        return forward(*args, **kwargs)

    module.ModelRunner.forward = disturbed_forward


WRAPPERS = {
    "torchtitan_rl_ft.trainer.rl_trainer": wrap_trainer,
    "sglang.srt.model_executor.model_runner": wrap_engine,
}


class WrappingLoader(importlib.machinery.SourceFileLoader):
    @classmethod
    def find_spec(cls, name, path, target=None):
        if name not in WRAPPERS:
            return None
        spec = importlib.machinery.PathFinder.find_spec(name, path)
        spec.loader = cls(name, spec.origin)
        return spec

    def exec_module(self, module):
        super().exec_module(module)
        WRAPPERS[self.name](module)


sys.meta_path.insert(0, WrappingLoader)
