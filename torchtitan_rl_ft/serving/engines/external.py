"""External engines (`rollout.external_urls`), which are probed and given versions and requests, but
never started or stopped."""

from __future__ import annotations

import asyncio
import contextlib
import os
from collections.abc import Callable, Mapping
from typing import Any, NoReturn

import aiohttp

from torchtitan_rl_ft.base.concurrency.repeats import doubled
from torchtitan_rl_ft.base.events import types as ev
from torchtitan_rl_ft.base.liveness import clock
from torchtitan_rl_ft.base.run_folder import ProcessId
from torchtitan_rl_ft.config.derived.choices import can_report_choices
from torchtitan_rl_ft.config.planning.engine_sharding import HEAD_PER_GROUP, Sharding
from torchtitan_rl_ft.config.sections import RolloutSection
from torchtitan_rl_ft.models.platform import versions
from torchtitan_rl_ft.serving.engines.client import (
    EngineClient,
    EngineRefused,
    EngineUnreachable,
    is_admin_request,
)
from torchtitan_rl_ft.serving.engines.context_length import UNUSED_TOKENS, small_cache
from torchtitan_rl_ft.serving.engines.engine import Engine
from torchtitan_rl_ft.serving.engines.groups import SlotPlan
from torchtitan_rl_ft.serving.engines.incarnation import Incarnation
from torchtitan_rl_ft.serving.engines.process import EngineProcess
from torchtitan_rl_ft.serving.engines.records import EngineRecord
from torchtitan_rl_ft.serving.engines.roles import EngineRole
from torchtitan_rl_ft.serving.engines.samples import AnswerInvalid
from torchtitan_rl_ft.serving.engines.shared import Shared
from torchtitan_rl_ft.serving.engines.slot import Slot
from torchtitan_rl_ft.serving.engines.states import EngineState
from torchtitan_rl_ft.supervisor.restarts import Retry
from torchtitan_rl_ft.weights.proof import EngineLayout

EXTERNAL_KEY_ENV = "TORCHTITAN_RL_FT_EXTERNAL_ADMIN_KEY"
"""The admin key of the servers in `rollout.external_urls`, if they have one."""

EXTERNAL_API_KEY_ENV = "TORCHTITAN_RL_FT_EXTERNAL_API_KEY"
"""Their `--api-key`, if they have one."""

_ADMIN_KEY_REMEDY = f"start it with --admin-api-key, and set {EXTERNAL_KEY_ENV} to that key"

CALL_LIMIT_S = 2.0
FIRST_POLL_S = 1.0
"""The polling interval while an engine is starting. After that it doubles with each poll."""

NO_ANSWER = (EngineUnreachable, EngineRefused, AnswerInvalid)


def external_key(variable: str) -> str:
    """A key that was copied from a file may end with a newline, which no header can hold."""
    return os.environ.get(variable, "").strip()


def server_warnings(url: str, info: Mapping[str, Any]) -> list[str]:
    """Return warnings about an external server's SGLang. `info` is its answer to `/server_info`."""
    version = _sglang_version(info)
    if version is None:
        return []
    untested = versions.untested("sglang", version)
    if untested:
        return [f"{untested}: {url} (rollout.external_urls)"]
    if not info.get("admin_api_key"):
        return [f"{url} runs sglang {version}, which refuses weight updates: {_ADMIN_KEY_REMEDY}"]
    return []


def unfit_settings(info: Mapping[str, Any], rollout: RolloutSection) -> str | None:
    """Return why a server with these settings would give wrong samples, or None."""
    context, needed = info.get("context_length"), rollout.longest_sample + UNUSED_TOKENS
    if isinstance(context, int) and context < needed:
        return f"would cut the longest responses short: start it with --context-length {needed}"
    problem = small_cache(info, rollout)
    if problem:
        return problem
    reports_sets = rollout.truncating_keys and can_report_choices(rollout)
    if reports_sets and info.get("incremental_streaming_output") is False:
        return (
            "would report the tokens that top_k leaves only after a response: start it with "
            "--incremental-streaming-output"
        )
    reusing = [n for n in ("radix_cache", "overlap_schedule") if info.get(f"disable_{n}") is False]
    if reusing and rollout.pause_mode == "in_place":
        options = " and ".join(f"--disable-{name.replace('_', '-')}" for name in reusing)
        return (
            f"would sample from old weights after an update: start it with {options}, or choose "
            'another rollout.pause_mode than "in_place"'
        )
    return None


