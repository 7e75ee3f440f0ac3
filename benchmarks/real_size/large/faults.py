"""The 235B recipe on 32 nodes, which loses three of them and a weight server.

    python -m benchmarks.real_size --part faults [--quick] [--keep FOLDER] [--out FILE] [--verify]

The head's roles and the weight servers are real, and so are the manifest and the time limits.
Ranks and engines are scripted, and no weights move. Starts, transfers, heals and saves take as long
as rates.py implies. The batch is smaller than the recipe's, so that the run takes about an hour.
"""

from __future__ import annotations

import contextlib
import json
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Callable
from pathlib import Path
from typing import Any

from safetensors import safe_open

from benchmarks.common.live.driver import Job
from benchmarks.real_size.job import ROLES, make_model, running
from benchmarks.real_size.large import model
from benchmarks.real_size.large.sparse_server import used_bytes
from benchmarks.real_size.load import GPUS_PER_NODE, SAMPLES_PER_PROMPT, Load
from benchmarks.real_size.stand_in_ray import SOCKET_ENV, lose_node
from benchmarks.report import Aim, finish, options

import strength
from null_gpu import models
from torchtitan_rl_ft.base.events.log import Kind
from torchtitan_rl_ft.base.host import process
from torchtitan_rl_ft.base.rpc.client import RoleClient
from torchtitan_rl_ft.journal.checkpoints import finder
from torchtitan_rl_ft.weights.image import WEIGHTS_FILE

SAMPLES, LENGTH, STEP_S = 64, 32_768, 90.0
QUICK_SPEED = 20.0
WAIT_S = 1800.0


def load_at(speed: float) -> Load:
    return Load(
        SAMPLES,
        LENGTH if speed == 1 else 1024,
        engines=model.ENGINES,
        nodes_per_engine=model.ENGINE_RANKS // GPUS_PER_NODE,
        replica_groups=model.GROUPS,
        ranks_per_group=model.GROUP_RANKS,
        tokens_per_s=SAMPLES * LENGTH / STEP_S,
        step_s=STEP_S,
        large=True,
        speed=speed,
    )


def arguments(load: Load, folder: Path) -> list[str]:
    """The recipe, with sparse weights and a smaller batch. All time limits are the defaults."""
    weights = make_model(folder / model.NAME)
    (weights / WEIGHTS_FILE).unlink()
    models.write(folder, model.NAME, eos_token_id=2)
    models.write_weights(weights, {n: t.shape for n, t in model.image().tensors.items()})
    files = {}
    for path in weights.glob("*.safetensors"):
        with safe_open(path, "np") as file:
            files |= dict.fromkeys(file.keys(), path.name)
    (weights / f"{WEIGHTS_FILE}.index.json").write_text(json.dumps({"weight_map": files}))
    rows = (json.dumps({"problem": str(n), "answer": "1"}) for n in range(10_000))
    (folder / "data.jsonl").write_text("\n".join(rows))
    keys = {
        "job.dump_folder": folder / "run",
        "job.use_gpus": "false",
        "model.hf_assets_path": weights,
        "data.path": folder / "data.jsonl",
        "rl.reward": f"{Path(__file__).parents[1] / 'reward.py'}:parity",
        "rl.groups_per_step": load.samples // SAMPLES_PER_PROMPT,
        "rl.eval_prompts": 0,
        "rollout.max_response_tokens": load.length,
        "rollout.engine_start_timeout_s": 1200,  # the recipe raises these two
        "comm.init_timeout_seconds": 600,
        "rollout.retain_ttl": 0,
        "fault_tolerance.process_group": "gloo",
        "recovery.fork_server": "false",
        "weights.memory_folder": folder / "memory",
    }
    return [model.RECIPE, *(f"--{key}={value}" for key, value in keys.items())]


