"""Prepares a job's run folder, secret and model, and lists its roles.

The start checks leave the run as it is, and this module makes the changes that follow them. The
supervisor calls `prepare` under the folder's lock. A role that is started by hand has no
supervisor, and calls `join`.
"""

from __future__ import annotations

import os
import shutil
import sys
from collections.abc import Generator
from contextlib import contextmanager, suppress
from dataclasses import replace
from pathlib import Path

from torchtitan_rl_ft.base.exit_codes import Transient
from torchtitan_rl_ft.base.host.stderr import say
from torchtitan_rl_ft.base.host.storage import journal_problem, sharing_problem
from torchtitan_rl_ft.base.liveness.device_claims import revoke_claims
from torchtitan_rl_ft.base.run_folder import RUN_ENV, SECRET_ENV, STANDBY_ENV, RunFolder
from torchtitan_rl_ft.base.session_folder import ServingAt, SessionUnreadable
from torchtitan_rl_ft.config.derived import homes, start_state
from torchtitan_rl_ft.config.derived.converted_model import job_conversion
from torchtitan_rl_ft.config.derived.frozen_models import provide_frozen_models
from torchtitan_rl_ft.config.derived.model_folder import (
    converted_folder,
    has_trainers,
    model_errors,
    model_folder,
    provide_model,
    source_folder,
)
from torchtitan_rl_ft.config.errors import ConfigError
from torchtitan_rl_ft.config.planning.job_plan import JobPlan, RoleSet
from torchtitan_rl_ft.config.planning.role_types import RoleKind
from torchtitan_rl_ft.config.planning.threads import thread_env
from torchtitan_rl_ft.config.resolve import Resolved
from torchtitan_rl_ft.config.sections import Sections
from torchtitan_rl_ft.job import experiment, inputs, resuming, transport, user_code
from torchtitan_rl_ft.job.model_identity import record_model
from torchtitan_rl_ft.job.run_lock import briefly
from torchtitan_rl_ft.job.session import SERVING, Session
from torchtitan_rl_ft.job.start_warnings import StartWarnings
from torchtitan_rl_ft.job.upgrade.folder import is_due, upgrade
from torchtitan_rl_ft.serving.policy.versions import VersionsCorrupt, VersionStore
from torchtitan_rl_ft.supervisor.role_spec import RoleSpec, interpreter_env
from torchtitan_rl_ft.task.plugins.sources import Sources
from torchtitan_rl_ft.weights.initial import check_tied_head

UPGRADE_WAIT_S = 60.0


def decide_start(resolved: Resolved, *, session_lost: bool = False) -> start_state.JobStart:
    """Decide whether the job starts a new run, resumes one, or also takes over its engines.

    With `session_lost`, a recorded session counts as ended. Raises ConfigError if the state of the
    folder or the session forbids a start.
    """
    if os.path.exists(resolved.run_folder.rollback):
        problem = f"a rollback of {resolved.run_folder.path} is unfinished: try again"
        raise ConfigError(Transient(problem))
    try:
        found = start_state.observe(resolved)
    except SessionUnreadable as e:
        raise ConfigError(str(e)) from None
    if session_lost:
        found = replace(found, session_alive=False)
    decision = start_state.decide(found, start_state.StartOptions.of(resolved))
    if decision.start is start_state.JobStart.REFUSE:
        raise ConfigError(decision.reason)
    return decision.start


@contextmanager
def model_on_trial(resolved: Resolved) -> Generator[None]:
    """Provide the job's model for the checks in the block. If they refuse a resume, remove a model
    that this has added to the run's folder. Raises ConfigError, OSError."""
    own_model = resolved.run_folder.model
    stays = own_model.exists() or not start_state.holds_run(resolved)
    try:
        prepare_model(resolved)
        yield
    except ConfigError:
        if not stays:
            shutil.rmtree(own_model, ignore_errors=True)
        raise


def check_mount(resolved: Resolved) -> list[str]:
    """Check that the run folder's file system can hold a journal, or be shared by a cluster.

    A run that has begun there on one host must resume, so its problem is returned as a warning.
    Raises ConfigError for any other job.
    """
    on_cluster = JobPlan.of(resolved.sections).on_cluster
    problem = (sharing_problem if on_cluster else journal_problem)(resolved.run_folder.path)
    if problem and (on_cluster or not start_state.holds_run(resolved)):
        raise ConfigError(problem)
    return [problem] if problem else []