def _sglang_version(info: Mapping[str, Any]) -> str | None:
    version = info.get("version")
    return version if isinstance(version, str) else None


class ExternalProcess(EngineProcess):
    """Stands in for the processes of an external engine, which cannot be seen or signalled."""

    def __init__(self, url: str) -> None:
        super().__init__((), url, fingerprint="")

    @property
    def adopted(self) -> bool:
        return False

    @property
    def shown(self) -> dict[str, Any]:
        return {"pid": None, "start_time": None, "log": None}

    async def wait(self) -> NoReturn:
        await asyncio.Event().wait()
        raise AssertionError("unreachable")

    async def end(self, timeout_s: float) -> list[ProcessId]:
        raise AssertionError(f"{self.url} is external, so it is never stopped")

    def record(self, slot: int, group: str, role: str) -> EngineRecord:
        raise AssertionError(f"{self.url} is external, so it has no record")


class ExternalClient(EngineClient):
    """Its probe also checks the version against `holds()`, the last verified one. That is the only
    way to notice that the owner has replaced the server or its weights."""

    def __init__(
        self, http: aiohttp.ClientSession, url: str, name: str, holds: Callable[[], int | None]
    ) -> None:
        admin_key, api_key = external_key(EXTERNAL_KEY_ENV), external_key(EXTERNAL_API_KEY_ENV)
        super().__init__(http, url, name, admin_key=admin_key, api_key=api_key)
        self._holds = holds

    async def probe(self, timeout_s: float) -> None:
        await super().probe(timeout_s)
        expected = self._holds()
        found = await self.held_version(timeout_s)
        if expected is not None and found != expected:
            raise AnswerInvalid(f"{self.name}: reports version {found}, not {expected}")

    def has_layout(self, info: Mapping[str, Any], layout: EngineLayout) -> bool:
        """Whether the dtype, ranks and device in `info` match `layout`. Raises AnswerInvalid."""
        with self._parsing("server info"):
            ranks = int(info["tp_size"]) * int(info["pp_size"]) * int(info["dp_size"])
            on_cpu = info["device"] == "cpu"
            same_dtype = info["dtype"] == layout.dtype
        return same_dtype and ranks == layout.ranks and on_cpu == layout.on_cpu

    async def _bytes(
        self, method: str, path: str, body: dict[str, Any] | None, timeout_s: float
    ) -> bytes:
        """Add the remedy to an error that says that an admin route lacks its key."""
        try:
            return await super()._bytes(method, path, body, timeout_s)
        except EngineRefused as e:
            if e.status in (401, 403) and is_admin_request(method, path):
                raise EngineRefused(e.status, f"{e.message} ({_ADMIN_KEY_REMEDY})") from None
            raise


class ExternalIncarnation(Incarnation):
    """Lasts from the engine's first answer until it is found dead or serving ends."""

    async def _wait_until_up(self) -> None:
        """Read the settings of the engine, which has already answered, and choose its proof."""
        engine, client = self.engine, self.engine.client
        engine.up.set()
        with contextlib.suppress(*NO_ANSWER):
            assert isinstance(client, ExternalClient)
            layout = self._shared.commands.layout(engine.group)
            info = await client.server_info(CALL_LIMIT_S)
            for text in server_warnings(client.url, info):
                self._warn(text)
            engine.same_layout = client.has_layout(info, layout)
            if engine.same_layout and (text := self._incomparable(info, layout)):
                engine.same_layout = False
                self._warn(text)
        self._slot.ready(client.url, duty=str(EngineRole.EXTERNAL))

    def _incomparable(self, info: Mapping[str, Any], layout: EngineLayout) -> str | None:
        """Return why this engine's checksums cannot be compared with those of the job's own
        engines, or None.

        A witness proof compares engines with each other, which needs the same shards in all.
        """
        if not self.engine.group.engines:
            return None
        own_heads = Sharding.of(layout.arguments, own_heads=not layout.on_cpu).head_per_group
        if own_heads and not info.get("enable_dp_lm_head"):
            return (
                f"{self.engine.client.url} lacks {HEAD_PER_GROUP}, which the job's engines have, "
                "so an update is only checked to change this server's weights; add that option"
            )
        return None

    def _warn(self, cause: str) -> None:
        ev.emit(self._shared.events, ev.Warn, cause=cause, subject=self.engine.name)

    async def _retire(self, reason: str) -> None:
        """Remove it from routing and fence it. Resume it if an interrupted install left it paused,
        because its owner may have other clients."""
        engine, shared = self.engine, self._shared
        may_be_paused = engine.state in (EngineState.INSTALLING, EngineState.STALE)
        self.lost = shared.refill_gate(engine.plan)
        engine.move(EngineState.RETIRED, reason)
        if may_be_paused:
            with contextlib.suppress(*NO_ANSWER):
                await engine.client.resume(CALL_LIMIT_S)
        engine.client.fence()
        if not (self.ending or engine.convicted):  # a verdict has its own event
            again_s = shared.rollout.health_check_interval
            ev.emit(
                shared.events,
                ev.Fault,
                cause=f"{engine.client.url} is out of routing: {reason}; polling it at least "
                f"every {again_s:g} s (health_check_interval)",
                subject=engine.name,
                duty=str(EngineRole.EXTERNAL),
            )


