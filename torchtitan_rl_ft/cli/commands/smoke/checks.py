"""The checks of the smoke test. Each one continues with the job that the one before has left, and
returns whether it passed and what it saw."""

from __future__ import annotations

import math
import shutil
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from pathlib import Path

from torchtitan_rl_ft.base.events.types import (
    Chaos,
    Checkpoint,
    Heal,
    Install,
    MemorySnapshot,
    Restore,
    TypedEvent,
    Warn,
)
from torchtitan_rl_ft.base.exit_codes import ExitCode
from torchtitan_rl_ft.base.host.gpus import visible_gpus
from torchtitan_rl_ft.cli.commands.smoke import KINDS
from torchtitan_rl_ft.cli.commands.smoke.job import SmokeJob, SmokeJobFailed
from torchtitan_rl_ft.cli.commands.smoke.layout import SmokeLayout
from torchtitan_rl_ft.cli.commands.smoke.models import make_model
from torchtitan_rl_ft.config.loading.command_line import Override
from torchtitan_rl_ft.config.planning.job_plan import JobPlan
from torchtitan_rl_ft.config.resolve import Resolved
from torchtitan_rl_ft.job.preflight.findings import FACT, REFUSAL, WARNING, Finding
from torchtitan_rl_ft.journal.audit import audit
from torchtitan_rl_ft.models.architecture import expert_index
from torchtitan_rl_ft.models.hf_config import ModelConfigError
from torchtitan_rl_ft.reports.warmth import still_cold

FIRST_STEPS = 5
RESUMED_STEPS = 2

Result = tuple[bool, str]


def run_smoke_tests(overrides: Sequence[Override], kinds: Sequence[str]) -> Iterator[Finding]:
    """One job for each kind of model. If there are several, each finding names its kind."""
    kinds = KINDS if "all" in kinds else list(dict.fromkeys(kinds))
    for kind in kinds:
        for finding in run_smoke_test(overrides, kind):
            yield replace(finding, name=f"{kind} {finding.name}") if len(kinds) > 1 else finding


def run_smoke_test(overrides: Sequence[Override], kind: str = "dense") -> Iterator[Finding]:
    """Yield a finding for each check. `overrides` win over the job's keys. The job's files are
    removed if all checks pass, unless `job.dump_folder` names a place for them."""
    given = {o.path: o.value for o in overrides}
    parent = given.pop("job.dump_folder", None)
    try:
        if parent is not None:
            Path(parent).mkdir(parents=True, exist_ok=True)
        folder = Path(tempfile.mkdtemp(prefix="smoke-", dir=parent)).resolve()
        model = make_model(folder / "model", kind)
    except ModelConfigError as e:
        yield Finding("model", REFUSAL, str(e))
        return
    except OSError as e:
        yield Finding("files", REFUSAL, str(e), "name a writable folder with --job.dump_folder")
        return
    gpus = len(visible_gpus()) if given.get("job.use_gpus", True) else 0
    keys = SmokeLayout.for_gpus(gpus).keys(kind) | {"model.hf_assets_path": str(model)}
    job = SmokeJob(folder, keys | given)
    passed = True
    try:
        for finding in _run_checks(job):
            passed &= not finding.refuses
            yield finding
    finally:
        job.close()
    if passed and parent is None:
        shutil.rmtree(folder)
    else:
        output = [] if passed else job.last_output()
        yield Finding("files", WARNING, "\n    ".join([f"kept in {folder}", *output]))


def _run_checks(job: SmokeJob) -> Iterator[Finding]:
    broken = False
    for name, check in CHECKS.items():
        if broken:
            yield Finding(name, WARNING, "not run")
            continue
        started = time.monotonic()
        try:
            ok, text = check(job)
        except SmokeJobFailed as e:
            ok, text, broken = False, str(e), True
        severity = FACT if ok else REFUSAL
        yield Finding(name, severity, f"{text} ({time.monotonic() - started:.0f} s)")


def check_training(job: SmokeJob) -> Result:
    job.start()
    job.wait_commit(_groups(job), after=0.0)
    job.wait(lambda: len(job.metrics()) >= FIRST_STEPS, f"step {FIRST_STEPS}")
    norm = _largest(job, "grad_norm")
    layout = (
        f"{_groups(job)} group(s) of {job.keys['fault_tolerance.ranks_per_group']} rank(s), "
        f"{job.keys['rollout.placement']} engine"
    )
    return 0 < norm < math.inf, f"{layout}; largest gradient norm {norm:.3g}"


def check_publishing(job: SmokeJob) -> Result:
    """Training is on policy, so the engine's log-probs must equal the trainer's up to rounding."""
    versions = {e.version for e in job.events(Install)}
    limit = 0.05 if job.keys.get("training.mixed_precision_param") == "bfloat16" else 1e-3
    difference = _largest(job, "logprob_diff/mean")
    return len(versions) >= FIRST_STEPS and difference < limit, (
        f"{len(versions)} versions installed; log-probs of engine and trainer differ by "
        f"{difference:.2g} (limit {limit:g})"
    )


def check_kl(job: SmokeJob) -> Result:
    """The reference is the initial policy, so the KL divergence starts at 0 and then grows."""
    first, largest = job.metrics()[0].get("kl/mean"), _largest(job, "kl/mean")
    ok = first is not None and abs(first) < largest / 10 < math.inf
    return ok, f"{first if first is None else f'{first:.2g}'} at step 1, then up to {largest:.2g}"


