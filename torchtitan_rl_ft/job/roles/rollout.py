"""The rollout role: builds the rollout loop, the journal and the ledger in one process.

This file only connects the parts. `rollout/loop.py` generates the batches, and `journal/ledger.py`
answers the trainers. A job that trains on dumps gets a `DumpReplay` in place of the loop.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import logging
import signal
from collections.abc import Callable
from typing import TYPE_CHECKING, NamedTuple

import aiohttp

from torchtitan_rl_ft.base.concurrency.tasks import race
from torchtitan_rl_ft.base.events import log
from torchtitan_rl_ft.base.events import types as ev
from torchtitan_rl_ft.base.events.log import EventLog
from torchtitan_rl_ft.base.exit_codes import ExitCode
from torchtitan_rl_ft.base.host import hangup
from torchtitan_rl_ft.base.host.network import own_address
from torchtitan_rl_ft.base.host.storage import mount_of
from torchtitan_rl_ft.base.liveness import clock, phase_file
from torchtitan_rl_ft.base.liveness.leases import Leases, replica_name
from torchtitan_rl_ft.base.liveness.loop_beats import beating
from torchtitan_rl_ft.base.rpc.server import make_app, start
from torchtitan_rl_ft.base.run_folder import RunFolder, is_supervised, start_count
from torchtitan_rl_ft.base.session_folder import Owner
from torchtitan_rl_ft.base.storage import pause
from torchtitan_rl_ft.config.derived import homes
from torchtitan_rl_ft.config.derived.debug_mode import DebugMode, debug_mode, journaling
from torchtitan_rl_ft.config.derived.evaluation import EvalRequest, batches_of
from torchtitan_rl_ft.config.derived.model_folder import model_folder
from torchtitan_rl_ft.config.derived.profile_steps import parse_steps
from torchtitan_rl_ft.config.derived.retention import limited_by_disk
from torchtitan_rl_ft.config.derived.start_state import holds_run
from torchtitan_rl_ft.config.derived.token_records import needed_kinds
from torchtitan_rl_ft.config.errors import ConfigError
from torchtitan_rl_ft.config.planning import concurrency
from torchtitan_rl_ft.config.planning.job_plan import JobPlan
from torchtitan_rl_ft.job.preflight.input_checks import applying
from torchtitan_rl_ft.job.preflight.input_checks.opened import Inputs
from torchtitan_rl_ft.job.preflight.input_checks.rewards import WrongReward, check_once_per_job
from torchtitan_rl_ft.job.preflight.rules.evaluation import require_context
from torchtitan_rl_ft.job.preflight.table import IMAGES, SETTINGS
from torchtitan_rl_ft.job.rollout_failures import (
    end_job_if_deterministic,
    noting_failed_code,
    stop_trainers_when_fatal,
)
from torchtitan_rl_ft.journal import service as ledger_service
from torchtitan_rl_ft.journal.checkpoints import checker, finder
from torchtitan_rl_ft.journal.dump_files import DumpInvalid, DumpWriteError
from torchtitan_rl_ft.journal.errors import JournalError
from torchtitan_rl_ft.journal.exits import REQUEUE
from torchtitan_rl_ft.journal.ledger import Ledger
from torchtitan_rl_ft.journal.store import Journal
from torchtitan_rl_ft.models.images.packs import ImageLost
from torchtitan_rl_ft.reports.ettr_metrics import EttrMetrics
from torchtitan_rl_ft.reports.otel import export_events
from torchtitan_rl_ft.reports.sinks import sinks_of
from torchtitan_rl_ft.rollout import plugins, service
from torchtitan_rl_ft.rollout.batch_builder import BatchBuilder
from torchtitan_rl_ft.rollout.context import RolloutContext
from torchtitan_rl_ft.rollout.deadlock import DeadlockGuard
from torchtitan_rl_ft.rollout.dump_writer import DumpWriter
from torchtitan_rl_ft.rollout.engine_profiles import ProfileSchedule
from torchtitan_rl_ft.rollout.evaluation.evaluator import Evaluator
from torchtitan_rl_ft.rollout.evaluation.log import EvaluationLog
from torchtitan_rl_ft.rollout.evaluation.run_exports import RunExports, require_hf_checkpoint
from torchtitan_rl_ft.rollout.evaluation.series import series_of
from torchtitan_rl_ft.rollout.evaluation.sets import EvaluationSet, evaluation_sets
from torchtitan_rl_ft.rollout.group_pool import GroupPool
from torchtitan_rl_ft.rollout.group_rollout import GroupRollout
from torchtitan_rl_ft.rollout.initial_policy import announce_initial_policy
from torchtitan_rl_ft.rollout.judges import Judges
from torchtitan_rl_ft.rollout.judging import Scorer, open_environment, open_scorer
from torchtitan_rl_ft.rollout.loop import RolloutLoop
from torchtitan_rl_ft.rollout.outdated_samples import reissue_outdated
from torchtitan_rl_ft.rollout.replay import DumpReplay
from torchtitan_rl_ft.rollout.serving_client import ServingClient
from torchtitan_rl_ft.rollout.settings import dump_settings, dump_source, load_codec, model_identity
from torchtitan_rl_ft.rollout.stages import border_of_role
from torchtitan_rl_ft.rollout.starvation import NothingToLearn, RolloutStalled, serving_timeout_s
from torchtitan_rl_ft.rollout.transcript_log import TranscriptLog
from torchtitan_rl_ft.rollout.wrong_engines.guard import EngineGuard
from torchtitan_rl_ft.supervisor.exits import DRAIN_NOTE, exits_of, note_of
from torchtitan_rl_ft.task.chat import run_date
from torchtitan_rl_ft.task.chat.codec import Codec
from torchtitan_rl_ft.task.data.stages import FIRST_STAGE, Stage
from torchtitan_rl_ft.task.plugins.protocols import DataSource, PluginContext
from torchtitan_rl_ft.task.plugins.stacks import logging_stack_on_exit
from torchtitan_rl_ft.task.rewards.questions import answering
from torchtitan_rl_ft.task.rewards.weighted import rescored_specs
from torchtitan_rl_ft.weights.export.writer import ExportError

if TYPE_CHECKING:
    from torchtitan_rl_ft.config.resolve import Resolved

NAME = "rollout"
_LINGER_POLL_S = 0.1
_LOOP_END_S = 2.5


def main(resolved: Resolved) -> int:
    """Run until the job is over and return the exit code.

    Raises ConfigError for a model without a tokenizer, a plug-in that cannot be loaded, or a dump
    that cannot be trained on.
    """
    hangup.unblock_for_users_code()
    logging.basicConfig(
        level=logging.INFO, format="%(asctime)s %(levelname)s %(name)s: %(message)s"
    )
    logging.getLogger("httpx").setLevel(logging.WARNING)
    folder = resolved.run_folder
    events = EventLog(
        folder.events, run=folder.path.name, role=NAME, name=NAME, attempt=start_count()
    )
    export_events(events, resolved.sections.otel, folder.secret(), metrics=folder.metrics)
    try:
        # The user's source and filter run here. A role that was started by hand has only its exit
        # code to say whether the run is complete.
        with logging_stack_on_exit(in_place_of_0=ExitCode.FAILED):
            return clock.run(_interruptible(resolved, folder, events))
    except SystemExit as e:  # Python would show no traceback
        raise RuntimeError(f"a plug-in has called sys.exit({e.code!r})") from e
    except DumpInvalid as e:
        raise ConfigError(str(e)) from e
    except (JournalError, RolloutStalled, DumpWriteError, ExportError, ImageLost, OSError) as e:
        if not isinstance(e, NothingToLearn):  # the task is at fault, and not this role
            ev.emit(events, ev.Fault, cause=str(e), subject=NAME)
        print(f"torchtitan: error: {NAME}: {e}", flush=True)
        return ExitCode.FAILED
    finally:
        events.close()


async def _interruptible(resolved: Resolved, folder: RunFolder, events: EventLog) -> int:
    """Run the role until SIGTERM or SIGINT, which end it at once. All that it has accepted is in
    the journal."""
    task = asyncio.ensure_future(_run(resolved, folder, events))
    for signum in (signal.SIGTERM, signal.SIGINT):
        asyncio.get_running_loop().add_signal_handler(signum, task.cancel)
    try:
        return await task
    except asyncio.CancelledError:
        # With an exit signal handler, ask the scheduler to requeue the job.
        again = resolved.sections.recovery.exit_signal_handler and not is_supervised()
        return ExitCode.REQUEUE if again else ExitCode.INTERRUPTED


async def _run(resolved: Resolved, folder: RunFolder, events: EventLog) -> int:
    """Load the user's code, open the journal, serve the ledger and drive the loop to its end.

    The address is registered last, so that trainers meet only a ledger that is ready. Returns the
    exit code.
    """
    sections = resolved.sections
    plan = JobPlan.of(sections)
    codec = load_codec(resolved, model_folder(resolved))
    secret = folder.secret()
    async with contextlib.AsyncExitStack() as stack:
        plugged, request = None, EvalRequest.of(resolved)
        if plan.generates:
            with noting_failed_code(resolved):
                plugged = await _load_plugins(
                    resolved,
                    codec,
                    events,
                    stack,
                    step=lambda: request.step if request else journal.tip.step,
                )
        journal = stack.enter_context(
            pause.patiently(folder.journal, lambda: _journal(resolved, events))
        )
        stack.callback(sinks_of(resolved, journal, events).close)
        if journaling(sections.rollout):
            former = homes.former_homes(folder)
            journal.move_checkpoints(lambda path: homes.own_checkpoint(resolved, former, path))
            reissue_outdated(journal, resolved)
        evaluations = _evaluations(resolved, journal, plugged, events)
        ledger = _ledger(resolved, journal, evaluations, events)
        if sections.recovery.exit_signal_handler and is_supervised():
            # SIGTERM goes to the whole job, and the trainers need the ledger until they exit.
            asyncio.get_running_loop().add_signal_handler(
                signal.SIGTERM, ledger.ask_exit, "SIGTERM to the rollout role"
            )
        # One connection per request in flight; serving is one hop away on this host.
        session = await stack.enter_async_context(
            aiohttp.ClientSession(connector=aiohttp.TCPConnector(limit=0))
        )
        client = ServingClient(
            session, lambda: folder.role_url("serving"), secret, on_awaited=ledger.publish_awaited
        )
        driver: RolloutLoop | DumpReplay
        if plugged is None:
            source = dump_source(resolved)
            source.check(model_identity(resolved))
            driver = DumpReplay(ledger, source, events)
        else:
            is_set = resolved.is_set(concurrency.KEY)
            context = RolloutContext(
                sections,
                ledger,
                client,
                codec,
                events,
                folder,
                is_set,
                plugged.stage,
                record_kinds=needed_kinds(resolved),
            )
            judges = Judges(resolved, functools.partial(log.warn, events), context.frozen)
            await stack.enter_async_context(answering(judges.answer, judges.complete))
            driver = _loop(resolved, context, plugged, evaluations)
        app = make_app(secret, [*ledger_service.routes(ledger), *service.routes(driver)])
        url, runner = await start(app, own_address())
        stack.push_async_callback(runner.cleanup)
        folder.register(NAME, url)
        stack.callback(folder.unregister, NAME)
        ev.emit(events, ev.Ready, url=url)
        await stack.enter_async_context(beating(folder.phases, NAME))
        if not plan.trains:
            await announce_initial_policy(
                client, model_folder(resolved), folder.weights, serving_timeout_s(sections)
            )
        profiles = _engine_profiles(resolved, client, ledger, events)
        if profiles is not None:
            profiles.begin(ledger.changed)
            stack.callback(profiles.cancel)
        with noting_failed_code(resolved):
            await _drive(driver, ledger, folder)
        if profiles is not None:
            await profiles.finish(sections.rollout.cleanup_timeout)
        await _linger(ledger, resolved)
        code = _exit_code(ledger)
        if code == ExitCode.DONE and plan.trains and ledger.tip_saved():
            try:
                require_hf_checkpoint(resolved, journal.tip)
            except ExportError as e:
                end_job_if_deterministic(folder, e, journal.tip.step)
                raise
        if code == ExitCode.DONE and is_supervised():
            pause.patiently(folder.ended, folder.ended.touch)
        if code == ExitCode.REQUEUE and not ledger.tip_saved():
            step = ledger.journal.tip.step
            cause = f"step {step} has no checkpoint; the job will resume from an earlier step"
            ev.emit(events, ev.Warn, cause=cause)
    if debug_mode(sections.rollout) is not DebugMode.NONE and code == ExitCode.DONE:
        folder.remove_scratch()
    if not is_supervised() and ledger.outcome and ledger.outcome.kind == "done":
        folder.remove_images()
    return code


async def _drive(driver: RolloutLoop | DumpReplay, ledger: Ledger, folder: RunFolder) -> None:
    """Run the loop. Under a supervisor, an error that a restart would repeat ends the whole job."""
    if not is_supervised():  # no supervisor
        return await driver.run()
    watching = asyncio.create_task(stop_trainers_when_fatal(folder, ledger))
    try:
        await race(driver.run(), _after_preemption(ledger))
    except Exception as e:
        end_job_if_deterministic(folder, e, ledger.journal.tip.step)
        raise
    finally:
        watching.cancel()


async def _after_preemption(ledger: Ledger) -> None:
    """Return shortly after the trainers have left, to end a loop that waits for a serving role
    which the signal has ended."""
    while not (ledger.exit_asked and ledger.outcome):
        await ledger.changed(_LOOP_END_S)
    await asyncio.sleep(_LOOP_END_S)


def _journal(resolved: Resolved, events: EventLog) -> Journal:
    """The run's journal. A debug mode uses a scratch journal that ends with the job."""
    rollout, folder = resolved.sections.rollout, resolved.run_folder
    shared = JobPlan.of(resolved.sections).on_cluster or mount_of(folder.path).on_network
    if debug_mode(rollout) is DebugMode.NONE:
        return Journal.open(
            folder.journal, events=events, durable=rollout.journal, exclusive=shared
        )
    if not is_supervised():  # no supervisor has removed the previous one
        folder.remove_scratch()
    return Journal.open(folder.scratch_journal, events=events, exclusive=shared)


