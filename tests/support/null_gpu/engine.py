"""Traces the GPU memory of a job's first engine: real SGLang at the model's real size.

    python -m null_gpu.engine "MODEL GPUS GIB [RECIPE] [--key=value ...]" ...

The cases are those of null_gpu.trace. The engine gets the command line and the environment that
serving would give it, and then the heaviest requests that these allow. engine_server.py lists what
is replaced.
"""

import asyncio
import contextlib
import itertools
import json
import math
import os
import shutil
import signal
import subprocess
import sys
import tempfile
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from pathlib import Path
from unittest.mock import patch

import aiohttp
from chat_models import save_tokenizer
from engine_commands import prepared

from null_gpu import engine_server, images, library, models
from null_gpu.trace import Case
from torchtitan_rl_ft.base.host.gpus import Gpu, assume_gpus
from torchtitan_rl_ft.config.derived.groups import engine_groups
from torchtitan_rl_ft.config.derived.model_folder import model_folder
from torchtitan_rl_ft.config.planning import engine_memory
from torchtitan_rl_ft.config.planning.concurrency import needs_prefix_cache, peak_load
from torchtitan_rl_ft.config.planning.engine_options import GIB, GPU_CONTEXT, LARGE_GPU, MIB
from torchtitan_rl_ft.config.planning.model_sizes import policy_size
from torchtitan_rl_ft.config.reproducible import is_reproducible
from torchtitan_rl_ft.models.families import read_architecture
from torchtitan_rl_ft.models.platform import sglang_server
from torchtitan_rl_ft.serving.engines import environment
from torchtitan_rl_ft.serving.engines.client import MEMORY, EngineClient, EngineRefused
from torchtitan_rl_ft.serving.engines.errors import ENGINE_ERRORS
from torchtitan_rl_ft.serving.engines.gate import Gate
from torchtitan_rl_ft.serving.engines.image_files import ImageFiles
from torchtitan_rl_ft.serving.engines.launch import SGLangCommands
from torchtitan_rl_ft.weights.engine_parameters import engine_parameters, known_family

LIMIT_S = 600
ADMIN_KEY = "null-gpu"


@dataclass(frozen=True)
class Phase:
    used: int  # bytes of the GPU at its end
    peak: int  # with what the allocator caches
    temporary: int  # the most bytes of tensors that were gone at its end
    cache_flushes: int
    requests: int  # in the largest batch
    prefilled: int  # tokens


@dataclass
class EngineTrace:
    text: str
    gpu_bytes: int
    estimate: engine_memory.EngineMemory
    outside: int  # the plan's allowance for all that is outside torch's allocator
    parameters: set[str]  # whose checksums an exact proof expects; empty for a witness proof
    checksums: dict[str, str] = field(default_factory=dict)
    version: int | None = None
    cache_tokens: int = 0
    phases: dict[str, Phase] = field(default_factory=dict)
    log: str = ""
    log_at_gate: str = ""

    @property
    def peak(self):
        """The allocator's peak plus the allowance. The engine cannot exceed `gpu_bytes`."""
        return max(phase.peak for phase in self.phases.values()) + self.outside

    @property
    def released(self):
        """What a colocated engine keeps during the trainer's turn, without its context."""
        return self.phases["released"].used if "released" in self.phases else None


def trace_engines(texts, workers=1, ahead=False):
    """The trace of each case. A GPU below 60 GiB is an Ada card, and a larger one a Hopper. With
    `ahead`, the engines wait at a gate first."""
    with tempfile.TemporaryDirectory() as folder, ThreadPoolExecutor(workers) as threads:
        engines = [_Engine(text, Path(folder, str(i)), ahead) for i, text in enumerate(texts)]
        return list(threads.map(_Engine.trace, engines))