class Scenario:
    """Strikes each fault at its moment, and notes which processes that has to end."""

    def __init__(self, job: Job, serving: RoleClient, memory: Path, speed: float) -> None:
        self._job, self._serving, self._memory = job, serving, memory
        self._limit_s, self._began_s = 300 + WAIT_S / speed, time.monotonic()
        self.victims = Counter[str]()
        self.struck: dict[str, tuple[str, float]] = {}
        """By fault: the part that has to come back, and when it was lost."""

        self.peak_bytes = 0
        self._gone: set[str] = set()

    def run(self) -> None:
        self._until_whole()  # by now, each node has allocated and registered both buffers
        node = self._until("a publish", self._publishing_node)
        self._lose("a trainer node during a publish", node)
        self._lose("a node of an engine", self._nodes_of("engine-1")[2])
        relay = self._until("a relay", self._relay)
        process.kill(self._job.process_of(relay))
        self._note("a relay during a transfer", relay)
        self._until("both groups", lambda: self._back_s("a trainer node during a publish"))
        step, group = self._until("a save", self._saving)
        self._lose("a trainer node during a save", self._nodes_of(group)[5])
        self._until("a checkpoint", lambda: any(c.step >= step for c in self._checkpoints(True)))
        self._until_whole()

    def back_s(self) -> dict[str, float | None]:
        return {fault: self._back_s(fault) for fault in self.struck}

    def missing(self) -> list[str]:
        """What the job lacked at its last commit. A lost node's weight server is not replaced."""
        return [
            line
            for line in strength.degraded(self._job.events())
            if line.split()[0] not in self._gone
        ]

    def _back_s(self, fault: str) -> float | None:
        """From a fault until its part has committed a step, or holds a new version."""
        part, lost_s = self.struck[fault]
        spawned_s = self._job.events(Kind.SPAWN, subject=part)
        spawned_s = next((e.mono_s for e in spawned_s if e.mono_s > lost_s), None)
        if part.startswith("trainer"):
            signs = self._job.events(Kind.COMMIT, participants=model.GROUPS)
        else:
            signs = self._job.events(Kind.INSTALL if "engine" in part else Kind.FETCH, subject=part)
        return next((e.mono_s - lost_s for e in signs if spawned_s and e.mono_s > spawned_s), None)

    def _until[T](self, what: str, find: Callable[[], T | None]) -> T:
        def look() -> bool:
            used = map(used_bytes, self._memory.glob("*/*/relay-*"))
            self.peak_bytes = max([self.peak_bytes, *used])
            found.append(find())
            time.sleep(0 if found[-1] else 0.5)
            return bool(found[-1])

        found: list[Any] = []
        self._job.wait_for(look, what, self._limit_s)
        print(
            f"{time.monotonic() - self._began_s:5.0f} s  step {self._job.step()}: {what}",
            flush=True,
        )
        return found[-1]

    def _until_whole(self) -> None:
        """All groups have trained a new step, and all engines have its weights or later ones."""
        job, first = self._job, self._job.step() + 1

        def installed() -> set[int]:
            return {e.data["slot"] for e in job.events(Kind.INSTALL) if e.step >= first}

        self._until("a whole step", lambda: job.step() >= first and not self.missing())
        self._until("its weights in all engines", lambda: len(installed()) == model.ENGINES)

    def _servers(self) -> list[dict[str, Any]]:
        return self._serving.get("/v1/holders", deadline_s=60)["holders"]

    def _nodes_of(self, part: str) -> list[str]:
        return self._job.events(Kind.SPAWN, subject=part)[-1].data["nodes"]

    def _publishing_node(self) -> str | None:
        """It sends a part of a version, of which no other node has any bytes yet."""
        trainers = [n for g in range(model.GROUPS) for n in self._nodes_of(f"trainer-{g}")[1:]]
        return next(
            (s["node"] for s in self._servers() if s["gives_to"] and s["node"] in trainers), None
        )

    def _relay(self) -> str | None:
        """A server of a healthy engine that receives and sends, once the lost nodes are gone."""
        servers = self._servers()
        if not any(server["name"] in self.victims for server in servers):
            receivers, nodes = {s["gives_to"] for s in servers}, self._nodes_of("engine-2")
            for server in servers:
                if server["gives_to"] and server["name"] in receivers and server["node"] in nodes:
                    return server["name"]
        return None

    def _checkpoints(self, complete: bool) -> list[Any]:
        found = finder(self._job.folder.path / "checkpoint")()
        return [c for c in found if bool(c.token) == complete]

    def _saving(self) -> tuple[int, str] | None:
        return next(((c.step, f"trainer-{c.name[-1]}") for c in self._checkpoints(False)), None)

    def _lose(self, fault: str, node: str) -> None:
        spawned = {e.data["subject"]: e.data.get("nodes", ()) for e in self._job.events(Kind.SPAWN)}
        lose_node(self._job.env[SOCKET_ENV], node)
        parts = sorted((p for p in spawned if node in spawned[p]), key=lambda p: "relay" in p)
        self._gone.update(part for part in parts if "relay" in part)
        self._note(fault, *parts)

    def _note(self, fault: str, *parts: str) -> None:
        print(f"         lost {fault}: {', '.join(parts)}", flush=True)
        self.struck[fault] = parts[0], time.monotonic()
        self.victims.update(parts)


def measure(speed: float, folder: Path) -> dict[str, Any]:
    load, began_s = load_at(speed), time.monotonic()
    with running(load, folder, arguments(load, folder)) as job, contextlib.ExitStack() as stack:
        job.wait_for(lambda: all(map(job.folder.role, ROLES)), "the head", WAIT_S)
        serving = RoleClient(
            "serving", lambda: job.folder.role_url("serving"), job.session.secret()
        )
        stack.callback(serving.close)
        scenario = Scenario(job, serving, folder / "memory", speed)
        scenario.run()
        exits = Counter(e.data["subject"] for e in job.events(Kind.EXIT))
        audit, drops = job.audit(), [e.cause for e in job.events(Kind.DROP)]
        warnings = [e.cause for e in job.events(Kind.WARN)]
        return {
            "speed": speed,
            "took_s": round(time.monotonic() - began_s),
            "steps": job.step(),
            "back_s": {fault: round(s) for fault, s in scenario.back_s().items()},
            "shared_memory_gb": round(scenario.peak_bytes / 1e9),
            "healthy_restarts": sorted((exits - scenario.victims).elements()),
            "failed_transfers": sum("failed to send" in cause for cause in warnings),
            "lack_of_memory": [cause for cause in warnings if "weights.memory_folder" in cause],
            "missing_at_the_end": scenario.missing(),
            "ledger_problems": [*audit.problems, *drops, *["superseded"] * audit.superseded],
        }


PROBLEMS = "healthy_restarts", "lack_of_memory", "missing_at_the_end", "ledger_problems"


def main() -> int:
    parser = options(__doc__, quick=f"short answers, and all waits {QUICK_SPEED:g} times as fast")
    parser.add_argument("--keep", type=Path, help="a new folder for the job, which stays")
    args = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="real_size_") as temporary:
        (folder := (args.keep or Path(temporary, "job")).absolute()).mkdir()
        found = measure(QUICK_SPEED if args.quick else 1.0, folder)
    for fault, seconds in found["back_s"].items():
        print(f"{fault}: back after {seconds} s")
    aims = {name: Aim(len(found[name]), 0) for name in PROBLEMS}
    return finish("real_size_faults", found, aims, verify=args.verify, out=args.out)


if __name__ == "__main__":
    sys.exit(main())