def _ledger(
    resolved: Resolved, journal: Journal, evaluations: EvaluationLog, events: EventLog
) -> Ledger:
    """Build the ledger from the job's keys."""
    sections, folder = resolved.sections, resolved.run_folder
    plan = JobPlan.of(sections)
    crosses_nodes = plan.on_cluster and plan.publishes_to_memory
    leases = Leases(folder)
    if not is_supervised():  # no hang detector will undo what that of an earlier job has decided
        leases.set_aside([])
    return Ledger(
        journal,
        events=events,
        metrics_path=folder.metrics,
        why_incomplete=checker(folder.path),
        find_checkpoints=finder(
            folder.path / str(resolved.get("checkpoint.folder")),
            all_regular=limited_by_disk(resolved),
        ),
        keep_checkpoints=int(resolved.get("checkpoint.keep_latest_k")),
        lasting_interval=sections.recovery.keep_every_nth_checkpoint
        * resolved.get("checkpoint.interval"),
        save_interval_s=60 * sections.recovery.checkpoint_interval_in_mins,
        last_step=int(resolved.get("training.steps")),
        max_numeric_refusals=sections.recovery.max_numeric_refusals,
        at_numeric_limit="drop" if sections.recovery.drop_non_finite_batches else "stop",
        max_drops_in_a_row=3,
        publishes=plan.generates,
        copies=crosses_nodes,
        keeps_publisher=crosses_nodes and not sections.weights.uses_nixl,
        exits=exits_of(resolved),
        join_timeout_s=sections.fault_tolerance.join_timeout_ms / 1000,
        of_run=EttrMetrics.of(resolved),
        evaluations=evaluations,
        set_aside=lambda replica_id: leases.is_set_aside(replica_name(replica_id)),
    )