def check_healing(job: SmokeJob) -> Result:
    groups = _groups(job)
    victim = f"trainer-{groups - 1}"
    job.wait_event(Checkpoint, "a checkpoint", after=0.0)
    killed = _kill(job, victim)
    if groups == 1:
        back = job.wait(
            lambda: [*job.events(MemorySnapshot, killed), *job.events(Restore, killed)],
            f"{victim} to load its state",
        )[0]
        source = back.source if isinstance(back, MemorySnapshot) else "a checkpoint"
        how = f"has no peer, and loaded {source}"
    else:
        back = job.wait_event(Heal, f"{victim} to heal", killed, lambda e: e.subject == victim)
        how = "healed from its peer"
    commit = job.wait_commit(groups, after=back.mono_s)
    return True, f"{victim} was killed, {how}, and trained {commit.mono_s - killed:.0f} s later"


def check_engine_restart(job: SmokeJob) -> Result:
    killed = _kill(job, "engine-0")
    # An install that was under way may still be reported; the second one is the successor's.
    install = job.wait(lambda: job.events(Install, killed)[1:], "a new engine")[0]
    job.wait_commit(_groups(job), after=install.mono_s)
    return True, f"engine-0 was killed, and its successor serves version {install.version}"


def check_resuming(job: SmokeJob) -> Result:
    job.preempt()
    job.wait_exit(ExitCode.REQUEUE)
    saved, restarted = job.metrics()[-1]["step"], time.monotonic()
    job.start({"training.steps": saved + RESUMED_STEPS})
    job.wait_exit(ExitCode.DONE)
    loaded = sorted({e.step or 0 for e in job.events(Restore, restarted)})
    last = job.metrics()[-1]["step"]
    return loaded == [saved] and last == saved + RESUMED_STEPS, (
        f"SIGTERM at step {saved}; loaded step {', '.join(map(str, loaded)) or 'none'}, and "
        f"trained to step {last}"
    )


def check_export(job: SmokeJob) -> Result:
    """The last served policy must be the last checkpoint, and not the initial model."""
    from safetensors.torch import load_file  # imports torch

    out = job.folder / "exported"
    job.command("export", str(job.run.path), str(out))
    folders = (out, job.run.export, job.folder / "model")
    missing = [str(f) for f in folders if not (f / "model.safetensors").exists()]
    if missing:
        return False, f"no model in {', '.join(missing)}"
    saved, served, initial = (load_file(f / "model.safetensors") for f in folders)
    same = sum(n in served and t.to(served[n].dtype).equal(served[n]) for n, t in saved.items())
    trained = {n for n, t in initial.items() if n in saved and not t.equal(saved[n].float())}
    if job.keys.get("lora.rank"):
        right = bool(trained) and all("_proj" in name for name in trained)
    else:  # some experts may never get a token
        experts = {name for name in initial if expert_index(name) is not None}
        right = trained | experts == initial.keys() and (not experts or bool(trained & experts))
    return right and same == len(initial), (
        f"of {len(initial)} tensors, {len(trained)} were trained and {same} equal the served ones"
    )


def check_ledger(job: SmokeJob) -> Result:
    """Each sample was trained once, and only the killed processes were lost."""
    found = audit(job.run.journal)
    killed = {e.subject for e in job.events(Chaos)}
    problems = [*found.problems]
    for crash in job.crashes():
        if crash.subject not in killed:
            problems.append(f"{crash.subject} exited by itself; see {crash.log}")
        killed.discard(crash.subject)
    samples = sum(commit.samples for commit in found.history)
    return not problems, "; ".join(problems) or f"each of {samples} samples was trained once"


CHECKS: dict[str, Callable[[SmokeJob], Result]] = {
    "train": check_training,
    "publish": check_publishing,
    "KL": check_kl,
    "heal": check_healing,
    "engine": check_engine_restart,
    "resume": check_resuming,
    "export": check_export,
    "ledger": check_ledger,
}


def _groups(job: SmokeJob) -> int:
    return job.keys["fault_tolerance.replica_groups"]


def _largest(job: SmokeJob, metric: str) -> float:
    """Infinite if a step has no finite value."""
    values = [row.get(metric) for row in job.metrics()]
    return max(math.inf if value is None else value for value in values)


def _kill(job: SmokeJob, target: str) -> float:
    """Wait for the target's warm replacement, if the job keeps one, so that the kill tests it.
    Returns the time of the kill."""
    plan = JobPlan.of(Resolved.read(job.run.path).sections)
    awaited = target.replace("trainer", "standby")

    def is_warm() -> bool:
        failures = [*job.crashes(), *(e for e in job.events(Warn) if e.phase == "warm")]
        failed = [e for e in failures if e.subject == awaited]
        if failed:
            raise SmokeJobFailed(f"the replacement of {target} has failed: {failed[0].cause}")
        return awaited not in still_cold(plan, job.events(TypedEvent))

    job.wait(is_warm, f"the warm replacement of {target}")
    job.command("chaos", str(job.run.path), f"kill {target}")
    return job.events(Chaos)[-1].mono_s
