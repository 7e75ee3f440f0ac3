"""The process behind trace.py: rank 0 of a job's first group, with the real loop and ledger."""

import contextlib
import dataclasses
import faulthandler
import gc
import importlib
import logging
import os
import pickle
import sys
import traceback
import warnings
from multiprocessing.connection import Connection

import numpy as np
import torch
import triton
from run_host import made_up_batch
from thread_roles import start_roles
from torch._dynamo.utils import counters as dynamo_counters

from null_gpu import counters, images, models, stand_ins
from null_gpu.trace import Span, Trace, estimate
from torchtitan_rl_ft import config_registry
from torchtitan_rl_ft.base.events.log import read_events
from torchtitan_rl_ft.base.run_folder import LIGHTHOUSE_ENV, RUN_ENV, START_NUMBER_ENV
from torchtitan_rl_ft.config.derived.model_folder import model_folder
from torchtitan_rl_ft.config.planning.engine_options import GPU_CONTEXT
from torchtitan_rl_ft.config.planning.layout.summary import summary
from torchtitan_rl_ft.config.planning.memory import trainer_rank
from torchtitan_rl_ft.config.planning.model_sizes import policy_size
from torchtitan_rl_ft.config.schema.keys import load_schema
from torchtitan_rl_ft.journal.records import SealedBatch
from torchtitan_rl_ft.journal.store import NewGroup
from torchtitan_rl_ft.models.platform.patching import patch
from torchtitan_rl_ft.trainer.step.attempt import Attempt
from torchtitan_rl_ft.trainer.step.phases import PhaseClock

GPU = 1
"""Not 0, which a thread uses unless it is told otherwise."""

LATE_IMPORTS = ("transformers.modeling_utils", "transformers.modeling_layers")
"""What many forks would import again."""


class Finished(BaseException):
    """Leaves the loop without a last save."""


class Recorder:
    def __init__(self, found):
        self.found, self.step, self.phase, self.since = found, 0, "starting", counters.read()
        self.kernels = []
        triton.knobs.compilation.listener = lambda src, **_: self.kernels.append(src.name)

    def enter(self, phase):
        now, cuda = counters.read(), torch.cuda
        peaks = cuda.max_memory_allocated(GPU), cuda.max_memory_reserved(GPU)
        self.found.spans.append(Span(self.step, self.phase, now - self.since, *peaks))
        RESET_PEAKS(GPU)
        self.phase, self.since = phase, now

    def follow(self, trainer):
        found, enter, run_micro_batches = self.found, PhaseClock.enter, Attempt.run_micro_batches
        train_step, forward_backward = trainer.train_step, trainer.forward_backward

        def step(batches):
            self.enter(self.phase)
            found.graphs.append(dynamo_counters["stats"]["unique_graphs"])
            found.kernels.append(len(self.kernels))
            if self.step == found.case.steps:
                raise Finished
            self.step, found.micro_batches = self.step + 1, []
            found.row_synchronizations = 0
            train_step(batches)

        def micro_batch(row):
            found.micro_batches.append(row.input_BS.shape[1])
            found.images += len(row.images)
            found.lengths.add(row.input_BS.shape[1])
            return forward_backward(row)

        def rows(*args):
            before = counters.read()
            yield from run_micro_batches(*args)
            found.row_synchronizations += (counters.read() - before).synchronizations

        def phase(clock, name):
            self.enter(name)
            enter(clock, name)

        patch(Attempt, "run_micro_batches", rows)
        patch(PhaseClock, "enter", phase)
        patch(trainer, "train_step", step)
        patch(trainer, "forward_backward", micro_batch)


RESET_PEAKS = torch.cuda.reset_peak_memory_stats


def sample_count(job, case):
    if not case.rows:
        return job.get("rl.groups_per_step") * job.get("rl.samples_per_prompt")
    ft = job.sections.fault_tolerance
    shares = ft.replica_groups * ft.ranks_per_group
    for kind in ("context", "tensor"):
        shares //= job.get(f"parallelism.{kind}_parallel_degree")
    rows = case.rows * job.get("rl.updates_per_batch") * shares
    rows *= ft.sync_steps if ft.semi_sync_method else 1
    return rows * job.get("training.local_batch_size")


