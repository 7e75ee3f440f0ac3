"""Real trainers in the test's own process, with a real ledger in a thread."""

import atexit
import contextlib
import gc
import multiprocessing
import os
import subprocess
import sys
import traceback
from types import SimpleNamespace
from unittest import mock

import torch
import torch.distributed as dist
from reference_trainer import Batch, Reference
from run_host import made_up_batch, seal_one
from safetensors.torch import load_file
from thread_roles import start_roles

from torchtitan_rl_ft import config_registry
from torchtitan_rl_ft.base.events.log import read_events
from torchtitan_rl_ft.base.host.ports import free_port
from torchtitan_rl_ft.base.liveness import pulse
from torchtitan_rl_ft.base.run_folder import RUN_ENV, START_NUMBER_ENV, RunFolder
from torchtitan_rl_ft.config.resolve import resolve
from torchtitan_rl_ft.models.tiny import TinySpec, make_tiny_model
from torchtitan_rl_ft.trainer import rl_trainer
from torchtitan_rl_ft.trainer.process import heartbeat
from torchtitan_rl_ft.trainer.titan import dist_utils

SPEC = TinySpec(layers=1)
KEYS = {
    "job.layout": "manual",
    "training.steps": 2,
    "training.seq_len": 64,
    "training.max_norm": 0.05,
    "optimizer.lr": 0.01,
    "optimizer.eps": 1e-3,  # so that the size of a gradient matters, and its rounding does not
    "checkpoint.enable": False,
    "fault_tolerance.enable": False,
    "fault_tolerance.replica_groups": 1,
    "rl.mode": "async",
    "rl.trust_region": 0.0,
    "rl.samples_per_prompt": 4,
    "rollout.weight_transport": "disk",
    "recovery.exit_signal_handler": False,
    "recovery.logprob_tolerance": 1000,  # the engines' log-probs are made up
}


def sealed_batch(step):
    return made_up_batch(step, 0, [0, 1])


class Run(contextlib.ExitStack):
    """A run folder. Leaving it undoes what trainers do to their process."""

    def __init__(self, path):
        super().__init__()
        self.folder, self.trainer = RunFolder(path), None
        self.model = make_tiny_model(path.with_name("policy"), 0, SPEC)
        self.keys = KEYS | {"job.dump_folder": path, "model.hf_assets_path": self.model}
        self.heap, self.requests = [], []
        place = {"RANK": "0", "LOCAL_RANK": "0", "WORLD_SIZE": "1", "MASTER_ADDR": "127.0.0.1"}
        place |= {"MASTER_PORT": str(free_port()), RUN_ENV: str(path), START_NUMBER_ENV: "1"}
        for context in (
            mock.patch.dict(os.environ, place, TORCHTITAN_RL_FT_TOKEN="built-trainer-token"),
            mock.patch.object(heartbeat, "_heartbeat", None),
            mock.patch.object(heartbeat.Heartbeat, "start"),  # it could end the process
            mock.patch.object(pulse, "offer_stacks"),
            mock.patch.object(rl_trainer, "keep_heap", lambda: self.heap.append("keep")),
            mock.patch.object(rl_trainer, "trim_heap", lambda: self.heap.append("trim")),
            mock.patch.object(rl_trainer.cpu_products, "use_fastest"),  # it would outlast the test
            mock.patch("sys.excepthook"),
            torch.autograd.set_multithreading_enabled(True),
        ):
            self.enter_context(context)
        self.callback(dist_utils.set_spmd_backend, dist_utils.get_spmd_backend())
        self.callback(gc.enable)
        self.callback(self._end_trainer)

    def set(self, **keys):
        self.keys |= {key.replace("__", "."): value for key, value in keys.items()}
        words = {k: str(v).lower() if isinstance(v, bool) else v for k, v in self.keys.items()}
        resolve([f"--{key}={word}" for key, word in words.items()]).write()
        return self

    def build(self):
        """A new trainer, in the place of the last one."""
        self._end_trainer()
        self.trainer = config_registry.from_run().build()
        return self.trainer

    def _end_trainer(self):
        if self.trainer is not None:
            self.trainer.close()
        if dist.is_initialized():
            dist.destroy_process_group()
            os.environ["MASTER_PORT"] = str(free_port())

    def serve(self, outcome="done", at_step=None):
        """Start a ledger that ends the run once `at_step` is published, and a fake serving."""
        self.stop_serving()
        last = at_step or self.keys["training.steps"]

        def seal(journal):
            shape = SimpleNamespace(groups=2, seed=0, samples=4, longest=8, nan_step=0)
            while len(journal.plan) < last:
                seal_one(journal, shape)

        def answer(ledger, route, body):
            self.requests.append((route, body))
            if route == "publish" and body["step"] == last and outcome:
                ledger.set_outcome(outcome, "the test says so")
            return {"version": len(self.requests), "installed": [], "released": []}

        self.stop_serving = self.callback(start_roles(self.folder, seal, answer))
        return self

    def stop_serving(self):
        pass

    def sent(self, route):
        """The requests that serving has received."""
        return [body for name, body in self.requests if name == route]

    def published(self):
        return load_file(f"{self.sent('publish')[-1]['path']}/model.safetensors")

    def events(self, kind):
        return [event for event in read_events(self.folder.events) if event.kind == kind]

    def reference(self, kind=Reference, **keys):
        """The independent trainer, on this run's batches."""
        reference = kind(self.folder.path, self.keys | keys, reward=None)
        reference.batch = padded_batch
        return reference


def padded_batch(step):
    arrays = {key: torch.tensor(array) for key, array in sealed_batch(step).arrays.items()}
    lengths = arrays["sample_offsets"].diff()
    tokens, mask, logprobs = (
        torch.nn.utils.rnn.pad_sequence(arrays[key].split(lengths.tolist()), batch_first=True)
        for key in ("tokens", "loss_mask", "logprobs")
    )
    mask = mask[:, 1:].bool()
    return Batch(tokens.long(), lengths, arrays["advantages"], mask, logprobs[:, 1:], mask * step)


def run_cases(file, names, tmp_path, **env):
    """Run the functions of `file` that match the pattern `names` as tests, in a new pytest."""
    options = ["-o", f"python_functions={names}", "-p", "no:cacheprovider", "--basetemp", tmp_path]
    command = [sys.executable, "-m", "pytest", "-q", *options, file]
    assert subprocess.run(command, env=os.environ | env).returncode == 0


def in_forks(main, ranks=1):
    """Call `main(rank)` in each rank of a forked group, and return the exit codes. For several
    ranks, and for what a process cannot undo. Start the ledger inside, not before.

    Once any test has started autograd's threads, a fork of its process cannot run a backward pass.
    So name the calling test `forked_*`, and give it a new process with `run_cases`.
    """
    case = os.environ["PYTEST_CURRENT_TEST"]
    assert "::forked_" in case, f"{case}: name it forked_*, and run it with run_cases"

    def rank_main(rank):
        atexit._clear()  # pytest's
        torch.set_num_threads(1)
        os.environ.update(RANK=str(rank), WORLD_SIZE=str(ranks))
        try:
            main(rank)
        except BaseException:
            traceback.print_exc()
            os._exit(1)
        os._exit(0)  # without waiting for threads

    fork = multiprocessing.get_context("fork").Process
    processes = [fork(target=rank_main, args=(rank,)) for rank in range(ranks)]
    with contextlib.ExitStack() as stack:
        for process in processes:
            process.start()
            stack.callback(process.kill)
        for process in processes:
            process.join()
    return [process.exitcode for process in processes]
