"""Builds an engine's command line, environment and scratch folder. A `ProcessLauncher` runs it."""

from __future__ import annotations

import hashlib
import os
import sys
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple, Protocol

from torchtitan_rl_ft.base.host.gpus import expects_gpus
from torchtitan_rl_ft.base.host.ports import HOST
from torchtitan_rl_ft.base.liveness import clock
from torchtitan_rl_ft.base.run_folder import SECRET_ENV, RunFolder
from torchtitan_rl_ft.config.derived.frozen_models import frozen_folder
from torchtitan_rl_ft.config.derived.groups import (
    engine_groups,
    takes_versions,
    transfer_backend_of,
)
from torchtitan_rl_ft.config.derived.sglang_arguments import option
from torchtitan_rl_ft.config.planning.engine_buffers import SCORED_TOKENS
from torchtitan_rl_ft.config.planning.engine_options import (
    DETERMINISTIC,
    GIB,
    GPU_CONTEXT,
    LARGE_GPU,
    NO_RETRACTION,
    REPRODUCIBLE_ARGUMENTS,
    EngineOptions,
    cpu_arguments,
)
from torchtitan_rl_ft.config.planning.memory_changes import MemoryChanges
from torchtitan_rl_ft.config.planning.placement import engine_ranks
from torchtitan_rl_ft.config.sections import EngineGroup, RolloutSection
from torchtitan_rl_ft.models.hf_config import ModelConfigError, read_hf_config
from torchtitan_rl_ft.models.platform import (
    sglang_cpu,
    sglang_fork_server,
    sglang_gate,
    sglang_nixl,
    sglang_routes,
    sglang_server,
    sglang_stages,
    versions,
)
from torchtitan_rl_ft.models.size import read_dimensions
from torchtitan_rl_ft.serving.engines.context_length import widened_context
from torchtitan_rl_ft.serving.engines.environment import (
    PROGRAMS,
    EngineHost,
    host_problem,
    hosts_of,
    preview_host,
)
from torchtitan_rl_ft.serving.engines.groups import SlotPlan, slot_plan
from torchtitan_rl_ft.serving.engines.out_of_memory import (
    LOWEST,
    Fraction,
    Shortage,
    StaticFraction,
)
from torchtitan_rl_ft.supervisor.launchers.base import Place, Preload
from torchtitan_rl_ft.weights.engine_parameters import layout_arguments
from torchtitan_rl_ft.weights.manifest import stored_parameters
from torchtitan_rl_ft.weights.proof import EngineLayout


@dataclass(frozen=True)
class EngineCommand:
    """One start of an engine, with a command line and an environment for each node. Node 0 answers
    at `url`. `scratch` holds its TMPDIR by `Place.node`. Only a prefill engine has a
    `bootstrap_port`."""

    nodes: tuple[list[str], ...]
    envs: tuple[dict[str, str], ...]
    url: str
    scratch: dict[str, Path]
    bootstrap_port: int | None = None
    preload: Preload | None = None
    warning: str = ""


class EngineCommands(Protocol):
    """Describes the engine of each slot. `prepare` is called for every start. Two starts with the
    same `fingerprint` give equivalent engines."""

    on_cpu: bool
    reproducible: bool
    routes: bool
    """Whether the engines that serve the policy report the experts of each token."""

    warm: bool
    """Whether each slot keeps its next engine started (`recovery.warm_engines`)."""

    async def prepare(
        self, slot: int, places: Sequence[Place], *, ahead: bool = False
    ) -> EngineCommand:
        """An engine that starts `ahead` of time, on this host, waits at a gate in its scratch
        folder. Raises OSError."""
        ...

    def use_ahead(self, slot: int) -> tuple[bool, str]:
        """The slot needs an engine now. Returns whether the one that was prepared ahead has the
        settings that `prepare` would give it, and that call's warning."""
        ...

    def adapt(self, slot: int, shortage: Shortage, tries: int) -> tuple[bool, str]:
        """The slot's engine has met `shortage`, after `tries` changes within this step. Returns
        whether its next start differs, and how or why not."""
        ...

    def started(self, slot: int) -> None:
        """The slot's engine is up, so its settings work."""
        ...

    def fingerprint(self, slot: int) -> str: ...

    def layout(self, group: EngineGroup) -> EngineLayout: ...

    def seeded(self, group: EngineGroup) -> bool:
        """Whether engines of the group honour a seed for each sample."""
        ...

    def model_path(self, group: EngineGroup) -> Path:
        """The model that engines of the group start from."""
        ...

    def devices(self, slot: int) -> list[int]:
        """The indices of the slot's accelerators with the local launcher. Empty on a CPU."""
        ...