class _Plugins(NamedTuple):
    """The user's code and data, loaded and checked."""

    source: DataSource
    scorer: Scorer
    held_out: list[EvaluationSet]
    stage: Stage


async def _load_plugins(
    resolved: Resolved,
    codec: Codec,
    events: EventLog,
    stack: contextlib.AsyncExitStack,
    step: Callable[[], int],
) -> _Plugins:
    """Open the data, check it and the reward, and start the workers of the rewards and the
    environment.

    Args:
        stack: Closes the workers.
        step: Returns the step that the user's code is told.

    Raises ConfigError.
    """

    def warn(cause: str) -> None:
        ev.emit(events, ev.Warn, cause=cause)

    context = PluginContext(resolved.sections.rl.seed, codec.tokenizer, model_folder(resolved))
    require_context(resolved, context.model_path)
    run_date.load(resolved.run_folder.path, record=True)
    source = plugins.open_source(resolved.sections, context, border=border_of_role(resolved))
    inputs = Inputs(resolved, context, codec, source)
    applying.require(inputs, warn, IMAGES, SETTINGS)
    stage = inputs.dataset.stage if inputs.dataset else FIRST_STAGE
    if inputs.dataset and journaling(resolved.sections.rollout):
        inputs.dataset.record_stage()
    images = resolved.run_folder.images if inputs.has_images else None
    if inputs.dataset and not is_supervised():  # the first role may have lacked the data
        inputs.dataset.save_images(resolved.run_folder)
    note = note_of(resolved.run_folder, Owner.from_environment(), "checked.json")
    try:
        if note is not None and not note.read() and _trains_on(resolved):
            from torchtitan_rl_ft.job.rescoring import check_resume  # slow to import

            await check_resume(inputs, warn)
        await check_once_per_job(inputs, note, warn)
    except WrongReward as e:
        end_job_if_deterministic(resolved.run_folder, e, 0)  # the job's error is then this text
        raise
    per_step = plugins.epochs_per_step(source, resolved.sections)
    environment = await stack.enter_async_context(
        open_environment(resolved, context, codec, warn, step, epochs_per_step=per_step)
    )
    scorer = await stack.enter_async_context(
        open_scorer(resolved, context, warn, step, environment, per_step, images)
    )
    held_out = evaluation_sets(source, resolved.sections, codec, EvalRequest.of(resolved))
    return _Plugins(source, scorer, held_out, stage)


