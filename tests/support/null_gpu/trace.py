"""Traces one trainer rank of a job at its real size: its GPU memory, and its CUDA calls by phase.

    python -m null_gpu.trace [OPTIONS] "MODEL GPUS GIB [RECIPE] [--key=value ...]" ...

MODEL is a name from models.py. Without a recipe, the job is that of docs/guide/first-gpu-job.md.
rank.py runs the real loop, and stand_ins.py has all that it replaces.
"""

import argparse
import contextlib
import functools
import multiprocessing
import os
import pickle
import signal
import subprocess
import sys
import tempfile
from dataclasses import dataclass, field
from pathlib import Path

from null_gpu import library, models
from null_gpu.counters import Counts
from torchtitan_rl_ft.base.host.gpus import ON_GPUS_ENV, visible_gpus
from torchtitan_rl_ft.cli.commands.check import machine
from torchtitan_rl_ft.config.planning import memory
from torchtitan_rl_ft.config.planning.engine_options import GIB, GPU_CONTEXT
from torchtitan_rl_ft.config.planning.job_plan import Host
from torchtitan_rl_ft.config.planning.model_sizes import policy_size
from torchtitan_rl_ft.config.resolve import resolve
from torchtitan_rl_ft.job.preflight.auto_layout import Planner
from torchtitan_rl_ft.supervisor.library_env import with_defaults

GUIDE = (
    "--job.layout=auto",
    "--data.path=data.jsonl",
    "--rl.reward=math",
    "--rl.groups_per_step=32",
    "--rollout.max_response_tokens=2048",
)


@dataclass(frozen=True)
class Case:
    text: str  # as on the command line
    rows: int = 2  # full micro-batches in each update; 0: the job's whole batch
    steps: int = 2
    shortest: float = 0.9  # of a sample, as a part of the longest
    scales: tuple[float, ...] = (1,)  # of the samples' lengths, for the steps in turn
    sm: int = 90  # the GPU's architecture
    limited: bool = False  # the allocator gets only what the plan leaves it of the GPU
    compiled: bool = False  # compile FlexAttention, instead of only allocating its tensors

    @property
    def gpu_bytes(self):
        return int(float(self.text.split()[2]) * GIB)

    def job(self, folder):
        """The job as `torchtitan check` settles it."""
        model, gpus, gib, *keys = self.text.split()
        has_recipe = keys and keys[0].endswith(".toml")
        keys = [f"--job.config_file={keys[0]}", *keys[1:]] if has_recipe else [*GUIDE, *keys]
        keys += [f"--model.hf_assets_path={models.write(folder, model)}", "--model.flavor=hf"]
        keys += [f"--job.dump_folder={folder}/run", "--rollout.weight_transport=memory"]
        keys += ["--recovery.warm_trainers=false", "--recovery.warm_engines=false"]  # not traced
        with machine(int(gpus), float(gib)):
            job = resolve(keys)
            if job.get("job.layout") != "auto":
                return job
            host = Host("host", int(gpus), True, visible_gpus())
            chosen = Planner.of(job).on_host(job, host, None)
        assert chosen.fits, chosen.text
        return chosen.job


def estimate(job):
    """The bytes that `check` wants for a rank, and its allowance outside torch's allocator."""
    needs = memory.trainer_rank(job, policy_size(job), on_gpu=True)
    neighbour = max(needs.beside, GPU_CONTEXT * (job.get("rollout.placement") == "colocated"))
    return needs.device_bytes + neighbour, needs.device["runtime"] + neighbour


@dataclass(frozen=True)
class Span:
    """One stay in a phase. The start is step 0."""

    step: int
    phase: str
    counts: Counts
    tensors: int  # peak bytes
    reserved: int