def prepare(
    resolved: Resolved,
    session: Session,
    warnings: StartWarnings | None = None,
    code: Sources | None = None,
) -> start_state.JobStart:
    """Prepare the run folder, and take over or clean up an earlier job's session. The caller holds
    the folder's lock, and has run the start checks.

    Raises ConfigError if the state of the folder or session forbids a start, and OSError.
    """
    folder, warnings = resolved.run_folder, warnings or StartWarnings()
    warnings.add(*check_mount(resolved))
    start = decide_start(resolved)
    _leave_former_homes(folder)
    if start is start_state.JobStart.REATTACH:
        session.take_over()
        refuse_stranger(folder, session.serving)
    else:
        session.discard()
    revoke_claims(folder)  # of an earlier job's ranks that cannot be killed
    # All other roles start anew. Remove their old addresses, which may point to another host or, in
    # a copied folder, to another run.
    for role in folder.roles():
        if role.name != SERVING or session.serving is None:
            folder.unregister(role.name)
    if session.serving is not None:
        warnings.add(*resuming.kept_session_warnings(resolved))
    prepare_model(resolved)
    folder.remove_scratch()
    _record(resolved, code)
    inputs.remove_earlier_data(folder)
    return start


def join(resolved: Resolved) -> Resolved:
    """Prepare the run folder for a role that is started by hand. The first such role creates the
    secret and chooses the transport, and later ones reuse both.

    Returns the configuration with that transport. Raises ConfigError, OSError.
    """
    folder = resolved.run_folder
    folder.create()
    _leave_former_homes(folder)
    running = any(role.alive() for role in folder.roles())
    resumes = not running and start_state.holds_run(resolved)
    # The choice of the transport depends on the model's size.
    with model_on_trial(resolved):
        if resumes:
            resuming.Resume(resolved).check()
    if folder.resolved_config.exists():
        resolved = transport.as_written(resolved)
    else:
        transport.reclaim_memory(resolved)
        resolved, _ = transport.decide(resolved, Session(resolved))
    require_dumps(resolved, model_folder(resolved))
    _upgrade_among_roles(folder)
    if resumes or not folder.resolved_config.exists():
        _record(resolved)
    else:
        _compare_with_record(resolved)
        if not running:  # the user may have mended what failed the last start
            _record_inputs(resolved)
        else:
            changed = user_code.changes(folder.latest_inputs(), user_code.read(resolved))
            if changed:
                say(f"the edits of {', '.join(changed)} apply only after all roles have ended")
    folder.secret(create=True)
    return resolved


def _upgrade_among_roles(folder: RunFolder) -> None:
    """Upgrade the run folder under a brief lock. Roles that are started by hand hold none, and may
    start at the same time."""
    if not is_due(folder):
        return
    with briefly(folder, UPGRADE_WAIT_S):
        upgrade(folder)


def _leave_former_homes(folder: RunFolder) -> None:
    """Cut the ties of a copied or moved run, which still names the weights and the processes of
    another folder."""
    if homes.is_new_copy(folder):
        for name in ("roles", "phases", "leases", "serving", "chaos", "device_claims"):
            shutil.rmtree(folder.path / name, ignore_errors=True)
    for home in homes.former_homes(folder):
        with suppress(VersionsCorrupt):  # serving reports it
            VersionStore(folder.weights).relocate(RunFolder(home.folder).weights)


def _record(resolved: Resolved, code: Sources | None = None) -> None:
    """Make this job's model and configuration the run's, and print what a resume changes."""
    code = user_code.read(resolved, code)
    resumes = start_state.holds_run(resolved)
    if resumes:
        resume = resuming.Resume(resolved, code)
        resume.find_stage()
        for change in resume.changes():
            say(f"resuming with {change}")
        for fact in resume.consequences():
            say(fact)
        resume.record()
    with model_errors(resolved):
        record_model(resolved, fresh=not resumes)
    _record_inputs(resolved, code)
    resolved.with_dtype_in_use().write()


def _record_inputs(resolved: Resolved, code: Sources | None = None) -> None:
    """Keep the job's data and code, and begin the record of a new run's experiments."""
    code = user_code.read(resolved, code)
    if not (start_state.holds_run(resolved) or start_state.StartOptions.of(resolved).debugging):
        experiment.write(resolved.run_folder, [], experiment.Experiment.starting(resolved, code, 0))
    inputs.freeze(resolved, code)


def _compare_with_record(resolved: Resolved) -> None:
    """Compare a role that is started by hand with the job that another role has recorded.

    Raises ConfigError if they differ in what is learned, and warns of other differences.
    """
    recorded, run = resuming.earlier_job(resolved), resolved.run_folder
    if start_state.holds_run(resolved):
        resuming.require_same_model(recorded, resolved)
    keys = resuming.changed_keys(recorded, resolved)
    own, other = (experiment.Experiment.of(job, Sources(), 0) for job in (resolved, recorded))
    learning = [c.key for c in own.changes(other, None) if c.key in keys]
    if learning:
        raise ConfigError(
            f"{run.path} belongs to a job with another {', '.join(learning)}: give every role the "
            f"same values, as `--run-folder {run.path}` does, or change "
            f"{resolved.where('job.dump_folder')}"
        )
    if keys:
        StartWarnings().add(
            f"this role's values differ from {run.resolved_config}, which trainers follow: "
            f"{', '.join(keys)}"
        )


