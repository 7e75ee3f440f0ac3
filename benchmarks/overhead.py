"""The time that the journal and monitoring add to a training step.

    python -m benchmarks.overhead [--rounds 2] [--steps N] [--quick] [--verify] [--out FILE]

There are two loads: a toy model with 1,024 samples per step, and SmolLM2-135M. Each round runs one
real job per arm, and the order of the arms alternates between rounds:

    on   journal, sample traces, status page with /metrics scraped every second, inspector,
         OpenTelemetry to a receiver on this machine, TensorBoard, the default numeric guards
    off  none of these

Both arms have what cannot be turned off: events, metrics.jsonl, hang detection, torchft and commit
votes. benchmarks/train_throughput.py compares those with plain TorchTitan.

A step's time is the interval between two commits. Both arms use the same seeds, so their steps are
compared in pairs. The added CPU time of each role shows where a cost comes from. The aim is at most
2 % of a step that takes at least 1 s. --quick runs one round and writes to outputs/.
"""

from __future__ import annotations

import argparse
import itertools
import math
import statistics
import sys
import tempfile
import threading
from collections import defaultdict
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

import httpx
import psutil

from benchmarks.live.arms import LOADS
from benchmarks.live.driver import CONFIG, PRETRAINED, SUPERVISOR, Job, TimedJob
from benchmarks.report import Aim, finish, student_t, transport_of

from torchtitan_rl_ft.events.log import Kind
from torchtitan_rl_ft.events.processes import role_of

ROOT = Path(__file__).parents[1]
RESULTS = ROOT / "benchmarks" / "results" / "overhead.json"
QUICK = ROOT / "outputs" / "overhead_quick.json"

AIM_PERCENT = 2.0

WARM_UP_STEPS = 2
"""Steps that are not measured. The measurement also waits until all groups train."""

STEP_LIMIT_S = 60.0
START_LIMIT_S = 300.0
SCRAPE_INTERVAL_S = 1.0

COMMON = (
    *("--training.steps", "100000"),
    *("--optimizer.lr", "1e-9"),  # responses keep their length, and steps their time
    *("--rollout.retain_ttl", "0"),
    *("--rl.eval_prompts", "0"),
)
OFF = (
    *("--rollout.journal", "false"),
    *("--observability.trace_samples", "false"),
    *("--observability.status_page", "false"),
    *("--recovery.check_for_nan_in_loss_and_grad", "false"),
)
ON = ("--metrics.enable_tensorboard", "--recovery.run_workload_inspector_server")


@dataclass(frozen=True)
class Workload:
    """A job file, its arguments, and the default number of measured steps."""

    config: str
    keys: tuple[str, ...]
    steps: int


# Both are synchronous, so no cost hides behind the overlap of generation and training.
WORKLOADS = {
    "toy": Workload(CONFIG, LOADS["sync"].keys, 12),
    "pretrained": Workload(PRETRAINED, LOADS["pretrained"].keys, 6),
}


@dataclass(frozen=True)
class Life:
    """The measurements of one job. CPU times are per step."""

    step_s: list[float]
    cpu_s: float
    scrapes: int
    exports: int
    transport: str = ""
    cpu_by_role_s: dict[str, float] = field(default_factory=dict)


class Sink(ThreadingHTTPServer):
    """An OTLP/HTTP receiver that only counts requests, so that it takes little CPU from the job."""

    daemon_threads = True

    def __init__(self) -> None:
        self.requests = 0
        sink = self

        class Handler(BaseHTTPRequestHandler):
            def do_POST(self) -> None:
                self.rfile.read(int(self.headers["Content-Length"]))
                sink.requests += 1
                self.send_response(200)
                self.send_header("Content-Length", "0")
                self.end_headers()

            def log_message(self, *_: Any) -> None:
                pass

        super().__init__(("127.0.0.1", 0), Handler)

    @property
    def endpoint(self) -> str:
        return f"http://127.0.0.1:{self.server_address[1]}"


@contextmanager
def receiving() -> Iterator[Sink]:
    sink = Sink()
    thread = threading.Thread(target=sink.serve_forever, args=(0.1,), daemon=True)
    thread.start()
    try:
        yield sink
    finally:
        sink.shutdown()
        thread.join()
        sink.server_close()