def batch_of(job, case, step, group_ids, pictures):
    """Samples with the longest answers and no common prompts, which need the most memory. Those of
    the first step fill their rows exactly, and the others differ in length. Each prompt has its
    own one of any `pictures`."""
    rng, count = np.random.default_rng(step), len(group_ids)
    parts = rng.uniform(1 if step == 1 else case.shortest, 1, count)
    parts *= case.scales[(step - 1) % len(case.scales)]
    lengths = np.maximum(2, job.get("training.seq_len") * parts).astype(np.int64)
    prompts = np.maximum(1, lengths - job.get("rollout.max_response_tokens"))
    mask = np.concatenate([np.arange(n) >= p for n, p in zip(lengths, prompts, strict=True)])
    like = made_up_batch(step, 0, group_ids, samples=1)
    arrays = like.arrays | {
        "tokens": rng.integers(3, 10_000, len(mask)),
        "sample_offsets": np.r_[0, lengths.cumsum()],
        "prompt_lens": prompts,
        "logprobs": 0 * mask,
        "loss_mask": mask,
        "versions": np.where(mask, step, -1),
        "weights": mask / mask.sum(),
        "advantages": np.ones(count),
    }
    for start, length, image in zip(arrays["sample_offsets"], prompts, pictures, strict=False):
        arrays["tokens"][start + 1 : start + length - 1][: image.length] = image.ids()
    return SealedBatch(0, {k: v.astype(like.arrays[k].dtype) for k, v in arrays.items()}, like.meta)


def start_ledger(job, case):
    """Returns the first group of each batch."""
    firsts, pictures = {}, images.store(job, sample_count(job, case))
    if pictures:
        models.write_weights(model_folder(job), images.tower_shapes(model_folder(job)))

    def seal(journal):
        for step in range(1, case.steps + 1):
            groups = [NewGroup({}, f"{step}:{i}") for i in range(sample_count(job, case))]
            ids = journal.issue(groups, {})
            for group_id in ids:
                journal.accept(group_id, {"x": np.zeros(1)})
            journal.seal(batch_of(job, case, step, ids, pictures), ids)
            firsts[step] = ids[0]

    answer = {"released": [], "dtype": "bfloat16"}
    start_roles(job.run_folder, seal, lambda *_: answer, "status|release|trainers")
    return firsts


def run(found, folder):
    case = found.case
    job = case.job(folder)
    job.write()
    ft = job.sections.fault_tolerance
    found.layout = summary(job, "these GPUs").split(";")[0]
    found.estimated, found.outside = estimate(job)
    os.environ.update(RANK="0", LOCAL_RANK=str(GPU), WORLD_SIZE=str(ft.ranks_per_group))
    os.environ.update({RUN_ENV: str(job.run_folder.path), START_NUMBER_ENV: "1"})
    os.environ.update({LIGHTHOUSE_ENV: "unused", "TORCHTITAN_RL_FT_TOKEN": "traced-rank-token"})
    os.environ["NULL_GPU_SM"] = str(case.sm)
    if case.limited:
        room = case.gpu_bytes - found.outside
        if job.sections.rollout.is_resident:  # the trainer itself leaves this much alone
            room += trainer_rank(job, policy_size(job), on_gpu=True).beside + GPU_CONTEXT
        os.environ["NULL_GPU_MIB"] = str(room >> 20)
    stand_ins.other_ranks(ft.ranks_per_group)
    stand_ins.other_groups(ft.replica_groups)
    stand_ins.engines(folder, start_ledger(job, case))
    stand_ins.host_memory()
    stand_ins.routing()
    stand_ins.no_cudnn()
    stand_ins.healthy_windows()
    stand_ins.longest_paths()
    if case.compiled:
        stand_ins.tuning()
    else:
        stand_ins.attention()
        if job.get("compile.enable"):
            stand_ins.unbuilt_kernels()
    patch(torch.cuda, "reset_peak_memory_stats", lambda *_: None)  # the metrics' own resets

    recorder = Recorder(found)
    trainer = dataclasses.replace(config_registry.from_run(), tokenizer=None).build()
    recorder.follow(trainer)
    try:
        trainer.train()
    except Finished:
        found.events = list(read_events(job.run_folder.events))
        found.contexts = counters.read().contexts
        found.cache_flushes = torch.cuda.memory_stats(GPU)["num_alloc_retries"]
    else:
        raise AssertionError("the loop has ended early")


def run_each(folder, cases, workers):
    running = 0
    for i, case in enumerate(cases):
        result = folder / f"{i}.trace"
        result.write_bytes(pickle.dumps(Trace(case, error="the process has crashed")))
        if not os.fork():
            found = Trace(case)
            try:
                run(found, folder / str(i))
            except BaseException:
                found.error = traceback.format_exc(-12)
            result.write_bytes(pickle.dumps(found))
            sys.stdout.flush()
            os._exit(0)
        running += 1
        if running == workers:
            os.wait()
            running -= 1
    for _ in range(running):
        os.wait()


def main(caller):
    faulthandler.enable()
    logging.disable(logging.WARNING)
    warnings.simplefilter("ignore")
    for name in LATE_IMPORTS:
        importlib.import_module(name)
    load_schema()
    gc.freeze()
    with contextlib.suppress(EOFError):
        while True:
            folder, cases, workers = caller.recv()
            run_each(folder, cases, workers)
            caller.send(folder)


if __name__ == "__main__":
    main(Connection(int(sys.argv[1])))
