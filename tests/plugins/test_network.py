"""What a call's trace sees of real clients, against servers on the loopback interface."""

import asyncio
import contextlib
import multiprocessing
import socket
import subprocess
import threading
import time
import urllib.request
from concurrent.futures import ThreadPoolExecutor

import aiohttp
import httpx
import openai
import pytest
import requests
import uvloop
from local_service import Service

from torchtitan_rl_ft.plugins import network
from torchtitan_rl_ft.plugins.loading import describe_error
from torchtitan_rl_ft.plugins.network import Contact, Trace
from torchtitan_rl_ft.plugins.workers.child import failure


@pytest.fixture(scope="module", params=["http", "https"])
def service(request, tmp_path_factory):
    """The first part of a path is the status."""
    network.install(is_worker=False)
    folder = tmp_path_factory.mktemp("tls") if request.param == "https" else None
    with Service(lambda path: int(path.split("/")[1]), tls_folder=folder) as service:
        yield service


@pytest.fixture(autouse=True)
def no_proxy(monkeypatch):
    monkeypatch.setenv("no_proxy", "*")


def traced(function):
    """The contact of a call, as its pool would see it."""
    with contextlib.closing(Trace()) as trace, trace.running():
        try:
            function()
        except Exception as e:
            return Contact.of(failure(e))
    return trace.contact


async def with_aiohttp(url, tls):
    async with aiohttp.ClientSession() as session:
        await (await session.get(url, ssl=tls)).json()


async def with_async_httpx(url, tls):
    async with httpx.AsyncClient(verify=tls) as client:
        await client.get(url)


def with_openai(url, tls):
    inner = httpx.Client(verify=tls)
    with openai.OpenAI(base_url=url, api_key="none", max_retries=0, http_client=inner) as client:
        client.models.list()


def in_pool(url, tls):
    with ThreadPoolExecutor() as pool:
        pool.submit(httpx.get, url, verify=tls).result()


def in_thread(url, tls):
    thread = threading.Thread(target=httpx.get, args=[url], kwargs={"verify": tls})
    thread.start()
    thread.join()


CLIENTS = {
    "httpx": lambda url, tls: httpx.get(url, verify=tls),
    "urllib": lambda url, tls: urllib.request.urlopen(url, context=tls).close(),
    "aiohttp": lambda url, tls: asyncio.run(with_aiohttp(url, tls)),
    "async httpx": lambda url, tls: asyncio.run(with_async_httpx(url, tls)),
    "openai": with_openai,
    "pool": in_pool,
    "thread": in_thread,
}


@pytest.mark.parametrize("client", CLIENTS)
def test_the_status_is_seen_even_if_the_client_ignores_it(service, client):
    def call(status):
        with contextlib.suppress(Exception):
            CLIENTS[client](f"{service.url}/{status}", service.trust)

    for status in (200, 400, 404, 429, 500, 522):
        found = traced(lambda status=status: call(status))
        assert found == Contact((service.address,), status)
        assert found.failed == (status > 404) and found.denied == (status == 404)


def test_a_connection_that_was_opened_earlier_is_seen(service):
    with requests.Session() as session:
        for status in (200, 500, 200):
            url = f"{service.url}/{status}"
            found = traced(lambda url=url: session.get(url, verify=service.certificate))
            assert found == Contact((service.address,), status)
    assert service.connections_of_last(3) == 1


def test_a_failure_is_not_hidden_by_a_later_response(service):
    urls = [f"{service.url}/{status}" for status in (200, 503, 200)]
    assert traced(lambda: [httpx.get(url, verify=service.trust) for url in urls]).status == 503


async def test_overlapping_calls_of_one_session_keep_their_own_evidence(service):
    async def call(session, status):
        with contextlib.closing(Trace()) as trace, trace.running():
            if status:
                await (await session.get(f"{service.url}/{status}", ssl=service.trust)).read()
            await asyncio.sleep(0.01)
        return trace.contact.status, trace.contact.used

    async with aiohttp.ClientSession(connector=aiohttp.TCPConnector(limit=2)) as session:
        statuses = [200, 0, 500, 429] * 5
        found = await asyncio.gather(*(call(session, status) for status in statuses))
    assert found == [(status, bool(status)) for status in statuses]


def test_a_request_without_a_response_and_a_refused_connection_are_failures():
    network.install(is_worker=False)

    def hides_the_error(port):
        with contextlib.suppress(requests.RequestException):
            requests.get(f"http://127.0.0.1:{port}", timeout=0.05)
        raise KeyError("score")

    with socket.socket() as deaf:
        deaf.bind(("127.0.0.1", 0))
        port = deaf.getsockname()[1]
        name = (f"127.0.0.1:{port}",)
        assert traced(lambda: hides_the_error(port)) == Contact(name, unreachable=True)
        deaf.listen()
        assert traced(lambda: hides_the_error(port)) == Contact(name, unanswered=True)