class Scraper(threading.Thread):
    """Reads /metrics of the supervisor as Prometheus would."""

    def __init__(self, job: Job) -> None:
        super().__init__(daemon=True)
        self._job, self._over = job, threading.Event()
        self.scrapes = 0

    def run(self) -> None:
        with httpx.Client(trust_env=False, timeout=5.0) as client:
            while not self._over.wait(SCRAPE_INTERVAL_S):
                role = self._job.folder.role("supervisor")
                if role is None or not role.url:
                    continue
                try:
                    self.scrapes += client.get(f"{role.url}/metrics").status_code == 200
                except httpx.TransportError:
                    continue

    def end(self) -> None:
        self._over.set()
        self.join()


def live(folder: Path, load: Workload, steps: int, *, on: bool) -> Life:
    """Run one job and measure `steps` steps. Raises SystemExit if monitoring did not work."""
    folder.mkdir(parents=True)
    with ExitStack() as stack:
        job = stack.enter_context(TimedJob(folder / "run", load.config))
        keys = OFF
        sink = scraper = None
        if on:
            sink = stack.enter_context(receiving())
            keys = (*ON, "--otel.endpoint", sink.endpoint)
            scraper = Scraper(job)
            scraper.start()
            stack.callback(scraper.end)
        job.start(*load.keys, *COMMON, *keys)
        job.wait_step(WARM_UP_STEPS, START_LIMIT_S)
        job.wait_for(lambda: _all_train(job), "all groups to train", START_LIMIT_S)
        first, before_s = job.step(), _cpu_s(job)
        job.wait_step(first + steps, STEP_LIMIT_S * steps)
        last = job.step()
        cpu_s = {role: (s - before_s[role]) / (last - first) for role, s in _cpu_s(job).items()}
        commits = [e.mono_s for e in job.events(Kind.COMMIT) if first <= (e.step or 0) <= last]
        transport = transport_of(job.events())
        job.interrupt()
        job.end()
    scrapes = scraper.scrapes if scraper is not None else 0
    exports = sink.requests if sink is not None else 0
    if on and not (scrapes and exports):
        raise SystemExit(f"{scrapes} scrapes and {exports} exports: monitoring did not run")
    step_s = [b - a for a, b in itertools.pairwise(commits)]
    return Life(step_s[:steps], sum(cpu_s.values()), scrapes, exports, transport, cpu_s)


def _all_train(job: Job) -> bool:
    started = {e.data["subject"] for e in job.events(Kind.SPAWN)}
    return job.metrics()[-1]["participants"] == sum(role_of(s) == "trainer" for s in started)


def _cpu_s(job: Job) -> dict[str, float]:
    """The CPU time of the job's live processes, by role. A child counts for its parent's role."""
    roles = {e.data["pid"]: role_of(e.data["subject"]) for e in job.events(Kind.SPAWN)}
    totals: dict[str, float] = defaultdict(float)
    for member in job.alive():
        try:
            process = psutil.Process(member.pid)
            times, lineage = process.cpu_times(), [process, *process.parents()]
        except psutil.NoSuchProcess:
            continue
        role = next((roles[p.pid] for p in lineage if p.pid in roles), SUPERVISOR)
        totals[role] += times.user + times.system
    return totals


def measure(load: Workload, rounds: int, steps: int) -> list[dict[str, Life]]:
    """The jobs of each round, by arm."""
    found = []
    for i in range(rounds):
        lives = {}
        for arm in ("on", "off") if i % 2 == 0 else ("off", "on"):
            with tempfile.TemporaryDirectory() as temp:
                lives[arm] = live(Path(temp) / arm, load, steps, on=arm == "on")
            each = " ".join(f"{1000 * s:.0f}" for s in lives[arm].step_s)
            print(f"{load.config}, round {i + 1}, {arm}: ms per step: {each}", flush=True)
        found.append(lives)
    return found


def _standard_error(values: list[float]) -> float | None:
    return statistics.stdev(values) / math.sqrt(len(values)) if len(values) > 1 else None


