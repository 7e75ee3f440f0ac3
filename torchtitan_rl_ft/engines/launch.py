"""Builds an engine's command line, environment and scratch folder. A `ProcessLauncher` runs it."""

from __future__ import annotations

import hashlib
import os
import shutil
import sys
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Protocol

from torchtitan_rl_ft.config.derived.groups import takes_versions
from torchtitan_rl_ft.config.derived.placement import engine_ranks
from torchtitan_rl_ft.config.derived.sglang_arguments import option
from torchtitan_rl_ft.config.sections import EngineGroup, RolloutSection
from torchtitan_rl_ft.engines.context_length import widened_context
from torchtitan_rl_ft.engines.environment import compiler_problem, host_variables, make_scratch
from torchtitan_rl_ft.engines.groups import SlotPlan, slot_plan
from torchtitan_rl_ft.host.gpus import visible_gpus
from torchtitan_rl_ft.host.ports import HOST, free_ports
from torchtitan_rl_ft.platform import sglang_cpu, sglang_server
from torchtitan_rl_ft.run_folder import TOKEN_ENV, RunFolder
from torchtitan_rl_ft.weights.engine_hashes import cpu_hash, gpu_hash
from torchtitan_rl_ft.weights.proof import EngineLayout


@dataclass(frozen=True)
class EngineCommand:
    """One start of an engine, with a command line for each node. Node 0 answers at `url`. `scratch`
    is its TMPDIR, which is removed with it. Only a prefill engine has a `bootstrap_port`."""

    nodes: tuple[list[str], ...]
    env: dict[str, str]
    url: str
    scratch: Path
    bootstrap_port: int | None = None


class EngineCommands(Protocol):
    """Describes the engine of each slot. `prepare` is called for every start. Two starts with the
    same `fingerprint` give equivalent engines."""

    def prepare(self, slot: int) -> EngineCommand: ...

    def fingerprint(self, slot: int) -> str: ...

    def layout(self, group: EngineGroup) -> EngineLayout: ...

    def seeded(self, group: EngineGroup) -> bool:
        """Whether engines of the group honour a seed for each sample."""
        ...

    def model_path(self, group: EngineGroup) -> Path:
        """The model that engines of the group start from."""
        ...

    def devices(self, slot: int) -> list[int]:
        """The indices of the slot's accelerators on this node. Empty on a CPU."""
        ...


