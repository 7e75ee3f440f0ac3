"""How a worker reaches its job: through a proxy, over IPv6, and only with the current settings."""

import asyncio
import base64
import contextlib
import dataclasses
import socket

import pytest
from joined_workers import joinable_job

from torchtitan_rl_ft.base.host.address import host_and_port
from torchtitan_rl_ft.base.host.ports import free_port
from torchtitan_rl_ft.config.errors import ConfigError
from torchtitan_rl_ft.serving.joining.ticket import Ticket
from torchtitan_rl_ft.serving.worker.job_client import JobClient, JobUnreachable, SettingsChanged

ID = "0" * 16


def has_ipv6():
    with contextlib.suppress(OSError), socket.create_server(("::1", 0), family=socket.AF_INET6):
        return True
    return False


@pytest.fixture(autouse=True)
def no_proxies(monkeypatch):
    for name in "https_proxy", "HTTPS_PROXY", "no_proxy", "NO_PROXY":
        monkeypatch.delenv(name, raising=False)


def client_of(job, **changes):
    return JobClient(dataclasses.replace(Ticket.parse(job.ticket()), **changes), 0.0, print)


@contextlib.asynccontextmanager
async def proxy_to(address, status=b"200 OK"):
    """An HTTP proxy that tunnels to `address`. Yields its own, and the requests that it has got."""
    requests = []

    async def copy(reader, writer):
        with contextlib.closing(writer), contextlib.suppress(OSError):
            while data := await reader.read(1 << 16):
                writer.write(data)

    async def tunnel(reader, writer):
        requests.append((await reader.readuntil(b"\r\n\r\n")).decode())
        writer.write(b"HTTP/1.1 " + status + b"\r\n\r\n")
        answers, to_job = await asyncio.open_connection(*host_and_port(address))
        await asyncio.gather(copy(reader, to_job), copy(answers, writer))

    with contextlib.closing(await asyncio.start_server(tunnel, "127.0.0.1", 0)) as server:
        yield f"127.0.0.1:{server.sockets[0].getsockname()[1]}", requests


@pytest.mark.parametrize("host", ["127.0.0.1", "[::1]"])
async def test_a_worker_joins_through_a_proxy_that_cannot_replace_the_job(
    tmp_path, monkeypatch, host
):
    if host == "[::1]" and not has_ipv6():
        pytest.skip("this machine has no IPv6")
    async with (
        joinable_job(tmp_path, address=f"{host}:{free_port()}") as job,
        job.pool.service.gate.opened(patient=False),
        proxy_to(job.address) as (proxy, requests),
        proxy_to(job.address, b"403 Forbidden") as (strict, refused),
    ):
        monkeypatch.setenv("HTTPS_PROXY", f"http://me:pass%21@{proxy}")
        async with client_of(job) as client:
            assert (await client.offer()).files and await client.next_manifest("")
            await asyncio.gather(client.link(ID), client.link("1" * 16))
            await job.until(lambda: len(job.joined) == 2)
        assert len(requests) > 1
        for request in requests:
            assert request.startswith(f"CONNECT {job.address} ") and "Bearer" not in request
            assert f"Proxy-Authorization: Basic {base64.b64encode(b'me:pass!').decode()}" in request

        before = len(requests)
        async with client_of(job, certificate=bytes(32)) as client:
            with pytest.raises(ConfigError, match="is not for the job"):
                await client.offer()
        assert len(requests) == before + 1

        monkeypatch.setenv("HTTPS_PROXY", f"me:hidden@{strict}")
        async with client_of(job) as client:
            with pytest.raises(JobUnreachable, match=rf"proxy {strict} \(403.*NO_PROXY") as caught:
                await client.offer()
        assert "hidden" not in str(caught.value)

        for wrong in "socks5://me:hidden@host:1", "https://host:1", "http://host:port":
            monkeypatch.setenv("HTTPS_PROXY", wrong)
            with pytest.raises(ConfigError, match="^HTTPS_PROXY must have the form"):
                client_of(job)

        monkeypatch.setenv("HTTPS_PROXY", strict)
        monkeypatch.setenv("NO_PROXY", host.strip("[]"))
        async with client_of(job) as client:
            assert (await client.offer()).files and len(refused) == 1


async def test_a_proxy_neither_sees_the_secret_nor_speaks_for_the_job(tmp_path, monkeypatch):
    async with (
        joinable_job(tmp_path) as job,
        job.pool.service.gate.opened(patient=False),
        proxy_to(job.address) as (proxy, requests),
        proxy_to(job.address, b"409 Conflict") as (strict, _),
    ):
        monkeypatch.setenv("HTTPS_PROXY", proxy)  # a password would replace the secret's header
        async with client_of(job) as client:
            await client.offer()
            await asyncio.gather(client.link(ID), client.link("1" * 16))
        assert requests and Ticket.parse(job.ticket()).secret not in "".join(requests)

        monkeypatch.setenv("HTTPS_PROXY", strict)
        async with client_of(job) as client:
            with pytest.raises(JobUnreachable, match="409"):
                await client.offer()


async def test_an_earlier_offer_opens_no_link(tmp_path):
    async with joinable_job(tmp_path) as job, client_of(job) as client:
        gate = job.pool.service.gate
        client._wait_s = 30.0  # its connections are those of the gate before
        async with gate.opened(patient=False):
            await client.offer()
        async with gate.opened(patient=False):
            assert await client.next_manifest("")
        gate._shared.rollout = dataclasses.replace(gate._shared.rollout, max_response_tokens=60)
        async with gate.opened(patient=False):
            with pytest.raises(SettingsChanged):
                await client.link(ID)
            with pytest.raises(SettingsChanged):
                await client.next_manifest("")
            assert not job.joined
            assert (await client.offer()).rollout["max_response_tokens"] == 60
            await client.link(ID)
            await job.until(lambda: job.joined)