class ExternalSlot(Slot):
    """An address. Any engine that answers there gets the required version, and serves once that is
    verified."""

    def __init__(self, plan: SlotPlan, shared: Shared) -> None:
        super().__init__(plan, shared)
        assert plan.external_url is not None
        self._url = plan.external_url
        self._missing_mono_s = clock.now()  # when it last served
        self._client = ExternalClient(shared.http, self._url, self.name, holds=lambda: None)

    def to_json(self) -> dict[str, Any]:
        return {**super().to_json(), "url": self._url}

    async def _run(self, record: EngineRecord | None) -> None:
        self._missing_mono_s = clock.now()
        while True:
            await self._wait_for_answer()
            engine = self._engine()
            self._incarnation = ExternalIncarnation(engine, self._shared, self)
            self.starts += 1
            self.last_failure = await self._run_incarnation(self._incarnation)
            retry = self._give_up_if_wrong()
            if retry is not None:
                await self.back_off(retry)
            if engine.version is not None:  # it has served, and may be back already
                self._missing_mono_s = clock.now()
                continue
            self._park_if_overdue(f"does not serve: {self.last_failure}")
            await self.policy.pause(Retry(self._shared.rollout.health_check_interval))

    async def _wait_for_answer(self) -> None:
        interval_s, polls = self._shared.rollout.health_check_interval, 0
        while not await self._answers():
            self._park_if_overdue("did not answer")
            left_s = self._limit_left_s()
            delay_s = doubled(
                FIRST_POLL_S, polls, left_s if 0 < left_s < interval_s else interval_s
            )
            await self.policy.pause(Retry(delay_s))
            if self.starts or left_s <= 0:  # otherwise it may still be starting
                polls += 1

    def _limit_left_s(self) -> float:
        limit_s = self._shared.rollout.engine_start_timeout_s
        return self._missing_mono_s + limit_s - clock.now()

    def _park_if_overdue(self, why: str) -> None:
        """Park a slot that has not served for too long, so that it does not count for the
        minimum."""
        if self._limit_left_s() <= 0 and self.parked_reason is None:
            limit_s = self._shared.rollout.engine_start_timeout_s
            self.park(
                f"({self._url}, rollout.external_urls) did not become ready within {limit_s:g} s "
                f"(engine_start_timeout_s): it {why}",
                self._shared.rollout.health_check_interval,
            )

    async def _answers(self) -> bool:
        """A refused key, or settings that do not fit the job, park the slot at once."""
        try:
            await self._client.model_info(CALL_LIMIT_S)
        except NO_ANSWER as e:
            if isinstance(e, EngineRefused) and e.status == 401:
                self._refuse(f"answers 401: set {EXTERNAL_API_KEY_ENV} to its --api-key")
            return False
        with contextlib.suppress(*NO_ANSWER):  # a proxy may hide the settings
            info = await self._client.server_info(CALL_LIMIT_S)
            problem = unfit_settings(info, self._shared.rollout)
            if problem:
                self._refuse(problem)
                return False
        return True

    def _refuse(self, why: str) -> None:
        if self.parked_reason is None:
            cause = f"({self._url}, rollout.external_urls) {why}"
            self.park(cause, self._shared.rollout.health_check_interval)

    def _engine(self) -> Engine:
        def holds() -> int | None:
            return engine.version

        client = ExternalClient(self._shared.http, self._url, self.name, holds)
        process = ExternalProcess(self._url)
        engine = Engine(self.plan, process, client, self._shared.events, self._shared.changes)
        engine.role = self.role
        return engine