def _trains_on(job: Resolved) -> bool:
    """Whether the job continues a run, with a reward that may have changed unseen."""
    return bool(JobPlan.of(job.sections).trains and rescored_specs(job.sections) and holds_run(job))


def _evaluations(
    resolved: Resolved, journal: Journal, plugged: _Plugins | None, events: EventLog
) -> EvaluationLog:
    """Open the log that says when an evaluation is due, and warn if it begins a new series."""
    sections, folder, steps = resolved.sections, resolved.run_folder, resolved.get("training.steps")
    if not (plugged and plugged.held_out):
        return EvaluationLog(folder, journal, 0, steps)
    prompts = [prompt for each in plugged.held_out for prompt in each.prompts]
    interval = sections.rl.eval_interval if JobPlan.of(sections).publishes else 0
    series = series_of(resolved, prompts)
    log = EvaluationLog(folder, journal, interval, steps, series, plugged.stage.after_step)
    if log.series_changed:
        cause = (
            "the reward, the prompts or the settings of the evaluation have changed, so its "
            "results are not compared with those of the last job"
        )
        ev.emit(events, ev.Warn, cause=cause)
    return log


def _loop(
    resolved: Resolved, context: RolloutContext, plugged: _Plugins, evaluations: EvaluationLog
) -> RolloutLoop:
    """Connect the parts of the rollout loop. Raises ConfigError if the journal belongs to another
    data source."""
    settings = dump_settings(resolved)
    dumps = DumpWriter(context, settings) if settings is not None else None
    batches = BatchBuilder(context, batches_of(resolved), evaluations, dumps)
    rollout = GroupRollout(context, plugged.scorer)
    log_mb = resolved.sections.observability.log_mb
    transcripts = TranscriptLog(resolved.run_folder, log_mb, context.events)
    try:
        groups = GroupPool(context, plugged.source, rollout, batches, transcripts)
    except ValueError as e:
        key = resolved.sections.data.source_key
        raise ConfigError(f"cannot resume with {resolved.where(key)}: {e}") from e
    exports = None
    if context.trains:
        note = note_of(resolved.run_folder, Owner.from_environment(), ".final_export.json")
        exports = RunExports(resolved, context.ledger.exports, context.events, note)
    guard = EngineGuard(context, groups)
    evaluator = Evaluator(
        context, plugged.held_out, rollout, evaluations, guard, exports, EvalRequest.of(resolved)
    )
    drain_note = note_of(resolved.run_folder, Owner.from_environment(), DRAIN_NOTE)
    return RolloutLoop(
        context, groups, batches, evaluator, guard, DeadlockGuard(context), drain_note
    )