def require_dumps(resolved: Resolved, model: Path) -> None:
    """Check the dumps that train_only needs, before anything starts. Raises ConfigError."""
    if JobPlan.of(resolved.sections).generates:
        return
    from torchtitan_rl_ft.journal.dump_files import DumpInvalid
    from torchtitan_rl_ft.rollout import settings  # only this mode needs a tokenizer

    try:
        settings.dump_source(resolved).check(settings.model_identity(resolved, model))
    except DumpInvalid as e:
        raise ConfigError(str(e)) from e


def prepare_model(resolved: Resolved) -> None:
    """Put the job's model where its roles read it. Raises ConfigError, OSError."""
    provide_model(resolved)
    if JobPlan.of(resolved.sections).generates:
        provide_frozen_models(resolved)
    require_tied_head(resolved)
    converted = converted_folder(resolved)
    with model_errors(resolved):
        conversion = job_conversion(resolved)
        if conversion.is_in(converted):
            return
        if start_state.holds_run(resolved):
            resuming.require_same_model(resuming.earlier_job(resolved), resolved)
        if conversion.renamed:
            say(f"copying the model to {converted}, with the tensor names that SGLang loads")
        conversion.write(converted)


def require_tied_head(resolved: Resolved) -> None:
    """Refuse a model whose stored head would be ignored. Raises ConfigError, OSError."""
    source = source_folder(resolved)
    with model_errors(resolved):
        if has_trainers(resolved) and (source / "config.json").exists():
            check_tied_head(source)


def refuse_stranger(folder: RunFolder, of_session: ServingAt | None) -> None:
    """Raise ConfigError if the run folder names a living serving role outside the session."""
    serving = start_state.living_serving(folder)
    known = of_session.pid if of_session is not None else None
    if serving is not None and serving.pid != known:
        session = start_state.session_served_by(serving)
        how = f"with `torchtitan stop {session.id}`" if session else f"(process {serving.pid})"
        raise ConfigError(
            f"a serving role is alive in {folder.path}: end it first {how}, "
            "`torchtitan run` starts its own"
        )


def role_specs(sections: Sections, folder: RunFolder) -> list[RoleSpec]:
    """The roles that `torchtitan run` keeps up, each as its own command."""
    plan = JobPlan.of(sections)
    supervised = (roles for roles in plan.sets if roles.type.kind)
    return [_spec(plan, roles, n, folder) for roles in supervised for n in roles.numbers]


def trainer_spec(sections: Sections, folder: RunFolder, replica_id: int) -> RoleSpec:
    """A replica group, which may be one that `torchtitan scale` adds."""
    plan = JobPlan.of(sections)
    return _spec(plan, plan.trainers, replica_id, folder)


def standby_spec(sections: Sections, folder: RunFolder, replica_id: int) -> RoleSpec:
    """The standby on the GPUs of a replica group that `torchtitan scale` adds."""
    plan = JobPlan.of(sections)
    return _spec(plan, plan.sets_of("standby")[0], replica_id, folder)


def _spec(plan: JobPlan, roles: RoleSet, number: int, folder: RunFolder) -> RoleSpec:
    """Build the command and the environment of one role. It reads its keys from the run folder."""
    name, kind, threads = roles.name(number), roles.type.kind, roles.type.threads
    assert kind is not None
    program = plan.replaced_by(roles).type if roles.standby else roles.type
    command = [sys.executable, "-m", "torchtitan_rl_ft", "run", "--role", program.name]
    command += ["--run-folder", str(folder.path)]
    if kind is RoleKind.WORKER:
        command += ["--fault_tolerance.replica_id", str(number)]
    env = thread_env(plan, threads) if threads else {}
    if roles.standby:  # without devices, it cannot build its model yet
        stage = "built" if roles.ranks else "warm" if plan.warm_trainers else "imported"
        env[STANDBY_ENV] = f"{name}:{stage}"
    end_mark = folder.ended if kind is RoleKind.DRIVER else None
    return RoleSpec(name, kind, tuple(command), env=env, end_mark=end_mark)


def role_env(
    folder: RunFolder, base: dict[str, str], session: Session | None = None
) -> dict[str, str]:
    """The environment of every role. It carries the secret, which is in no file of the run folder.
    A serving role that was taken over keeps its secret."""
    secret = session.secret() if session is not None else None
    if secret is not None:
        folder.set_secret(secret)  # for roles that are started by hand
    env = {**base, RUN_ENV: str(folder.path), SECRET_ENV: secret or folder.secret(create=True)}
    env |= folder.inputs_env()
    if session is not None:
        env |= session.owner.environment()
    return interpreter_env(env)
