"""One address for all episodes. These tests use an address of loopback."""

import asyncio
import contextlib
import json
import os
import socket
from unittest import mock

import pytest
from support.plain_agents import agent_job
from waiting import until

from torchtitan_rl_ft.base.host.ports import free_port
from torchtitan_rl_ft.base.limits import MAX_BODY_BYTES, MAX_HEADER_BYTES
from torchtitan_rl_ft.config.errors import ConfigError
from torchtitan_rl_ft.task.environments import endpoint, gate
from torchtitan_rl_ft.task.environments.asking import Asking
from torchtitan_rl_ft.task.environments.masking import Mask
from torchtitan_rl_ft.task.environments.openai_format import Answer, Refusal


@contextlib.asynccontextmanager
async def episodes(count):
    with mock.patch.dict(os.environ):
        opened = gate.Gate(f"127.0.0.1:{free_port()}")
        settings = Asking()
        settings.gate = opened.address
        endpoints = [endpoint.Endpoint(settings) for _ in range(count)]
        try:
            yield opened, *endpoints
        finally:
            for each in endpoints:
                each.exchanges.end()
                if not each.closed:
                    each.close()
            await opened.close()


async def send(opened, header, text="Hi", length=None):
    body = json.dumps({"messages": [{"role": "user", "content": text}]})
    reader, writer = await asyncio.open_connection(*opened.address.split(":"))
    lines = "POST /v1/chat/completions HTTP/1.1", header, f"Content-Length: {length or len(body)}"
    writer.write("\r\n".join([*lines, "", "" if length else body]).encode())
    return reader, writer


async def answer_of(connection):
    reader, writer = connection
    head, _, body = (await reader.read()).partition(b"\r\n\r\n")
    writer.close()
    return int(head.split()[1]), json.loads(body)


async def echo(episode):
    exchange = await asyncio.to_thread(episode.exchanges.next, Mask())
    episode.exchanges.answer(exchange, Answer(exchange.request.messages[0], "stop", "id"))


async def test_a_key_opens_only_its_episode_and_dies_with_it():
    async with episodes(2) as (opened, one, other):
        assert one.base_url == other.base_url == f"http://{opened.address}/v1"
        long = "x" * 3 * MAX_HEADER_BYTES
        first = await send(opened, f"Authorization: Bearer {one.api_key}", long)
        second = await send(opened, f"Authorization: Bearer old\r\nx-api-key: {other.api_key}")
        for episode, connection, text in (other, second, "Hi"), (one, first, long):
            await echo(episode)
            status, body = await answer_of(connection)
            assert (status, body["choices"][0]["message"]["content"]) == (200, text)
        one.close()
        for header in f"x-api-key: {one.api_key}", "x-api-key: wrong", "Accept: */*":
            status, body = await answer_of(await send(opened, header))
            assert (status, body["error"]["code"]) == (401, "invalid_api_key")
        third = await send(opened, f"x-api-key: {other.api_key}")
        await echo(other)
        assert (await answer_of(third))[0] == 200


async def test_the_episode_sees_its_client_hang_up():
    async with episodes(1) as (opened, episode):
        _, writer = await send(opened, f"x-api-key: {episode.api_key}")
        exchange = await asyncio.to_thread(episode.exchanges.next, Mask())
        writer.close()
        await until(lambda: exchange.cancelled)


async def test_requests_beyond_a_limit_are_refused(monkeypatch):
    monkeypatch.setattr(endpoint, "MAX_OPEN_REQUESTS", 1)
    async with episodes(2) as (opened, one, other):
        key = f"x-api-key: {one.api_key}"
        padded = f"{key}\r\nPadding: {'x' * MAX_HEADER_BYTES}"
        assert (await answer_of(await send(opened, padded)))[0] == 431
        assert (await answer_of(await send(opened, key, length=MAX_BODY_BYTES + 1)))[0] == 413
        key = f"x-api-key: {other.api_key}"
        held = await send(opened, key)
        await asyncio.to_thread(other.exchanges.next, Mask())
        _, body = await answer_of(await send(opened, key))
        assert body["error"]["code"] == "too_many_requests"
        with pytest.raises(Refusal, match="1 open requests"):
            other.exchanges.next(Mask())
        assert (await answer_of(held))[0] == 400


async def test_idle_connections_end_and_keep_no_agent_out(monkeypatch):
    monkeypatch.setattr(gate, "MAX_STRANGERS", 4)
    async with episodes(1) as (opened, episode):
        idle = [await asyncio.open_connection(*opened.address.split(":")) for _ in range(6)]
        connection = await send(opened, f"x-api-key: {episode.api_key}")
        await echo(episode)
        assert (await answer_of(connection))[0] == 200
        assert [await reader.read() for reader, _ in idle[:3]] == [b""] * 3
        monkeypatch.setattr(gate, "STRANGER_S", 0.01)
        idle.append(await asyncio.open_connection(*opened.address.split(":")))
        assert await idle[-1][0].read() == b""
        for _, writer in idle:
            writer.close()


async def test_gates_share_a_port_but_not_with_another_program():
    async with episodes(1) as (opened, episode):
        second = gate.Gate(opened.address)
        await opened.close()
        connection = await send(second, f"x-api-key: {episode.api_key}")
        await echo(episode)
        assert (await answer_of(connection))[0] == 200
        await second.close()
    with (
        socket.create_server(("127.0.0.1", 0)) as taken,
        pytest.raises(ConfigError, match="in use"),
    ):
        gate.Gate(f"127.0.0.1:{taken.getsockname()[1]}")


async def test_the_key_gives_a_jobs_agents_the_address(tmp_path):
    address = f"127.0.0.1:{free_port()}"
    source = f"""
def play(base_url, api_key, messages):
    chat(base_url, api_key, messages)
    return base_url == "http://{address}/v1"
"""
    job = agent_job(tmp_path, source, environment__endpoint_address=address)
    assert (await job.batch()).arrays["rewards"].tolist() == [1, 1, 1]
    socket.create_server(("127.0.0.1", int(address.split(":")[1]))).close()


async def test_a_stalled_body_loses_its_place_but_a_whole_request_waits_without_limit(monkeypatch):
    monkeypatch.setattr(endpoint, "MAX_OPEN_REQUESTS", 2)
    async with episodes(1) as (opened, one):
        key = f"x-api-key: {one.api_key}"
        whole = await send(opened, key)
        exchange = await asyncio.to_thread(one.exchanges.next, Mask())
        assert exchange.attempt.connection.gettimeout() is None
        monkeypatch.setattr(endpoint, "MAX_SILENCE_S", 0.05)
        status, body = await answer_of(await send(opened, key, length=100))
        assert (status, body["error"]["code"]) == (408, "request_timeout")
        assert one.places.acquire(blocking=False)
        one.exchanges.answer(exchange, Answer({"content": "Late."}, "stop", "id"))
        assert (await answer_of(whole))[0] == 200
        one.exchanges.client_ended()
        assert one.exchanges.next(Mask()) is None  # raises if the episode has failed