class SGLangCommands:
    """SGLang servers on this node. They listen on loopback."""

    def __init__(
        self, rollout: RolloutSection, model_path: Path, folder: RunFolder, *, on_cpu: bool
    ) -> None:
        self._rollout, self._model_path, self._folder = rollout, model_path, folder
        self._on_cpu = on_cpu

    def layout(self, group: EngineGroup) -> EngineLayout:
        fixed = self._fixed(group)
        dtype = option(fixed, ("--dtype",)) or "auto"
        given = (*self._rollout.engine_args, *group.engine_args)
        hash = cpu_hash if self._on_cpu else gpu_hash
        return EngineLayout(dtype, engine_ranks(fixed), hash, given)

    def seeded(self, group: EngineGroup) -> bool:
        return "--enable-deterministic-inference" in self._fixed(group)

    def model_path(self, group: EngineGroup) -> Path:
        return Path(group.model) if group.model else self._model_path

    def devices(self, slot: int) -> list[int]:
        plan = slot_plan(self._rollout, slot)
        if self._on_cpu:
            return []
        return list(range(plan.first_device, plan.first_device + plan.ranks))

    def prepare(self, slot: int) -> EngineCommand:
        plan = slot_plan(self._rollout, slot)
        n_nodes = plan.group.nodes_per_engine
        torch_port, nodes_port, bootstrap, *ports = free_ports(3 + n_nodes)
        shared = [f"--nccl-port={torch_port}"]
        if not self._on_cpu:
            # As in the trainer. The fingerprint leaves it out: an engine that was started without
            # it holds the same weights and reports log-probs that are only noisier.
            shared.append("--enable-fp32-lm-head")
        if n_nodes > 1:
            shared.append(f"--dist-init-addr={HOST}:{nodes_port}")
        bootstrap_port = bootstrap if plan.group.role == "prefill" else None
        if bootstrap_port is not None:
            shared.append(f"--disaggregation-bootstrap-port={bootstrap_port}")
        model = self.model_path(plan.group)
        wider, variables = widened_context(self._rollout, self._fixed(plan.group), model)
        shared += wider
        nodes = tuple(
            [*self._program(), *self._arguments(plan, node), *shared, f"--port={port}"]
            for node, port in enumerate(ports)
        )
        scratch = make_scratch(self._folder, slot)
        url = f"http://{HOST}:{ports[0]}"
        return EngineCommand(nodes, self._env(scratch) | variables, url, scratch, bootstrap_port)

    def fingerprint(self, slot: int) -> str:
        program = self._program()
        if not self._on_cpu:  # the name in sessions of release 0.1.0, whose engines stay adoptable
            program = [program[0], "-m", "sglang.launch_server"]
        return fingerprint([*program, *self._arguments(slot_plan(self._rollout, slot), 0)])

    def _arguments(self, plan: SlotPlan, node: int) -> list[str]:
        """The arguments that are the same for every start."""
        group, fixed = plan.group, self._fixed(plan.group)
        argv = [
            f"--model-path={self.model_path(group)}",
            f"--host={HOST}",
        ]
        if not self._on_cpu and option(fixed, ("--base-gpu-id",)) is None:
            share = node * (plan.ranks // group.nodes_per_engine)
            argv.append(f"--base-gpu-id={plan.first_device + share}")
        if group.nodes_per_engine > 1:
            argv += [f"--nnodes={group.nodes_per_engine}", f"--node-rank={node}"]
        if group.role in ("prefill", "decode"):
            argv.append(f"--disaggregation-mode={group.role}")
        return [*argv, *fixed]

    def _program(self) -> list[str]:
        module = sglang_cpu if self._on_cpu else sglang_server
        if python := self._rollout.engine_python:
            return [python, str(module.__file__)]  # this package need not be installed there
        return [sys.executable, "-m", module.__name__]

    def _fixed(self, group: EngineGroup) -> list[str]:
        """The user's arguments come last, so that they win."""
        rollout = self._rollout
        fixed = ["--log-level-http=warning"]
        fixed += sglang_cpu.ARGUMENTS if self._on_cpu else ["--dtype=bfloat16"]
        fixed += stream_arguments(rollout)
        if rollout.pause_mode == "in_place" and takes_versions(group):
            # Running requests keep their cache, so an update cannot flush it, and new requests
            # would reuse entries from old weights.
            fixed.append("--disable-radix-cache")
            if "--disable-overlap-schedule" not in fixed:
                # The pass in flight at a pause uses the old weights, but its token would be
                # recorded under the new version.
                fixed.append("--disable-overlap-schedule")
        if rollout.placement == "colocated":
            fixed.append("--enable-memory-saver")
            if not takes_versions(group):
                # A frozen group never gets weights again, so SGLang must keep a copy.
                fixed.append("--enable-weights-cpu-backup")
        return [*fixed, *rollout.engine_args, *group.engine_args]

    def _env(self, scratch: Path) -> dict[str, str]:
        env = {k: v for k, v in os.environ.items() if k != TOKEN_ENV}
        if self._on_cpu:
            env |= sglang_cpu.ENVIRONMENT
        env |= host_variables(env, self._rollout.engine_python)
        if self._rollout.placement == "colocated":  # torch_memory_saver cannot free such segments
            for name in {"PYTORCH_ALLOC_CONF", "PYTORCH_CUDA_ALLOC_CONF"} & env.keys():
                env[name] = env[name].replace(
                    "expandable_segments:True", "expandable_segments:False"
                )
        env["TMPDIR"] = str(scratch)
        env["SGLANG_RETURN_ORIGINAL_LOGPROB"] = "0"  # the trainer expects tempered log-probs
        # How soon SGLang sees that the caller of a running request has gone (4 s by default).
        env.setdefault("SGLANG_REQUEST_STATE_WAIT_TIMEOUT", "1")
        env.setdefault("HF_HUB_OFFLINE", "1")  # everything that it loads is a folder here
        # All ranks are on this host. Without an address SGLang looks for a route to the internet.
        env.setdefault("SGLANG_HOST_IP", HOST)
        env.setdefault("GLOO_SOCKET_IFNAME", "lo")
        return env


def fingerprint(command: Sequence[str]) -> str:
    """Hash a command line, which must not contain ports or paths that vary between starts."""
    return hashlib.sha256("\0".join(command).encode()).hexdigest()[:16]


def stream_arguments(rollout: RolloutSection) -> list[str]:
    """Make each streamed message hold only the new tokens."""
    interval = rollout.stream_interval_tokens
    return ["--incremental-streaming-output", f"--stream-interval={interval}"]


def has_accelerator() -> bool:
    """Whether a GPU is visible. Needs no GPU library."""
    return bool(visible_gpus())


def check_model_folder(path: Path) -> str | None:
    """Why no engine can start from `path`, or None."""
    if not (path / "config.json").is_file():
        return f"{path} holds no model: config.json is missing"
    if not any((path / f).is_file() for f in ("tokenizer.json", "tokenizer.model", "vocab.json")):
        return f"{path} holds no tokenizer (tokenizer.json): SGLang cannot start from it"
    if not any(path.glob("*.safetensors")):
        return f"{path} holds no weights (*.safetensors)"
    return None


def interpreter_problem(rollout: RolloutSection, environ: Mapping[str, str]) -> str | None:
    """Why SGLang cannot run, or None. Another interpreter may bring its own compilers."""
    python = rollout.engine_python
    if python and shutil.which(python, path=environ.get("PATH")) is None:
        return f"rollout.engine_python = {python!r} is not a program"
    starts_engines = rollout.engines or rollout.groups
    if starts_engines and not python and has_accelerator() and not Path("/dev/kfd").exists():
        return compiler_problem(environ)
    return None