async def _linger(ledger: Ledger, resolved: Resolved) -> None:
    """Wait until all trainers have exited, because they report their last checkpoint to the
    ledger. A trainer without heartbeats counts as exited. After a signal, only the checkpoint is
    awaited, and the supervisor ends the trainers that are left."""
    folder, timeout_s = resolved.run_folder, resolved.sections.recovery.batch_wait_timeout_s

    def awaited() -> list[str]:
        """Return the phases of the trainers for which the role still waits."""
        phases = [m["phase"] for m in ledger.status()["members"] if m["alive"]]
        if not (ledger.exit_asked and is_supervised()):
            return phases
        if ledger.tip_saved():  # the last step's writer may still convert it
            return phases if ledger.journal.tip.step == resolved.get("training.steps") else []
        # A group that is restarting may find the tip in its memory snapshot.
        ranks = (r for r in phase_file.records(folder.phases) if r.name.startswith("trainer-"))
        return phases or [r.phase for r in ranks if r.phase in ("starting", "warm_up", "attach")]

    deadline = clock.Deadline(timeout_s)
    while phases := awaited():
        if phase_file.SAVING.intersection(phases):  # the hang detector bounds a save
            deadline.restart()
        if deadline.expired():
            return
        await asyncio.sleep(_LINGER_POLL_S)


def _exit_code(ledger: Ledger) -> int:
    """Turn the ledger's outcome into the role's exit code, and print the reason of a failure."""
    outcome = ledger.outcome
    assert outcome is not None
    if outcome.kind == "failed":
        print(f"torchtitan: error: {NAME}: {outcome.reason}", flush=True)
        return ExitCode.FAILED
    return ExitCode.REQUEUE if outcome.kind == REQUEUE else ExitCode.DONE


def _engine_profiles(
    resolved: Resolved, client: ServingClient, ledger: Ledger, events: EventLog
) -> ProfileSchedule | None:
    """Return the schedule on which the engines are profiled, or None if the job does not ask for
    that."""
    observing = resolved.sections.observability
    if not observing.profile_engines:
        return None
    steps = parse_steps(observing.profile_steps)
    folder = resolved.run_folder.profiles / f"engines_{steps[0]}-{steps[-1]}"
    journal = ledger.journal
    return ProfileSchedule(client, steps, folder, lambda: journal.tip.step + 1, events)
