"""This process's connection to a Ray cluster. The only module that imports Ray."""

from __future__ import annotations

import asyncio
import contextlib
import ctypes
import logging
import os
import signal
from collections.abc import Callable, Mapping, Sequence
from typing import Any

# Ray's own handler would print a crash report for SIGTERM. It reads this when it is imported.
os.environ.setdefault("RAY_DISABLE_FAILURE_SIGNAL_HANDLER", "1")

import ray  # noqa: E402
from ray._private.authentication.authentication_utils import is_token_auth_enabled  # noqa: E402
from ray._private.state import state  # noqa: E402
from ray.exceptions import RayActorError, RayError, RayTaskError  # noqa: E402
from ray.util.scheduling_strategies import NodeAffinitySchedulingStrategy  # noqa: E402

from torchtitan_rl_ft.base.events.log import first_line  # noqa: E402
from torchtitan_rl_ft.models.platform.patching import patch
from torchtitan_rl_ft.supervisor.launchers.base import PlaceLost  # noqa: E402
from torchtitan_rl_ft.supervisor.launchers.local import call_here  # noqa: E402
from torchtitan_rl_ft.supervisor.launchers.node_health import Node  # noqa: E402
from torchtitan_rl_ft.supervisor.launchers.place_actor import PlaceActor, PlaceSetup  # noqa: E402
from torchtitan_rl_ft.supervisor.launchers.remote import Actor  # noqa: E402

logger = logging.getLogger(__name__)

NAMESPACE = "torchtitan_rl_ft"


def connect(address: str) -> None:
    """Join a running cluster; this never starts one. Call it from the main thread. Does nothing
    the second time. Raises ConnectionError."""
    if ray.is_initialized():
        return
    patch(ray._private.worker, "print_to_stdstream", _log)
    handler = signal.getsignal(signal.SIGTERM)
    try:
        ray.init(address, namespace=NAMESPACE, log_to_driver=False, logging_level=logging.ERROR)
    finally:
        signal.signal(signal.SIGTERM, handler)


def _log(data: dict[str, Any], ignore_prefix: bool) -> None:
    """Ray would print its reports of dead nodes and actors among the job's progress."""
    logger.warning("Ray: %s", "\n".join(data["lines"]))


def authenticates() -> bool:
    """Whether Ray requires a token in this process. Without RAY_AUTH_MODE, its version decides."""
    return is_token_auth_enabled()


def nodes() -> list[Node]:
    """The living nodes. Blocks for a round trip to the head."""
    free, draining = state.available_resources_per_node(), state.get_draining_nodes()
    return [
        Node(
            id=(id := node["NodeID"]),
            name=node["NodeManagerHostname"],
            address=node["NodeManagerAddress"],
            total=node["Resources"],
            free=free.get(id, {}),
            draining=id in draining,
        )
        for node in ray.nodes()
        if node["Alive"]
    ]


def request_resources(bundles: Sequence[Mapping[str, int]]) -> None:
    """Replace the cluster's one request to its autoscaler. Blocks. Raises ConnectionError."""
    from ray.autoscaler import sdk

    try:
        sdk.request_resources(bundles=[dict(bundle) for bundle in bundles])
    except RayError as e:
        raise ConnectionError(first_line(e)) from e


def address() -> str:
    """HOST:PORT of the cluster that this process has joined."""
    return ray.get_runtime_context().gcs_address


def own_node_id() -> str:
    return ray.get_runtime_context().get_node_id()


async def run_on(node: Node, function: Callable[..., Any], *args: Any) -> Any:
    """Like `Place.call`, for a node on which the caller has no place. The caller bounds the wait.
    Raises PlaceLost, and what `function` raises."""
    task: Any = ray.remote(_run)
    task = task.options(num_cpus=0, max_retries=0, scheduling_strategy=_on(node.id))
    return await _result(task.remote(function, *args))


def _run(function: Callable[..., Any], *args: Any) -> Any:
    return asyncio.run(call_here(function, *args))


class _PlaceActor(PlaceActor):
    def __init__(self, setup: PlaceSetup) -> None:
        # Ray's subreaper mode ignores SIGCHLD, which turns every exit code into 0. This may not be
        # the main thread, so Python's signal module cannot undo that.
        ctypes.CDLL(None).signal(signal.SIGCHLD, ctypes.c_void_p(signal.SIG_DFL))
        # Ray does not show shared GPUs, nor any with RAY_EXPERIMENTAL_NOSET_CUDA_VISIBLE_DEVICES.
        gpus = ray.get_gpu_ids()
        if gpus or setup.identity.shared:
            setup = setup.with_gpus(gpus)
            os.environ.update(setup.env)
        super().__init__(setup, lambda: os._exit(0))


class RayActor:
    def __init__(self, id: str, handle: Any) -> None:
        self.id, self._handle = id, handle

    async def call(self, method: str, *args: Any) -> Any:
        return await _result(getattr(self._handle, method).remote(*args))

    def kill(self) -> None:
        ray.kill(self._handle)


def create_actor(id: str, resource: str, amount: int, setup: PlaceSetup) -> Actor:
    """Ray never restarts the actor. Its first call fails if the node lacks the resources."""
    options: dict[str, Any] = {"num_cpus": 0, f"num_{resource.lower()}s": amount}
    actor: Any = ray.remote(_PlaceActor)
    actor = actor.options(
        name=id,
        lifetime=None if setup.keep_s is None else "detached",
        max_restarts=0,
        max_task_retries=-1,  # while the actor is unreachable
        scheduling_strategy=_on(setup.identity.node_id),
        **options,
    )
    return RayActor(id, actor.remote(setup))


def actors(prefix: str) -> list[Actor]:
    """The living actors whose id starts with `prefix`."""
    found: list[Actor] = []
    for id in ray.util.list_named_actors():
        if id.startswith(prefix):
            with contextlib.suppress(ValueError):  # it has just died
                found.append(RayActor(id, ray.get_actor(id)))
    return found


def _on(node_id: str) -> NodeAffinitySchedulingStrategy:
    return NodeAffinitySchedulingStrategy(node_id, soft=False, _fail_on_unavailable=True)


async def _result(reference: Any) -> Any:
    try:
        return await reference
    except asyncio.CancelledError:
        ray.cancel(reference)
        raise
    except RayError as e:
        if isinstance(e, RayTaskError) and not isinstance(e.cause, RayError):
            raise e.cause from None
        logger.warning("%s", e)
        why = "its actor has died" if isinstance(e, RayActorError) else first_line(e)
        raise PlaceLost(why) from None
