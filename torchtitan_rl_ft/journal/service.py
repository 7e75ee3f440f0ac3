"""The ledger's HTTP routes, which the rollout role serves, and `client.py` calls.

`messages.py` defines the bodies of requests and responses. An error is `{"error": text}`, with one
of these statuses:

* 400: The request is malformed.
* 409: The request conflicts with the journal's state.
* 507: The journal cannot be written. This also fails the run.
* 500: The journal has failed in another way. This also fails the run.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Generator
from typing import Any

import msgspec
from aiohttp import web

from torchtitan_rl_ft.base.liveness import epochs
from torchtitan_rl_ft.base.rpc.server import RequestError, read_body
from torchtitan_rl_ft.journal import messages as m
from torchtitan_rl_ft.journal.errors import JournalError, JournalStateError, JournalWriteError
from torchtitan_rl_ft.journal.ledger import Ledger
from torchtitan_rl_ft.journal.protocol import why_not_restorable

MAX_POLL_S = 30.0
COMPARE_POLL_S = 1.0
RECORD_READS = 4
SEND_BYTES = 256 << 10


def routes(ledger: Ledger) -> list[web.RouteDef]:
    """Return the routes under /v1/ledger and /v1/batches, through which trainers call `ledger` and
    download its batches. The `Ledger` methods describe what the routes do."""

    def post[R](name: str, body_type: type[R], answer: Callable[[R], Any]) -> web.RouteDef:
        """Build a POST route that parses a `body_type`, and responds with the result of `answer` as
        JSON."""

        async def handle(request: web.Request) -> web.Response:
            body = await read_body(request, body_type)
            with _http_errors(ledger):
                return _json(answer(body) or {})

        return web.post(f"/v1/ledger/{name}", handle)

    def attach(r: m.MemberRequest) -> m.AttachResponse:
        answer = ledger.attach(r.member)
        return m.AttachResponse(
            answer.start, answer.checkpoint, answer.skipped, ledger.journal.tip, heals=answer.heals
        )

    def restorable(r: m.RestorableRequest) -> m.RestorableResponse:
        view = ledger.view(lazy=True)
        return m.RestorableResponse([why_not_restorable(view, v) for v in r.versions], view.tip)

    def quorum(r: m.QuorumRequest) -> m.QuorumResponse:
        return m.QuorumResponse(ledger.quorum_formed(r.member, r.key, r.replica_ids))

    def begin(r: m.BeginRequest) -> m.BeginResponse:
        answer = ledger.begin(
            r.member,
            r.version,
            r.tail,
            participants=r.participants,
            quorum_id=r.quorum_id,
            keeps_gradients=r.keeps_gradients,
        )
        batch_id = digest = None
        if answer.batch is not None:
            batch_id, digest = answer.batch.batch_id, answer.batch.digest
        return m.BeginResponse(
            answer.decision, answer.reason, batch_id, digest, answer.checkpoint, answer.outcome
        )

    def duty(r: m.DutyRequest) -> m.DutyResponse:
        return m.DutyResponse(*ledger.duty(r.member, r.kind, r.version))

    def duty_done(r: m.DutyDoneRequest) -> m.DutyDoneResponse:
        return m.DutyDoneResponse(ledger.duty_done(r.member, r.kind, r.version, r.result))

    def refused(r: m.RefusedRequest) -> m.RefusedResponse:
        action = ledger.refused(r.member, r.batch_id, r.cause, numeric=r.numeric, attempt=r.attempt)
        return m.RefusedResponse(action)

    def objection(r: m.ObjectionRequest) -> None:
        ledger.scoring.reviewer.objected(r.batch_id, r.specimens, r.excess)

    def scored(r: m.ScoredRequest) -> None:
        ledger.scoring.answer(r.member.uuid, r.question_id, r.scores)

    def revoked(r: m.Epochs) -> m.Epochs:
        """Return those of the given ids of trainer processes (`epochs`) that are no longer valid,
        for example because the supervisor has replaced the process."""
        return m.Epochs([epoch for epoch in r.epochs if not epochs.is_valid(epoch)])

    async def next_batch(request: web.Request) -> web.Response:
        with _http_errors(ledger):
            query = msgspec.convert(dict(request.query), m.NextQuery, strict=False)
            timeout_s = min(query.timeout_s, MAX_POLL_S)
            return _json(await ledger.next(query.step, query.uuid, timeout_s, query.history_id))

    async def compare(request: web.Request) -> web.Response:
        body = await read_body(request, m.CompareRequest)
        with _http_errors(ledger):
            return _json(m.CompareResponse(await ledger.compare(body, COMPARE_POLL_S)))

    async def notice(request: web.Request) -> web.Response:
        return _json(m.ExitNotice(await ledger.exit_notice(m.NOTICE_POLL_S)))

    async def status(request: web.Request) -> web.Response:
        with _http_errors(ledger):
            return _json(ledger.status())

    async def dead(request: web.Request) -> web.Response:
        return _json({"replica_ids": ledger.dead_groups()})

    async def absent(request: web.Request) -> web.Response:
        with _http_errors(ledger):
            query = msgspec.convert(dict(request.query), m.AbsentQuery, strict=False)
        return _json({"replica_ids": ledger.absent_groups(query.replica_id)})

    # All groups ask for a batch at the same time. With this lock, the first request hashes the
    # file, and the others find it verified.
    verifying = asyncio.Lock()
    # All ranks ask for records at once, and must leave threads for the journal's writes.
    reading = asyncio.Semaphore(RECORD_READS)

    async def batch_bytes(request: web.Request) -> web.FileResponse:
        with _http_errors(ledger):
            batch_id = int(request.match_info["batch_id"])
            async with verifying:
                file = await asyncio.to_thread(ledger.journal.batch_file, batch_id)
        return web.FileResponse(file, headers={"Content-Type": "application/octet-stream"})

    async def records(request: web.Request) -> web.StreamResponse:
        places = (await read_body(request, m.RecordsRequest)).places
        with _http_errors(ledger):
            batch_id = int(request.match_info["batch_id"])
            async with reading:
                data = await asyncio.to_thread(ledger.journal.batch_records, batch_id, places)
        response = web.StreamResponse(headers={"Content-Length": str(len(data))})
        with contextlib.suppress(ConnectionError):
            await response.prepare(request)
            for start in range(0, len(data), SEND_BYTES):
                await response.write(data[start : start + SEND_BYTES])
                await asyncio.sleep(0)
        return response

    return [
        post("attach", m.MemberRequest, attach),
        post("restorable", m.RestorableRequest, restorable),
        post("quorum", m.QuorumRequest, quorum),
        post("begin", m.BeginRequest, begin),
        post(
            "committed", m.CommitRequest, lambda r: ledger.committed(r.member, r.record, r.metrics)
        ),
        web.post("/v1/ledger/compare", compare),
        post("corrupt", m.CorruptRequest, ledger.replicas.corrupt),
        post("erred", m.ErrorRequest, lambda r: m.Answer(ledger.errors.erred(r))),
        post("opinion", m.OpinionRequest, lambda r: m.Answer(ledger.errors.confirms(r))),
        post("refused", m.RefusedRequest, refused),
        post("origins", m.OriginsRequest, lambda r: ledger.scoring.reviewer.origins(r.batch_id)),
        post("objection", m.ObjectionRequest, objection),
        post("scored", m.ScoredRequest, scored),
        post("exported", m.ExportedRequest, lambda r: ledger.exports.finish(r.order, r.result)),
        post("duty", m.DutyRequest, duty),
        post("duty_done", m.DutyDoneRequest, duty_done),
        post("unusable", m.UnusableRequest, lambda r: ledger.unusable(r.member, r.path, r.reason)),
        post(
            "live",
            m.HeartbeatRequest,
            lambda r: m.HeartbeatResponse(ledger.live(r.member, r.version, r.phase, r.addresses)),
        ),
        post(
            "exit", m.ExitRequest, lambda r: m.ExitResponse(ledger.ask_exit(r.reason, r.replica_id))
        ),
        post(
            "leave", m.LeaveRequest, lambda r: {"granted": ledger.ask_leave(r.replica_id, r.reason)}
        ),
        web.get("/v1/ledger/notice", notice),
        post("give_up", m.ExitNotice, lambda r: ledger.give_up(r.reason)),
        post("revoked", m.Epochs, revoked),
        web.get("/v1/ledger/next", next_batch),
        web.get("/v1/ledger/status", status),
        web.get("/v1/ledger/dead", dead),
        web.get("/v1/ledger/absent", absent),
        web.get(r"/v1/batches/{batch_id:\d+}", batch_bytes),
        web.post(r"/v1/batches/{batch_id:\d+}/records", records),
    ]


@contextlib.contextmanager
def _http_errors(ledger: Ledger) -> Generator[None]:
    """Turn invalid requests and journal errors into HTTP errors. If the journal itself has failed,
    also fail the run."""
    try:
        yield
    except (msgspec.ValidationError, ValueError) as e:
        raise RequestError(400, f"invalid request: {e}") from e
    except JournalStateError as e:
        raise RequestError(409, str(e)) from e
    except JournalError as e:
        ledger.fail(str(e))
        raise RequestError(507 if isinstance(e, JournalWriteError) else 500, str(e)) from e


def _json(answer: Any) -> web.Response:
    return web.json_response(msgspec.to_builtins(answer))
