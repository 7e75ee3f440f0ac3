"""Trainer groups on a real lighthouse and a real ledger, started and ended by a test."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
from pathlib import Path
from typing import Protocol

import httpx
from strength import endless_healing
from waiting import wait_for
from warm.client import SWITCH_ENV

from torchtitan_rl_ft.base.events.log import read_events
from torchtitan_rl_ft.base.files import read_if_exists, write_atomic
from torchtitan_rl_ft.base.host.ports import free_port
from torchtitan_rl_ft.base.run_folder import RunFolder
from torchtitan_rl_ft.config.resolve import resolve
from torchtitan_rl_ft.job.chaos.orders import Orders
from torchtitan_rl_ft.job.chaos.plan import parse_command
from torchtitan_rl_ft.models.tiny import TinySpec, make_tiny_model

ROOT = Path(__file__).parents[2]
TOKEN = "trainer-test-token"


def _word(value: object) -> str:
    return str(value).lower() if isinstance(value, bool) else str(value)


class TrainerRun:
    """One run folder with its processes. Use as a context manager.

    `launched`: groups are started by the trainer role itself, so that the death of one rank ends
    its group; else by the test. Each rank is a probe (tests/fakes/trainer_probe.py). `forked`: they
    may start warm, in about a second. `layers`: of the model; one is enough for most faults.
    """

    def __init__(
        self,
        path: Path,
        *,
        steps: int,
        groups: int,
        ranks: int = 1,
        launched: bool = False,
        forked: bool = False,
        layers: int = 2,
        **keys,
    ) -> None:
        self.launched = launched
        self.lighthouse_args: list[str] = []
        self.run, self.steps, self.groups, self.ranks = RunFolder(path), steps, groups, ranks
        self.env = {
            **os.environ,
            "OMP_NUM_THREADS": "1",
            "TORCHTITAN_RL_FT_TOKEN": TOKEN,
            "TORCHTITAN_RL_FT_RUN": str(path),
            "TORCHTITAN_RL_FT_ATTEMPT": "1",
        }
        if not forked:
            self.env[SWITCH_ENV] = "0"
        values = {
            "job.layout": "manual",
            "training.steps": steps,
            "training.seq_len": 64,
            "training.mixed_precision_param": "float32",
            "training.local_batch_size": 8,
            "optimizer.lr": 0.003,
            "lr_scheduler.warmup_steps": 4,
            "fault_tolerance.replica_groups": groups,
            "fault_tolerance.ranks_per_group": ranks,
            "fault_tolerance.heartbeat_timeout_ms": 1000,
            # Only checked, not used: the host makes its own batches.
            "rl.groups_per_step": 18,
            "rollout.max_prompt_tokens": 32,
            "checkpoint.interval": 1000,
            "recovery.logprob_tolerance": 1000,  # the host makes up its log-probs
        }
        self._values = values
        self.set(**keys)
        make_tiny_model(self.run.model, 0, TinySpec(layers=layers))
        self.processes: dict[str, list[subprocess.Popen]] = {}
        self._read: dict[Path, tuple[int, list[dict]]] = {}
        self._metrics_text, self._metrics = b"", []
        self.rank_env: dict[int, dict[str, str]] = {}
        """Environment of one rank of every group."""

    def set(self, **keys) -> None:
        """Change the run's configuration; the next processes see it."""
        self._values |= {k.replace("__", "."): v for k, v in keys.items()}
        flags = [f"--job.dump_folder={self.run.path}", "--fault_tolerance.enable"]
        resolve([*flags, *(f"--{k}={_word(v)}" for k, v in self._values.items())]).write()

    def __enter__(self) -> TrainerRun:
        return self

    def __exit__(self, error: object = None, *_: object) -> None:
        for name in list(self.processes):
            self.kill(name)
        if error is None and self.run.events.exists():
            assert not (lacking := endless_healing(read_events(self.run.events))), lacking

    def start(self, *names: str, host_args: tuple[str, ...] = ()) -> None:
        for name in names:
            self._start(name, host_args)

    def start_on(self, name: str, *nodes: dict[str, str]) -> None:
        """Start a group with the environment of its node. A launched group may have several."""
        self._start(name, (), nodes)

    def _start(
        self, name: str, host_args: tuple[str, ...], nodes: tuple[dict[str, str], ...] = ({},)
    ) -> None:
        if name == "host":
            script = ROOT / "tests/fakes/run_host.py"
            command = [str(script), str(self.run.path), "--steps", str(self.steps), *host_args]
            self._spawn(name, [(command, {})])
            self.wait_for(lambda: self.ready("rollout"), "the host")
        elif name == "lighthouse":
            role = ["-m", "torchtitan_rl_ft", "run", "--role", "lighthouse"]
            self._spawn(name, [([*role, *self.lighthouse_args], {})])
            self.wait_for(lambda: self.ready("lighthouse"), "the lighthouse")
        elif self.launched:
            folder, group = str(self.run.path), name.removeprefix("trainer-")
            launcher = str(ROOT / "tests/fakes/probe_group.py")
            role = [launcher, "run", "--role", "trainer", "--run-folder", folder]
            if name.startswith("standby-"):
                nodes = tuple({**env, "TORCHTITAN_RL_FT_STANDBY": f"{name}:built"} for env in nodes)
            else:
                role += ["--fault_tolerance.replica_id", group]
            self._spawn(name, [(role, env) for env in nodes])
        else:
            if name.startswith("standby-"):
                own = {"TORCHTITAN_RL_FT_STANDBY": f"{name}:built"}
                own["TORCHTITAN_RL_FT_STANDBY_PORT"] = str(free_port())
            else:
                own = {"TORCHTITAN_RL_FT_REPLICA_ID": name.removeprefix("trainer-")}
            shared = {
                **own,
                "WORLD_SIZE": str(self.ranks),
                "MASTER_ADDR": "127.0.0.1",
                "MASTER_PORT": str(free_port()),
                **nodes[0],
            }
            probe = [str(ROOT / "tests/fakes/trainer_probe.py")]
            ranks = [
                {**shared, **self.rank_env.get(r, {}), "RANK": str(r), "LOCAL_RANK": str(r)}
                for r in range(self.ranks)
            ]
            self._spawn(name, [(probe, rank) for rank in ranks])

    def promote(self, standby: str, name: str) -> None:
        """Give a waiting standby the place of a trainer group, as the supervisor does."""
        self.wait_for(lambda: self.ready(standby), f"{standby} to be ready")
        answer = httpx.post(
            f"{self.run.role(standby).url}/v1/promote",
            json={"replica_id": int(name.removeprefix("trainer-")), "attempt": 2},
            headers={"Authorization": f"Bearer {TOKEN}"},
            trust_env=False,
        )
        answer.raise_for_status()
        self.processes[name] = self.processes.pop(standby)

    def ready(self, role: str) -> bool:
        """It has registered, and lives."""
        address = self.run.role(role)
        return address is not None and address.alive()

    def _spawn(self, name: str, commands: list[tuple[list[str], dict[str, str]]]) -> None:
        started = []
        for i, (command, env) in enumerate(commands):
            log = open(self.run.path / f"{name}.{i}.log", "ab")  # noqa: SIM115
            started.append(
                subprocess.Popen(
                    [sys.executable, *command],
                    env={**self.env, **env},
                    stdout=log,
                    stderr=subprocess.STDOUT,
                    stdin=subprocess.DEVNULL,
                    cwd=self.run.path,
                )
            )
        self.processes[name] = started

    def start_all(self, host_args: tuple[str, ...] = ()) -> None:
        names = [f"trainer-{g}" for g in range(self.groups)]
        self.start("host", "lighthouse", *names, host_args=host_args)

    def start_together(self, host_args: tuple[str, ...] = ()) -> None:
        """Start a new run whose first batch is sealed once all groups wait for it."""

        def waiting() -> set[str]:
            return {e["name"] for e in self.events("phase") if e["phase"] == "waiting_for_batch"}

        (pause := self.run.path / "pause-host").touch()
        self.start_all(host_args)
        self.wait_for(lambda: len(waiting()) == self.groups, "all groups")
        pause.unlink()

    def end_host(self) -> None:
        """After the last step, the host need not wait for late groups."""
        (end := self.run.path / "end-host").touch()
        assert self.wait_exit("host") == [0], self.logs()
        end.unlink()

    def kill(self, name: str, signum: int = signal.SIGKILL) -> None:
        for process in self.processes.pop(name):
            if process.poll() is None:
                process.send_signal(signum)
            process.wait(timeout=30)

    def order(
        self, group: int, point: str, *, act: str, rank: int = 0, step: int = 0, **more
    ) -> None:
        """Have a rank do something to itself when it enters a phase (trainer_probe.py)."""
        order = {"act": act, "point": point, "step": step, **more}
        path = self.run.path / f"order-{group}.{rank}"
        write_atomic(path, json.dumps(order).encode())

    def inject(self, line: str):
        """Order a `corrupt` or `throttle` fault, now or "in step K". Returns what lifts it."""
        orders = Orders(self.run)
        name = orders.place(parse_command(line))
        return lambda: orders.withdraw(name)

    def kill_at(self, group: int, point: str, *, rank: int = 0, step: int = 0) -> float:
        """SIGKILL of a rank as it enters a phase; its group's other ranks follow, as their
        launcher would have it. Returns when it was, on the monotonic clock."""
        phase, mono_s = self.kill_near(group, point, rank=rank, step=step)
        assert rank or phase == point
        return mono_s

    def kill_near(
        self, group: int, point: str, *, rank: int = 0, step: int = 0, delay_s: float = 0.0
    ) -> tuple[str, float]:
        """SIGKILL of a rank `delay_s` after it came to a point (trainer_probe.py). Returns the
        phase that its group was in at last, and since when."""
        name = f"trainer-{group}"
        victim = self.processes[name][rank]
        self.order(group, point, act="kill", rank=rank, step=step, delay_s=delay_s)
        self.wait_for(lambda: victim.poll() is not None, f"{name} to enter {point}")
        assert victim.returncode == -signal.SIGKILL, self.logs()
        self.kill(name)
        last = [e for e in self.events("phase") if e["name"] == name][-1]
        return last["phase"], last["mono_s"]

    def wait_exit(self, name: str, timeout_s: float = 90) -> list[int]:
        return [p.wait(timeout=timeout_s) for p in self.processes[name]]

    def wait_for(self, condition, what: str, timeout_s: float = 90) -> None:
        wait_for(condition, what, timeout_s, interval_s=0.05, detail=self.logs)

    def wait_step(self, step: int) -> None:
        self.wait_for(lambda: len(self.metrics()) >= step, f"step {step}")

    def metrics(self) -> list[dict]:
        text = read_if_exists(self.run.metrics) or b""
        text = text[: text.rfind(b"\n") + 1]
        if not text.startswith(self._metrics_text):  # a ledger has written it anew
            self._metrics_text, self._metrics = b"", []
        self._metrics += map(json.loads, text[len(self._metrics_text) :].splitlines())
        self._metrics_text = text
        return list(self._metrics)

    def events(self, kind: str) -> list[dict]:
        return [e for e in self._lines(self.run.events) if e["kind"] == kind]

    def probe(self, group: int, rank: int = 0) -> dict[int, dict]:
        """What the group held after each step; the last life's word counts."""
        return {line["step"]: line for line in self.probes(group, rank)}

    def probes(self, group: int, rank: int = 0) -> list[dict]:
        """The same in the order of writing, each life's."""
        return self._lines(self.run.path / f"probe-{group}.{rank}.jsonl")

    def _lines(self, path: Path) -> list[dict]:
        """All whole lines of a file that grows; what was read before is kept."""
        offset, lines = self._read.get(path, (0, []))
        if path.exists():
            with open(path, "rb") as f:
                f.seek(offset)
                data = f.read()
            whole = data[: data.rfind(b"\n") + 1]
            lines += [json.loads(line) for line in whole.splitlines()]
            self._read[path] = (offset + len(whole), lines)
        return lines

    def lives(self, group: int, rank: int = 0) -> list[dict]:
        """Starts of training in a rank, in order (life_probe.py)."""
        return list(self._lines(self.run.path / f"life-{group}.{rank}.jsonl"))

    def window(self, group: int, rank: int = 0) -> list[dict]:
        """Inner steps, refusals and restores of a group in semi-sync, in order."""
        return list(self._lines(self.run.path / f"window-{group}.{rank}.jsonl"))

    def logs(self) -> str:
        tails = []
        for log in sorted(self.run.path.glob("*.log")):
            tails.append(f"--- {log.name}\n" + "\n".join(log.read_text().splitlines()[-15:]))
        return "\n".join(tails)


class WithMetrics(Protocol):
    """A run, or a job."""

    def metrics(self) -> list[dict]: ...


def steps_of(run: WithMetrics) -> list[int]:
    return [m["step"] for m in run.metrics()]


def assert_each_step_once(run: WithMetrics) -> None:
    """In order, from the first one; read once, since a run that goes on commits meanwhile."""
    steps = steps_of(run)
    assert steps == list(range(1, len(steps) + 1))


def assert_groups_equal(
    run: TrainerRun, groups: tuple[int, ...], at_least: int, rank: int = 0
) -> None:
    """Bitwise: parameters, optimizer tensors, LR, scheduler, step counter, history, at every
    common step. Random numbers are a rank's own."""
    probes = [
        {step: {k: v for k, v in held.items() if k != "draws"} for step, held in probe.items()}
        for probe in (run.probe(g, rank) for g in groups)
    ]
    common = set.intersection(*(set(p) for p in probes))
    assert len(common) >= at_least
    for step in sorted(common):
        for other in probes[1:]:
            differ = [k for k, v in probes[0][step].items() if other[step][k] != v]
            assert not differ, f"groups differ at step {step} in {differ}"