class _Start(NamedTuple):
    search: StaticFraction
    fraction: float
    began_s: float


class SGLangCommands:
    """SGLang servers that listen at the address of their first place."""

    def __init__(
        self,
        rollout: RolloutSection,
        model_path: Path,
        folder: RunFolder,
        *,
        on_cpu: bool,
        forked: bool = False,
        warm: bool = False,
        load: int = 0,
        needs_prefix_cache: bool = False,
        reproducible: bool = False,
        routes: bool = False,
    ) -> None:
        """`forked` starts engines from a fork server where that is possible. `load` and
        `needs_prefix_cache` describe the job's requests (config/planning/concurrency.py)."""
        self._rollout, self._model_path, self._folder = rollout, model_path, folder
        self.on_cpu, self.reproducible, self._load = on_cpu, reproducible, load
        self.warm, self.routes = warm, routes
        self._needs_prefix_cache = needs_prefix_cache
        self._forked = forked and on_cpu and not rollout.engine_python
        self._fractions: dict[tuple[str, int], StaticFraction] = {}  # by group and size of GPU
        self._started: dict[int, _Start] = {}  # by slot
        self._ahead: dict[int, tuple[StaticFraction, float]] = {}  # by slot
        self._short: set[int] = set()  # slots that ran out of memory, and have not started since
        self._sglang = versions.installed("sglang") or ""

    def layout(self, group: EngineGroup) -> EngineLayout:
        fixed = self._fixed(group)
        dtype = option(fixed, ("--dtype",)) or "auto"
        given = (*self._rollout.engine_args, *group.engine_args)
        return EngineLayout(dtype, engine_ranks(fixed), self.on_cpu, given)

    def seeded(self, group: EngineGroup) -> bool:
        return DETERMINISTIC in self._fixed(group)

    def model_path(self, group: EngineGroup) -> Path:
        if not takes_versions(group):
            return frozen_folder(self._folder, group)
        return Path(group.model) if group.model else self._model_path

    def devices(self, slot: int) -> list[int]:
        plan = slot_plan(self._rollout, slot)
        if self.on_cpu:
            return []
        return list(range(plan.first_device, plan.first_device + plan.ranks))

    async def prepare(
        self, slot: int, places: Sequence[Place], *, ahead: bool = False
    ) -> EngineCommand:
        plan, first = slot_plan(self._rollout, slot), places[0]
        torch_port, nodes_port, bootstrap, *ports = await first.free_ports(3 + len(places))
        shared = [f"--nccl-port={torch_port}"]
        if len(places) > 1:
            shared.append(f"--dist-init-addr={first.address}:{nodes_port}")
        bootstrap_port = bootstrap if plan.group.role == "prefill" else None
        if bootstrap_port is not None:
            shared.append(f"--disaggregation-bootstrap-port={bootstrap_port}")
        model = self.model_path(plan.group)
        frozen = None if plan.takes_versions else plan.group
        wider, variables = widened_context(
            self._rollout, self._fixed(plan.group), model, frozen=frozen
        )
        shared += wider + _cache_arguments(model)
        python, takes_turns = self._rollout.engine_python, self._rollout.takes_turns
        # The slot's own scratch folder may be in use by its present engine.
        hosts = await hosts_of(places, self._folder, None if ahead else slot, python, takes_turns)
        gpu_bytes = 0 if self.on_cpu else min(host.gpu_bytes for host in hosts.values())
        if not self.on_cpu:
            derived = self._options(plan.group)
            shared += derived.arguments(gpu_bytes)
            if self.layout(plan.group).plain:
                shared += layout_arguments(model)
            variables |= derived.variables()
        warning = ""
        fraction = self._fractions.get(key := (plan.group.name, gpu_bytes))
        if fraction is None:
            fraction = self._fractions[key] = self._fraction(plan.group, gpu_bytes)
            warning = fraction.recall()
        if ahead:
            self._ahead[slot] = fraction, fraction.value
            variables[sglang_gate.FOLDER_ENV] = str(hosts[first.node].scratch)
        else:
            warning = self._begin(slot, fraction) or warning
        if fraction.value != fraction.configured:  # after the user's, so that it wins
            shared += self._options(plan.group).for_fraction(fraction.value)
        if len(hosts) > 1:
            variables[sglang_stages.FOLDER_ENV] = str(self._folder.path)
        elif first.node and len(places) == 1:  # keeps the store on loopback
            variables["SGLANG_DISTRIBUTED_INIT_METHOD_OVERRIDE"] = f"tcp://{HOST}:{torch_port}"
        nodes, envs = [], []
        for n, place in enumerate(places):
            host = hosts[place.node]
            port = ports[n] if place.node == first.node else (await place.free_ports(1))[0]
            # The other nodes serve only health routes, which nobody needs and no key guards.
            address = HOST if n else place.address
            # Ray shows a place only its own devices.
            device = 0 if place.node else plan.first_device + n * (plan.ranks // len(places))
            arguments = self._arguments(plan, n, address, device)
            nodes.append([*self._program(host.programs), *arguments, *shared, f"--port={port}"])
            env = self._env(os.environ, plan.group, host, spans_hosts=len(hosts) > 1)
            envs.append(env | variables)
        url = f"http://{first.address}:{ports[0]}"
        scratch = {node: host.scratch for node, host in hosts.items()}
        preload = self._preload(model) if self._forked else None
        return EngineCommand(
            tuple(nodes), tuple(envs), url, scratch, bootstrap_port, preload, warning
        )

    def use_ahead(self, slot: int) -> tuple[bool, str]:
        fraction, value = self._ahead[slot]
        warning = self._begin(slot, fraction)
        return fraction.value == value, warning

    def _begin(self, slot: int, fraction: StaticFraction) -> str:
        """Settle the fraction of the engine that the slot gets now. Returns a warning, or ""."""
        warning = "" if slot in self._short else fraction.try_configured()
        self._started[slot] = _Start(fraction, fraction.value, clock.now())
        return warning

    def adapt(self, slot: int, shortage: Shortage, tries: int) -> tuple[bool, str]:
        self._short.add(slot)
        start = self._started.get(slot)
        if start is None:
            return True, "restarting it, because an earlier serving role chose its settings"
        return start.search.adapt(start.fraction, shortage, tries, clock.now() - start.began_s)

    def started(self, slot: int) -> None:
        self._short.discard(slot)
        start = self._started.get(slot)
        if start is not None:
            start.search.started(start.fraction)

    def _options(self, group: EngineGroup) -> EngineOptions:
        model = self.model_path(group)
        return EngineOptions(
            self._rollout,
            group,
            read_dimensions(model),
            self._load,
            self._fixed(group),
            parameters=stored_parameters(model),
            needs_prefix_cache=self._needs_prefix_cache,
        )

    def _fraction(self, group: EngineGroup, gpu_bytes: int) -> StaticFraction:
        options = self._options(group)
        value, floor = options.static_fraction(gpu_bytes or LARGE_GPU), LOWEST
        if gpu_bytes:
            cache = options.token_bytes * self._rollout.longest_sample
            cache += options.state_bytes * options.fixed_states(gpu_bytes)
            floor = (options.weight_bytes + cache + 2 * GPU_CONTEXT) / gpu_bytes
        conditions = group.name, group.model, round(gpu_bytes / GIB), self._fixed(group)
        return StaticFraction(MemoryChanges(self._folder, Fraction, conditions), value, floor)

    def fork_server_env(self, base: Mapping[str, str]) -> dict[str, str] | None:
        """The environment of the first group's fork server on this host, if serving has `base`.
        None if engines are not forked. It reads neither the model nor the run folder."""
        if not self._forked:
            return None
        host = preview_host(self._rollout.takes_turns)
        env = self._env(base, engine_groups(self._rollout)[0], host, spans_hosts=False)
        return sglang_fork_server.shared_env(env)

    def _preload(self, model: Path) -> Preload:
        module, scratch = sglang_fork_server.__name__, self._folder.path / "serving"
        argv = (sys.executable, "-m", module, str(model), str(scratch))
        return Preload(argv, sglang_fork_server.shared_env)

    def fingerprint(self, slot: int) -> str:
        """Hash the command line for this host, even if the engine runs on another, and the
        installed SGLang, so that no engine is adopted across an upgrade."""
        plan, program = slot_plan(self._rollout, slot), self._program(PROGRAMS)
        arguments = self._arguments(plan, 0, HOST, plan.first_device)
        return fingerprint([*program, *arguments, self._sglang])

    def _arguments(self, plan: SlotPlan, node: int, address: str, device: int) -> list[str]:
        """The arguments that are the same for every start in one place."""
        group, fixed = plan.group, self._fixed(plan.group)
        argv = [f"--model-path={self.model_path(group)}", f"--host={address}"]
        if not self.on_cpu and option(fixed, ("--base-gpu-id",)) is None:
            argv.append(f"--base-gpu-id={device}")
        if group.nodes_per_engine > 1:
            argv += [f"--nnodes={group.nodes_per_engine}", f"--node-rank={node}"]
        if group.role in ("prefill", "decode"):
            argv.append(f"--disaggregation-mode={group.role}")
        return [*argv, *fixed]

    def _program(self, programs: Path) -> list[str]:
        module = sglang_cpu if self.on_cpu else sglang_server
        python = self._rollout.engine_python
        if python:
            # By path, because this package need not be installed there.
            return [python, str(programs / Path(str(module.__file__)).name)]
        return [sys.executable, "-m", module.__name__]

    def _fixed(self, group: EngineGroup) -> list[str]:
        """The user's arguments come last, so that they win."""
        rollout = self._rollout
        fixed = ["--log-level-http=warning"]
        fixed += cpu_arguments(rollout, group) if self.on_cpu else ["--dtype=bfloat16"]
        if self.on_cpu and group.role == "decode":
            fixed += sglang_cpu.DECODE_ARGUMENTS
        if self.reproducible and not self.on_cpu:
            fixed += REPRODUCIBLE_ARGUMENTS
        fixed += stream_arguments(rollout)
        if self.routes and takes_versions(group):
            fixed.append(sglang_routes.FLAG)
        if rollout.pause_mode == "in_place" and takes_versions(group):
            # Running requests keep their cache, so an update cannot flush it, and new requests
            # would reuse entries from old weights.
            fixed.append("--disable-radix-cache")
            if "--disable-overlap-schedule" not in fixed:
                # The pass in flight at a pause uses the old weights, but its token would be
                # recorded under the new version.
                fixed.append("--disable-overlap-schedule")
        if rollout.takes_turns:
            fixed.append("--enable-memory-saver")
            if not takes_versions(group):
                # A frozen group never gets weights again, so SGLang must keep a copy.
                fixed.append("--enable-weights-cpu-backup")
        return [*fixed, *rollout.engine_args, *group.engine_args]

    def _transfer_env(self, group: EngineGroup, host: EngineHost) -> dict[str, str]:
        """Defaults for a prefill or decode engine."""
        backend = transfer_backend_of(self._rollout, group)
        if backend is None:
            return {}
        # SGLang fails a request that has waited 300 s for the other engine, even if that is only
        # busy. Health checks and the request's own timeout end the wait instead.
        env = {f"SGLANG_DISAGGREGATION_{w}_TIMEOUT": "86400" for w in ("BOOTSTRAP", "WAITING")}
        if backend == "nixl":
            env[sglang_nixl.ENABLED_ENV] = "1"
        # UCX listens on every device by default. Only GPUs on a cluster need the fastest ones.
        if self.on_cpu or host.interface == "lo":
            env["UCX_NET_DEVICES"] = host.interface
        return env

    def _env(
        self, base: Mapping[str, str], group: EngineGroup, host: EngineHost, *, spans_hosts: bool
    ) -> dict[str, str]:
        env = self._transfer_env(group, host) | {k: v for k, v in base.items() if k != SECRET_ENV}
        if self.on_cpu:
            env |= sglang_cpu.ENVIRONMENT
            env.setdefault("OMP_NUM_THREADS", "1")  # or every engine would take all cores
        if self.reproducible:  # with more threads, a CPU's attention rounds by the batch
            env |= {"OMP_NUM_THREADS": "1"} if self.on_cpu else NO_RETRACTION
        env |= host.variables
        if self._rollout.takes_turns:  # torch_memory_saver cannot free such segments
            for name in {"PYTORCH_ALLOC_CONF", "PYTORCH_CUDA_ALLOC_CONF"} & env.keys():
                env[name] = env[name].replace(
                    "expandable_segments:True", "expandable_segments:False"
                )
        env["SGLANG_RETURN_ORIGINAL_LOGPROB"] = "0"  # the trainer expects tempered log-probs
        if group.role in ("prefill", "decode"):  # the first token's choices go with its KV cache
            env["SGLANG_ENABLE_DISAGG_SAMPLING_MASK"] = "1"
        env.setdefault("SGLANG_LOGPROB_CHUNK_SIZE", str(SCORED_TOKENS))
        # How soon SGLang sees that the caller of a running request has gone (4 s by default).
        env.setdefault("SGLANG_REQUEST_STATE_WAIT_TIMEOUT", "1")
        # A busy server that closes idle connections after 5 s can close one with a request in it.
        env.setdefault("SGLANG_TIMEOUT_KEEP_ALIVE", "600")
        env.setdefault("HF_HUB_OFFLINE", "1")  # everything that it loads is a folder here
        interface = host.interface if spans_hosts else "lo"
        env.setdefault("GLOO_SOCKET_IFNAME", interface)
        env.setdefault("NCCL_SOCKET_IFNAME", host.nccl_interface or interface)
        return env


def _cache_arguments(model: Path) -> list[str]:
    """Return the options that the KV cache of the model in the folder `model` needs.

    SGLang's Mistral ignores sliding windows. Yet SGLang plans a separate cache for the layers
    that `layer_types` gives a window, as in Ministral-8B, and then refuses to start.
    """
    try:
        config = read_hf_config(model)
    except ModelConfigError:  # SGLang reports it
        return []
    if config.get("model_type") == "mistral" and config.get("layer_types"):
        return ["--disable-hybrid-swa-memory"]
    return []


def fingerprint(command: Sequence[str]) -> str:
    """Hash a command line, which must not contain ports or paths that vary between starts."""
    return hashlib.sha256("\0".join(command).encode()).hexdigest()[:16]


def stream_arguments(rollout: RolloutSection) -> list[str]:
    """Make each streamed message hold only the new tokens."""
    interval = rollout.stream_interval_tokens
    return ["--incremental-streaming-output", f"--stream-interval={interval}"]


def has_accelerator() -> bool:
    """Whether engines run on GPUs. Needs no GPU library."""
    return expects_gpus()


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
    """Why the job's engines cannot run on this host, or None."""
    if rollout.engine_python or rollout.engines or rollout.groups:
        return host_problem(rollout.engine_python, environ)
    return None