def test_credentials_that_follow_a_401_clear_it(service):
    urls = [f"{service.url}/{status}" for status in (401, 200)]
    assert traced(lambda: [httpx.get(url, verify=service.trust) for url in urls]).status == 200


def test_a_service_behind_a_proxy_has_its_own_name():
    network.install(is_worker=False)
    with Service(lambda path: 503) as proxy:
        found = traced(lambda: httpx.get("http://judge.invalid/1", proxy=proxy.url))
    assert found == Contact((proxy.address, "judge.invalid:80"), 503)


@pytest.mark.parametrize(
    ("response", "is_complete"),
    [
        (b"", False),
        (b"HTTP/1.1 200 OK\r\nContent-Length: 3\r\n\r\n|12", False),
        (b"HTTP/1.1 200 OK\r\ncontent-length: 3\r\n\r\n1|23", True),
        (b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n|2\r\n10\r\n", False),
        (b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n1\r\na\r\n0|\r\n\r\n", True),
        (b"HTTP/1.1 204 No Content\r\n\r\n", True),
    ],
)
def test_a_hang_is_the_services_until_its_response_is_complete(response, is_complete):
    network.install(is_worker=False)
    with socket.create_server(("127.0.0.1", 0)) as server, contextlib.closing(Trace()) as trace:
        with trace.running():
            client = socket.create_connection(server.getsockname())
            assert trace.contact.at_timeout().failed  # as in a handshake
            client.sendall(b"GET / HTTP/1.1\r\n\r\n")
        with client, server.accept()[0] as theirs:
            for part in filter(None, response.split(b"|")):
                theirs.sendall(part)
                assert client.recv(len(part), socket.MSG_WAITALL) == part
        assert trace.contact.at_timeout().failed != is_complete


def test_a_child_can_connect_although_a_thread_was_noting_traffic_at_the_fork(service):
    forked, holds = threading.Event(), threading.Event()

    def hold():
        with network._lock:
            holds.set()
            forked.wait()

    (thread := threading.Thread(target=hold)).start()
    holds.wait()
    address = service.address.split(":")
    child = multiprocessing.get_context("fork").Process(
        target=socket.create_connection, args=[address], daemon=True
    )
    child.start()
    forked.set()
    thread.join()
    child.join(30)
    assert child.exitcode == 0


def test_a_call_under_uvloop_is_no_failure(service):
    found = traced(lambda: uvloop.run(with_aiohttp(f"{service.url}/200", service.trust)))
    assert found.used and not found.failed


def pool_timeout():
    with multiprocessing.get_context("spawn").Pool(1) as pool:
        pool.apply_async(time.sleep, [60]).get(0.05)


def closed_pipe():
    with subprocess.Popen(["true"], stdin=subprocess.PIPE, bufsize=0) as child:
        child.wait()
        child.stdin.write(b"1")


async def closed_async_pipe():
    child = await asyncio.create_subprocess_exec("true", stdin=subprocess.PIPE)
    await child.wait()
    while True:  # the stream learns of the closed pipe a few turns of the loop later
        child.stdin.write(b"1")
        await child.stdin.drain()


async def silent_child():
    child = await asyncio.create_subprocess_exec("sleep", "60", stdout=subprocess.PIPE)
    try:
        await asyncio.wait_for(child.stdout.readline(), 0.05)
    finally:
        child.kill()
        await child.wait()


def dead_peer():
    ours, theirs = multiprocessing.Pipe()
    with ours:
        ours.send(1)
        theirs.close()
        ours.recv()


def wrapped_timeout():
    raise RuntimeError("the program is too slow") from TimeoutError()


@pytest.mark.parametrize(
    "function",
    [pool_timeout, closed_pipe, closed_async_pipe, silent_child, dead_peer, wrapped_timeout],
)
def test_local_failures_are_no_contact(function):
    network.install(is_worker=False)

    def call():
        with pytest.raises(Exception) as raised:
            asyncio.run(function()) if asyncio.iscoroutinefunction(function) else function()
        raise raised.value

    assert traced(call) == Contact()


def test_an_error_names_the_line_that_has_connected():
    network.install(is_worker=False)
    with socket.socket() as deaf, socket.socket() as client:
        deaf.bind(("127.0.0.1", 0))
        with pytest.raises(ConnectionRefusedError) as raised:
            client.connect(deaf.getsockname())
    assert "(test_network.py:" in describe_error(raised.value)