def figures(found: list[dict[str, Life]]) -> dict[str, Any]:
    """Times are in milliseconds per step. `added_ms` is the mean difference of paired steps.

    Its error is the standard error over the pairs, or over the rounds if that is larger: the steps
    of one job share the machine's state, so they are not independent.
    """
    on, off = ([1000 * statistics.fmean(r[w].step_s) for r in found] for w in ("on", "off"))
    rounds = [
        [1000 * (a - b) for a, b in zip(r["on"].step_s, r["off"].step_s, strict=True)]
        for r in found
    ]
    pairs = list(itertools.chain.from_iterable(rounds))
    errors = _standard_error(pairs), _standard_error([statistics.fmean(r) for r in rounds])
    error = max((e for e in errors if e is not None), default=None)
    cpu_on, cpu_off = (statistics.fmean(1000 * r[w].cpu_s for r in found) for w in ("on", "off"))
    by_role: dict[str, dict[str, float]] = defaultdict(lambda: {"on": 0.0, "off": 0.0})
    for lives in found:
        for arm, life in lives.items():
            for role, cpu_s in life.cpu_by_role_s.items():
                by_role[role][arm] += 1000 * cpu_s / len(found)
    return {
        "transport": found[0]["on"].transport,
        "rounds": len(found),
        "steps_per_life": len(found[0]["on"].step_s),
        "on_ms": on,
        "off_ms": off,
        "added_ms": statistics.fmean(pairs),
        "added_error_ms": error,
        "added_percent": 100 * statistics.fmean(pairs) / statistics.fmean(off),
        "added_error_percent": None if error is None else 100 * error / statistics.fmean(off),
        "cpu_on_ms": cpu_on,
        "cpu_off_ms": cpu_off,
        "cpu_added_percent": 100 * (cpu_on - cpu_off) / cpu_off,
        "cpu_by_role_ms": dict(sorted(by_role.items())),
        "scrapes": sum(r["on"].scrapes for r in found),
        "exports": sum(r["on"].exports for r in found),
    }


def aims_of(toy: dict[str, Any]) -> dict[str, Aim]:
    def added(found: dict[str, Any]) -> Aim:
        pairs = found["rounds"] * found["steps_per_life"]
        error = student_t(pairs) * found["added_error_percent"] if pairs > 1 else math.inf
        return Aim(found["added_percent"], AIM_PERCENT, error=error)

    return {
        "added_percent": added(toy),
        "off_ms": Aim(statistics.fmean(toy["off_ms"]), 1000.0, at_most=False),
        "pretrained_added_percent": added(toy["pretrained"]),
    }


def describe(name: str, found: dict[str, Any]) -> str:
    error = "" if found["added_error_ms"] is None else f" +- {found['added_error_ms']:.1f}"
    roles = (f"{r} {ms['on'] - ms['off']:+.0f}" for r, ms in found["cpu_by_role_ms"].items())
    return (
        f"{name}: added {found['added_ms']:.1f}{error} ms to a step of "
        f"{statistics.fmean(found['off_ms']):.1f} ms, and {found['cpu_added_percent']:.1f} % of "
        f"CPU time (ms per step: {', '.join(roles)})"
    )


def main() -> int:
    parser = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    parser.add_argument("--rounds", type=int, default=2)
    parser.add_argument("--steps", type=int, help="measured steps per job (toy: 12, pretrained: 6)")
    parser.add_argument("--quick", action="store_true")
    parser.add_argument("--verify", action="store_true")
    parser.add_argument("--out", type=Path)
    args = parser.parse_args()
    out = args.out or (QUICK if args.quick else RESULTS)
    if args.rounds < 1 or (args.steps is not None and args.steps < 1):
        parser.error("--rounds and --steps must be at least 1")
    found = {}
    for name, load in WORKLOADS.items():
        lives = measure(load, 1 if args.quick else args.rounds, args.steps or load.steps)
        found[name] = figures(lives)
        print(describe(name, found[name]), flush=True)
    both = found["toy"] | {"pretrained": found["pretrained"]}
    return finish("overhead", both, aims_of(both), verify=args.verify, out=out)


if __name__ == "__main__":
    sys.exit(main())