@dataclass
class Trace:
    case: Case
    layout: str = ""
    estimated: int = 0
    outside: int = 0
    spans: list[Span] = field(default_factory=list)
    micro_batches: list[int] = field(default_factory=list)  # the lengths in the last step
    lengths: set[int] = field(default_factory=set)  # of the micro-batches of all steps
    images: int = 0  # in them
    row_synchronizations: int = 0  # in the last step's micro-batches, and between them
    graphs: list[int] = field(default_factory=list)  # compiled by the end of each step, from 0
    kernels: list[int] = field(default_factory=list)  # built or loaded by Triton, likewise
    events: list = field(default_factory=list)
    contexts: int = 0
    cache_flushes: int = 0
    error: str = ""

    @property
    def traced(self):
        """The allocator's peak, plus the plan's allowance for all that is outside it."""
        return max(span.reserved for span in self.spans) + self.outside

    def count(self, counter, phase=None):
        """In the last step."""
        last = (s for s in self.spans if s.step == self.case.steps and phase in (None, s.phase))
        return sum(getattr(span.counts, counter) for span in last)


@contextlib.contextmanager
def tracer(**variables):
    """Gives a function like `trace`. One process, with these environment variables, imports the
    libraries, and forks for each case of each call."""
    env = with_defaults(os.environ | library.environment() | variables)
    env |= {ON_GPUS_ENV: "1", "PYTORCH_NVML_BASED_CUDA_CHECK": "1", "CUDA_VISIBLE_DEVICES": "0,1"}
    # transformers computes Gemma 4's rotary embeddings in the order of a set. The order of those
    # allocations changes the reserved memory by up to 3 %.
    env["PYTHONHASHSEED"] = "0"
    tests = Path(__file__).parents[2]
    env["PYTHONPATH"] = f"{tests.parent}:{tests}/support:{tests}/fakes"
    ours, theirs = multiprocessing.Pipe()
    with theirs:
        command = [sys.executable, "-m", "null_gpu.rank", str(theirs.fileno())]
        server = subprocess.Popen(command, env=env, pass_fds=[theirs.fileno()], process_group=0)
    try:
        with ours:
            yield functools.partial(_trace_in, ours)
    finally:
        os.killpg(server.pid, signal.SIGKILL)
        server.wait()


def _trace_in(server, cases, workers=1):
    with tempfile.TemporaryDirectory() as folder:
        server.send((Path(folder), cases, workers))
        while server.recv() != Path(folder):  # the end of a call that was interrupted
            pass
        return [pickle.loads(Path(folder, f"{i}.trace").read_bytes()) for i in range(len(cases))]


def trace(cases, workers=1):
    """The trace of each case."""
    with tracer() as trace_cases:
        return trace_cases(cases, workers)


def describe(found):
    yield f"{found.case.text}\n  {found.layout}"
    if found.error:
        yield found.error
        return
    yield f"  {'last step':18} launches  syncs  GB: to host, to device, pageable; GiB of any step"
    for phase in [*dict.fromkeys(span.phase for span in found.spans), None]:
        spans = [span for span in found.spans if phase in (None, span.phase)]
        calls = "".join(f"{found.count(n, phase):8}" for n in ("launches", "synchronizations"))
        copied = (found.count(n, phase) / 1e9 for n in ("to_host", "to_device", "pageable"))
        yield (
            f"  {phase or 'all':18}{calls}  {''.join(f'{n:10.2f}' for n in copied)}"
            f"    tensors {max(span.tensors for span in spans) / GIB:.2f},"
            f" reserved {max(span.reserved for span in spans) / GIB:.2f}"
        )
    yield f"  micro-batches {found.micro_batches}; {found.cache_flushes} cache flushes"
    yield (
        f"  estimated {found.estimated / GIB:.2f} GiB, traced {found.traced / GIB:.2f} "
        f"({found.estimated / found.traced - 1:+.1%}); {found.outside / GIB:.2f} are an allowance"
    )


def main():
    parser = argparse.ArgumentParser(usage=__doc__, argument_default=argparse.SUPPRESS)
    parser.add_argument("cases", nargs="+")
    for name, kind in (("--rows", int), ("--steps", int), ("--shortest", float)):
        parser.add_argument(name, type=kind)
    for name in ("--limited", "--compiled"):
        parser.add_argument(name, action="store_true")
    options = vars(parser.parse_args())
    traces = trace([Case(text, **options) for text in options.pop("cases")], workers=2)
    print(*(line for found in traces for line in describe(found)), sep="\n")
    return any(found.error for found in traces)


if __name__ == "__main__":
    from null_gpu import trace as module  # under the name that pickles need

    sys.exit(module.main())
