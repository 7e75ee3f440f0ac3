"""The supervisor's side of `torchtitan scale`: adds and removes replica groups and engines. It
also moves groups off nodes that are being drained, and tells Ray's autoscaler the job's size.

The stored configuration stays as it is. A group that is removed leaves at a step boundary, when
the ledger tells it to. A new one heals from the others, as a restarted group does.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import logging
import signal
from collections.abc import AsyncIterator, Iterable, Mapping
from typing import Any

import msgspec
from aiohttp import web

from torchtitan_rl_ft.base.concurrency.tasks import wait_up_to
from torchtitan_rl_ft.base.events import types as ev
from torchtitan_rl_ft.base.files import write_atomic
from torchtitan_rl_ft.base.rpc import server
from torchtitan_rl_ft.base.rpc.client import (
    Request,
    RoleClient,
    RoleRefused,
    RoleUnreachable,
    call,
)
from torchtitan_rl_ft.base.rpc.serving import ScaleRequest
from torchtitan_rl_ft.base.storage import pause
from torchtitan_rl_ft.base.storage.errors import unless_storage_fails
from torchtitan_rl_ft.config.loading.automatic import data_parallel_parts
from torchtitan_rl_ft.config.planning.cluster_plan import ClusterPlan
from torchtitan_rl_ft.config.planning.job_plan import JobPlan
from torchtitan_rl_ft.config.planning.role_types import RoleKind
from torchtitan_rl_ft.config.reproducible import is_reproducible
from torchtitan_rl_ft.config.resolve import Resolved
from torchtitan_rl_ft.job.setup import standby_spec, trainer_spec
from torchtitan_rl_ft.journal.messages import LeaveRequest
from torchtitan_rl_ft.serving.engines.scaling import DRAIN_WAIT_S
from torchtitan_rl_ft.supervisor.autoscaling import keep_requested
from torchtitan_rl_ft.supervisor.crowding import warn_of_crowding
from torchtitan_rl_ft.supervisor.job_supervisor import JobSupervisor
from torchtitan_rl_ft.supervisor.launchers.node_health import Node
from torchtitan_rl_ft.supervisor.role import Role
from torchtitan_rl_ft.supervisor.role_spec import replica_id

logger = logging.getLogger(__name__)

ANSWER_TIMEOUT_S = 5.0
ASK_AGAIN_S = 0.5


def why_refused(job: Resolved, groups: int) -> str | None:
    """Why `job` cannot run with this number of replica groups, or None if it can."""
    plan, ft, rl = JobPlan.of(job.sections), job.sections.fault_tolerance, job.sections.rl
    samples = rl.groups_per_step * rl.samples_per_prompt
    most = samples // data_parallel_parts(1, plan.trainers.ranks, job.values["parallelism"])
    if not plan.trains:
        return "this job has no trainers (rollout.debug_mode)"
    if not ft.enable and groups != 1:
        return "this job was started without fault_tolerance.enable"
    if is_reproducible(job) and groups != ft.replica_groups:
        return "with debug.deterministic, the number of groups stays, because it orders the sums"
    if groups < ft.min_replica_size:
        return f"ask for at least fault_tolerance.min_replica_size = {ft.min_replica_size}"
    if groups > most:
        return f"a batch of {samples} samples gives work to at most {most} groups"
    if job.sections.rollout.placement == "colocated" and groups > ft.replica_groups:
        return f'with rollout.placement = "colocated", ask for at most {ft.replica_groups}'
    return None


class Scale(msgspec.Struct):
    """The body of `POST /v1/scale`. A count that is None stays as it is."""

    replica_groups: int | None = None
    engines: int | None = None


class Scaler:
    """Changes the numbers of a running job's replica groups and engines.

    It starts and removes groups itself, through the supervisor. Engines belong to serving, to which
    it passes the request with the GPUs that they may use.
    """

    def __init__(self, job: Resolved, supervisor: JobSupervisor, secret: str) -> None:
        self._job, self._supervisor, self._secret = job, supervisor, secret
        self._plan, self._devices = JobPlan.of(job.sections), supervisor.job.devices
        self._one_at_a_time = asyncio.Lock()  # two requests must not take the same GPUs
        self._scaled: dict[str, int] = {}

    @contextlib.asynccontextmanager
    async def listening(self) -> AsyncIterator[None]:
        """Serve `POST /v1/scale` on loopback, behind the run's secret."""
        app = server.make_app(self._secret, [web.post("/v1/scale", self._scale)])
        url, runner = await server.start(app, grace_s=0.5)
        if self._supervisor.job.cluster is not None:
            self._watch_cluster()
        control = self._job.run_folder.control

        async def announce() -> None:
            write_atomic(control, url.encode())

        try:
            self._supervisor.start_task(pause.patiently_async(control, announce))
            yield
        finally:
            with unless_storage_fails():
                control.unlink(missing_ok=True)
            await runner.cleanup()

    def _watch_cluster(self) -> None:
        """Start the tasks that follow a Ray cluster: draining nodes, crowding and the
        autoscaler."""
        from torchtitan_rl_ft.supervisor.launchers import ray_cluster

        sections, plan = self._job.sections, ClusterPlan.read(self._job.run_folder)
        start = self._supervisor.start_task
        start(self._leave_draining_nodes())
        start(warn_of_crowding(self._supervisor.job, plan.nodes))
        if sections.cluster.autoscale:
            start(keep_requested(ray_cluster, sections, plan, self._scaled.copy, self._group_waits))

    def _group_waits(self) -> bool:
        return any(group.waits_for_node for group in self._groups())

    async def _scale(self, request: web.Request) -> web.Response:
        """Handle `POST /v1/scale`. A refused request changes nothing."""
        asked = await server.read_body(request, Scale)
        async with self._one_at_a_time:
            return await self._apply(asked.replica_groups, asked.engines)

    async def _apply(self, groups: int | None, engines: int | None) -> web.Response:
        """Carry out one request, and answer with the old and the new counts.

        Engines go first, because serving may still refuse, and groups cannot. Every request also
        retries the parked roles.
        """
        if self._supervisor.job.ending:
            raise server.RequestError(409, "the job is ending")
        more = max(0, (groups or 0) - len(self._groups()))
        why = None if groups is None else why_refused(self._job, groups) or self._no_room(more)
        if why:
            raise server.RequestError(400, f"cannot scale to {groups} replica groups: {why}")
        changes, gpus, nodes = {}, self._engine_gpus(more), await self._nodes()
        if engines is not None:
            previous = await self._scale_engines(engines, gpus)
            changes["engines"] = [previous, engines]
            self._devices.engines_added |= engines > previous and gpus is not None
        elif more and gpus is not None:  # serving refuses if an engine is on the new groups' GPUs
            await self._scale_engines(None, gpus)
        if groups is not None:
            changes["replica_groups"] = [len(self._groups()), groups]
            self._scale_groups(groups)
        self._scaled |= {what: new for what, (old, new) in changes.items() if new != old}
        retried = self._supervisor.retry_parked()
        if engines is None:
            self._supervisor.start_task(self._try("serving", ScaleRequest()))
        answer: dict[str, Any] = {"changes": changes, "retried": retried}
        if nodes is not None and not self._plan.colocated:  # or the engines hold the room
            added = {what: new - old for what, (old, new) in changes.items()}
            answer["without_room"] = without_room(self._job, nodes, added)
        return web.json_response(answer)

    async def _nodes(self) -> list[Node] | None:
        """Return the cluster's nodes, or None if the job runs on this host."""
        if not self._plan.on_cluster:
            return None
        from torchtitan_rl_ft.supervisor.launchers import ray_cluster

        return await asyncio.to_thread(ray_cluster.nodes)

    def _no_room(self, more: int) -> str | None:
        """Say why this host's GPUs cannot hold `more` replica groups, or return None."""
        if not self._devices.gpus:
            return None
        room = len(self._devices.free)
        if more <= room:
            return None
        return f"the {len(self._devices.gpus)} visible GPUs have room for {room} more"

    def _engine_gpus(self, more_groups: int) -> list[int] | None:
        """Return the GPUs that engines may use once `more_groups` are added. None if engines and
        trainers do not compete for GPUs."""
        apart = self._plan.publishes and not self._plan.colocated
        return self._devices.left_to_engines(more_groups) if apart and self._devices.gpus else None

    async def _scale_engines(self, count: int | None, gpus: list[int] | None) -> int:
        """Ask serving for `count` engines on `gpus`, and return the previous count. Raises
        RequestError."""
        try:
            return (await self._call("serving", ScaleRequest(count, gpus), DRAIN_WAIT_S)).previous
        except RoleRefused as e:
            raise server.RequestError(e.status, str(e)) from e
        except RoleUnreachable as e:
            raise server.RequestError(503, f"{e}: try again when the serving role is up") from e

    def _groups(self) -> list[Role]:
        """Return the replica groups that are not leaving. Parked ones count."""
        return [w for w in self._supervisor.job.workers if not (w.leaving or w.gone.is_set())]

    def _scale_groups(self, count: int) -> None:
        """Add or remove replica groups until there are `count`.

        Parked groups leave first, then the highest ids. New groups take the lowest free ids.
        """
        groups = sorted(self._groups(), key=lambda w: (w.policy.parked, replica_id(w.name)))
        for role in groups[count:]:
            role.leaving = True
            role.policy.retry_now()  # wake it, so that it sees that it must leave
            self._supervisor.start_task(self._remove(role))
        used = {
            replica_id(w.name) for w in self._supervisor.job.workers if w in groups or w.leaving
        }
        free = (n for n in itertools.count() if n not in used)
        for _ in range(len(groups), count):
            arguments = self._job.sections, self._job.run_folder, next(free)
            spec = trainer_spec(*arguments)
            self._devices.add(spec.name)
            ev.emit(self._supervisor.add(spec), ev.Scale, phase="added", count=count)
            if self._plan.warm_trainers:
                self._supervisor.add(standby_spec(*arguments))

    async def _leave_draining_nodes(self) -> None:
        """Move roles off the nodes that Ray drains.

        A group leaves at a step boundary and a standby at once. Both start again elsewhere.
        """
        while True:
            await asyncio.sleep(ASK_AGAIN_S)
            for role in list(self._supervisor.job.roles.values()):
                if role.process is None or not role.on_draining_node:
                    continue
                if role.kind is RoleKind.WORKER:
                    await self._ask_to_leave(role, "its node is being drained")
                else:
                    role.process.signal(signal.SIGKILL)

    async def _ask_to_leave(self, role: Role, reason: str) -> None:
        """Ask repeatedly: the ledger forgets in a restart, and declines while too few other groups
        hold the newest state."""
        await self._try("rollout", LeaveRequest(replica_id=replica_id(role.name), reason=reason))

    async def _remove(self, role: Role) -> None:
        """Wait until a group has left at a step boundary, and then end its standbys and free its
        GPUs."""
        while not role.gone.is_set():
            await self._ask_to_leave(role, "removed by torchtitan scale")
            await wait_up_to(role.gone.wait(), ASK_AGAIN_S)
        while (standby := role.end_standby()) is not None:
            standby.leaving = True
            standby.policy.retry_now()
            await wait_up_to(standby.gone.wait(), ASK_AGAIN_S)
            if standby.gone.is_set():
                standby.unpark("removed")
                del self._supervisor.job.roles[standby.name]
        del self._supervisor.job.roles[role.name]
        self._devices.remove(role.name)
        role.unpark("removed")
        ev.emit(role, ev.Scale, phase="removed", count=len(self._groups()))

    async def _try(self, role: str, request: Request[object]) -> None:
        """Send a request whose failure only needs a line in the log."""
        try:
            await self._call(role, request)
        except (RoleRefused, RoleUnreachable) as e:
            logger.warning("%s: %s", request.route, e)

    async def _call[Answer](
        self, role: str, request: Request[Answer], waits_s: float = 0.0
    ) -> Answer:
        """Send a request to a role. `waits_s` is how long the route may wait before it answers."""

        def post() -> Answer:
            client = RoleClient(role, lambda: self._job.run_folder.role_url(role), self._secret)
            with contextlib.closing(client):
                return call(client, request, waits_s + ANSWER_TIMEOUT_S)

        return await asyncio.to_thread(post)


def without_room(job: Resolved, nodes: Iterable[Node], added: Mapping[str, int]) -> dict[str, int]:
    """Count the added roles that must wait for a node.

    The keys of `added` and of the result are "engines" and "replica_groups". Room is given in the
    order of `added`.
    """
    plan = ClusterPlan.read(job.run_folder)
    roles = JobPlan.of(job.sections).spanning(plan.nodes_per_group)
    nodes = [node for node in nodes if not node.is_among(plan.excluded)]
    free = [node.free.get(plan.resource, 0) for node in nodes if not node.draining]
    waiting: dict[str, int] = {}
    for what, count in added.items():
        for _ in range(count):
            span, needed = roles.scaled_by(what).shape
            free.sort(reverse=True)
            if len(free) >= span and free[span - 1] >= needed:
                free[:span] = [devices - needed for devices in free[:span]]
            else:
                waiting[what] = waiting.get(what, 0) + 1
    return waiting