class _Engine:
    def __init__(self, text, folder, ahead):
        self.ahead = ahead
        job, gpu_bytes = Case(text).job(folder), Case(text).gpu_bytes
        self.rollout = rollout = job.sections.rollout
        self.model, self.log = model_folder(job), folder / "engine.log"
        self.colocated = rollout.takes_turns
        shapes = read_architecture(self.model).tensor_shapes()
        save_tokenizer(self.model)
        self.images, self.packs = images.store(job, 16), job.run_folder.images
        if self.images:
            shapes |= images.tower_shapes(self.model)
            images.save_tokenizer(self.model)
        models.write_weights(self.model, shapes)
        config = json.loads((self.model / "config.json").read_text())
        names = engine_parameters(shapes, config) if known_family(config) else ()
        needs = engine_memory.engine(job, engine_groups(rollout)[0], policy_size(job), on_gpu=True)
        outside = GPU_CONTEXT + needs.options.allowance(gpu_bytes)
        self.found = EngineTrace(text, gpu_bytes, needs, outside, set(names))
        limit = needs.options.running_requests(gpu_bytes)
        self.requests = int(limit) if limit < math.inf else peak_load(job)
        self.chunk = needs.options.prefill_chunk(gpu_bytes)
        commands = SGLangCommands(
            rollout,
            self.model,
            job.run_folder,
            on_cpu=False,
            load=peak_load(job),
            needs_prefix_cache=needs_prefix_cache(job),
            reproducible=is_reproducible(job),
            routes=bool(needs.route_bytes),
        )
        with (
            assume_gpus([Gpu("0", gpu_bytes)]),
            patch.dict(os.environ, self._host()),
            patch.object(environment, "compiler_problem", lambda _: None),  # it builds no kernel
        ):
            self.command = prepared(commands, ahead=ahead)

    def _host(self):
        size, tests = self.found.gpu_bytes, Path(__file__).parents[2]
        return library.environment((size - GPU_CONTEXT) // MIB, 90 if size >= LARGE_GPU else 89) | {
            engine_server.LATER_MIB: str((size - self.found.outside) // MIB),
            sglang_server.ADMIN_KEY_ENV: ADMIN_KEY,
            "PYTHONPATH": f"{tests.parent}:{tests}/support",
            "CUDA_HOME": str(library.INCLUDE.parent),
            "SGLANG_CACHE_DIR": str(library.CACHE / "sglang"),
            "FLASHINFER_WORKSPACE_BASE": str(library.CACHE / "sglang"),
            "FLASHINFER_NO_DOWNLOAD": "1",
            "FLASHINFER_USE_CUDA_NORM": "1",  # its other norms have a compiler of their own
            "HF_HUB_OFFLINE": "1",
            "NCCL_SOCKET_IFNAME": "lo",
        }

    def trace(self):
        (argv,), (env,) = self.command.nodes, self.command.envs
        argv = [engine_server.__name__ if x == sglang_server.__name__ else x for x in argv]
        gate = Gate(self.command.scratch[""])
        runner = asyncio.Runner()
        runner.run(gate.listen())
        with self.log.open("w") as log:
            server = subprocess.Popen(argv, env=env, stdout=log, stderr=log, process_group=0)
        try:
            if self.ahead:
                runner.run(asyncio.wait_for(self._wait_at(gate, server), LIMIT_S))
            gate.open()
            runner.run(asyncio.wait_for(self._drive(server), LIMIT_S))
        except (*ENGINE_ERRORS, aiohttp.ClientError, OSError) as e:
            where = f"{self.found.text}, after {self.found.phases}"
            raise AssertionError(f"{where}: {e!r}\n{self.log.read_text()[-6000:]}") from None
        finally:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(server.pid, signal.SIGKILL)
            server.wait()
            runner.close()
            shutil.rmtree(self.command.scratch[""], ignore_errors=True)
        self.found.log = self.log.read_text()
        return self.found

    async def _wait_at(self, gate, server):
        while not gate.reached.is_set():
            if server.poll() is not None:
                raise OSError(f"exit code {server.returncode}")
            await asyncio.sleep(0.2)
        await asyncio.sleep(2)  # an engine that did not wait would show in its log
        self.found.log_at_gate = self.log.read_text()

    async def _drive(self, server):
        async with aiohttp.ClientSession() as self.http:
            self.client = EngineClient(self.http, self.command.url, "engine", admin_key=ADMIN_KEY)
            while not await self.client.answers(5) or await self.client.warming_up(LIMIT_S):
                if server.poll() is not None:
                    raise OSError(f"exit code {server.returncode}")
                await asyncio.sleep(0.2)
            await self._end("start")
            await self._load_heavily()
            await self._flush()
            await self._end("flushed")
            if self.colocated:
                await self.client.release_memory(LIMIT_S)
                await self._end("released")
            await self._install()
            await self.client.probe(LIMIT_S)
            await self._end("install")

    async def _load_heavily(self):
        """Nothing is flushed in between, so each phase finds the blocks of the earlier ones."""
        self.tokens, longest = itertools.count(1), self.rollout.longest_sample - 1
        prompts = math.ceil(2 * self.chunk / longest)
        await self._generate("long prompts", prompts, longest, {"max_new_tokens": 1})
        # The allocator cannot use the blocks of a smaller batch for a larger one.
        short, most = max(1, self.chunk // self.requests), self.requests + 8
        await self._generate("many requests", most * 3 // 4, short, {"max_new_tokens": 3})
        await self._generate("most requests", most, short, {"max_new_tokens": 3})
        await self._generate("top-p", most, short, {"max_new_tokens": 3, "top_p": 0.9, "top_k": 20})
        await self._generate(
            "teacher", prompts, longest, {"max_new_tokens": 1}, logprob_start_len=0
        )
        if self.images:
            prompts = [[3, *image.ids(), 4] for image in self.images]
            files = ImageFiles(self.packs, (image.digest for image in self.images))
            body = {"input_ids": prompts, "image_data": files}
            await self._generate("images", len(prompts), 0, {"max_new_tokens": 3}, **body)

    async def _generate(self, phase, count, length, sampling, **more):
        """One call, whose prompts share no prefix and reach the scheduler together."""
        prompts, answers = [[next(self.tokens)] * length for _ in range(count)], []
        sampling = sampling | {"ignore_eos": True}
        body = {"input_ids": prompts, "sampling_params": sampling, "return_logprob": True}
        await self.client.generate(body | more, answers.append, LIMIT_S)
        lengths = [len(answer["meta_info"]["output_token_logprobs"]) for answer in answers]
        assert lengths == [sampling["max_new_tokens"]] * count, answers[0]
        await self._end(phase)

    async def _flush(self):
        while True:
            with contextlib.suppress(EngineRefused):  # a batch outlives its last answer
                return await self.client.flush(LIMIT_S)
            await asyncio.sleep(0.1)

    async def _install(self):
        """The calls of weights/installer.py, whose proof no null GPU can pass."""
        await self.client.resume_memory(["weights"], LIMIT_S)
        await self.client.pause(self.rollout.pause_mode, LIMIT_S)
        await self.client.load(str(self.model), 1, not self.colocated, LIMIT_S)
        await self.client.resume_memory(MEMORY, LIMIT_S)
        await self.client.flush(LIMIT_S)
        self.found.version = await self.client.held_version(LIMIT_S)
        self.found.checksums = (await self.client.checksums(LIMIT_S))[0]
        await self.client.resume(LIMIT_S)

    async def _end(self, phase):
        key = {"Authorization": f"Bearer {ADMIN_KEY}"}
        async with self.http.get(f"{self.command.url}/server_info", headers=key) as response:
            info = await response.json()
        self.found.cache_tokens = info["max_total_num_tokens"]
        self.found.phases[phase] = Phase(**info["internal_states"][0]["null_gpu"])


def describe(found):
    needs, size = found.estimate, found.gpu_bytes
    yield f"{found.text}\n  {' '.join(needs.options.arguments(size))}"
    yield f"  {'GiB':14}      used      peak temporary   flushes  requests prefilled"
    for name, phase in found.phases.items():
        sizes = "".join(f"{n / GIB:10.2f}" for n in (phase.used, phase.peak, phase.temporary))
        yield f"  {name:14}{sizes}{phase.cache_flushes:10}{phase.requests:10}{phase.prefilled:10}"
    yield f"  peak {found.peak / GIB:.2f} GiB, of which {found.outside / GIB:.2f} are an allowance"
    yield f"  caches {found.cache_tokens:,} tokens; estimated {needs.cache_tokens(size):,}"


if __name__ == "__main__":
    for each in trace_engines(sys.argv[1:] or sys.exit(__doc__), workers=2):
        print(*describe(each), sep="\n")
