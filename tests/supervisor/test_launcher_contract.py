"""What every ProcessLauncher must do. tests/cluster runs these tests on real Ray too."""

import asyncio
import os
import signal
import socket
import sys
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path

import pytest
from inprocess_places import PretendRay

from torchtitan_rl_ft.supervisor.launchers.base import (
    Needs,
    Place,
    Process,
    ProcessLauncher,
    ProcessSpec,
)
from torchtitan_rl_ft.supervisor.launchers.local import LocalLauncher

TIMEOUT_S = 10.0


@dataclass
class Bench:
    """Checks go through the interface and the logs alone, so that they also work across hosts."""

    make: Callable[[], ProcessLauncher]
    launcher: ProcessLauncher
    place: Place
    folder: Path
    started: list[Process] = field(default_factory=list)

    async def start(self, *argv: str, place: Place | None = None, **options: bool) -> Process:
        log = self.folder / "logs" / f"{len(self.started)}.log"
        spec = ProcessSpec(argv, {"PATH": os.environ["PATH"], "GREETING": "hello"}, log, **options)
        self.started.append(await self.launcher.start(place or self.place, spec))
        return self.started[-1]

    async def sh(self, script: str, **options) -> Process:
        return await self.start("/bin/sh", "-c", script, **options)


@pytest.fixture(params=["local", "remote"])
async def make_launcher(request):
    if request.param == "local":
        yield LocalLauncher
        return
    async with PretendRay({"a": 1, "b": 1}) as ray:
        yield lambda: ray.launcher(timeout_s=1.0, keep_s=60.0)


@pytest.fixture
async def bench(make_launcher, tmp_path):
    launcher = make_launcher()
    (place,) = await launcher.reserve(Needs())
    bench = Bench(make_launcher, launcher, place, tmp_path)
    yield bench
    for process in bench.started:
        assert await process.end(TIMEOUT_S) == []
    await launcher.release([place])


def output(process: Process) -> str:
    """The log without the line that names the node."""
    text, node = process.log.read_text(), process.place.node
    header = f"torchtitan: running on node {node} ({process.place.address})\n" if node else ""
    assert text.startswith(header)
    return text.removeprefix(header)


async def logged(process: Process, text: str) -> None:
    async with asyncio.timeout(TIMEOUT_S):
        while text not in output(process):
            await asyncio.sleep(0.01)


async def test_a_process_gets_its_environment_and_log_and_reports_its_exit_code(bench):
    process = await bench.sh("echo $GREETING $HOME; echo error >&2; exit 7")
    assert await asyncio.gather(process.wait(), process.wait()) == [7, 7]
    assert (process.ended, process.returncode, process.adopted) == (True, 7, False)
    assert output(process) == "hello\nerror\n"


async def test_a_missing_program_exits_and_says_why(bench):
    process = await bench.start("/no/such/program")
    assert await process.wait() == 1
    assert "cannot run /no/such/program" in output(process)


async def test_a_signal_reaches_the_process_alone_and_is_harmless_after_its_exit(bench):
    process = await bench.sh("sleep 600 & echo up; wait")
    await logged(process, "up")
    (child,) = (await process.inspect()).members - {process.id}
    assert (process.ended, process.returncode) == (False, None)
    process.signal(signal.SIGTERM)
    assert await process.wait() == -signal.SIGTERM
    process.signal(signal.SIGKILL)
    assert (await process.inspect()).members == {child}


async def test_a_held_process_runs_only_after_resume(bench):
    resumed, ended = [await bench.sh("echo ran", held=True) for _ in range(2)]
    await asyncio.sleep(0.3)
    assert not resumed.ended and output(resumed) == ""
    resumed.resume()
    await ended.end(TIMEOUT_S)
    assert await resumed.wait() == 0
    assert (output(resumed), output(ended)) == ("ran\n", "")


async def test_end_kills_the_orphans_of_a_dead_process_and_no_other_process(bench):
    """One orphan has left the Unix session. The other was started after the last inspection."""
    go = bench.folder / "go"
    process = await bench.sh(
        f"setsid sh -c 'echo up; exec sleep 600' & until [ -e {go} ]; do sleep 0.01; done; "
        f"(for _ in $(seq 1000); do echo tick; sleep 0.01; done) &"
    )
    bystander = await bench.start("sleep", "600")
    await logged(process, "up")
    await process.inspect()
    go.touch()
    await process.wait()
    await logged(process, "tick")
    assert (await process.inspect()).members
    assert await process.end(TIMEOUT_S) == []
    assert not (await process.inspect()).members
    log = output(process)
    await asyncio.sleep(0.2)
    assert output(process) == log and not bystander.ended


async def test_inspect_finds_the_shared_memory_that_a_process_maps(bench):
    process = await bench.start(
        sys.executable,
        "-c",
        "import time; from multiprocessing.shared_memory import SharedMemory\n"
        "segment = SharedMemory(create=True, size=1); print(segment.name, flush=True)\n"
        "try: time.sleep(600)\n"
        "finally: segment.unlink()",
    )
    await logged(process, "\n")
    name = output(process).strip()
    found = await process.inspect()
    process.signal(signal.SIGINT)
    await process.wait()
    assert [path.name for path in found.shared_memory] == [name]


async def test_release_ends_the_processes_of_its_places_unless_they_outlive_their_parent(bench):
    first, second = await bench.launcher.reserve(Needs(nodes=2))
    bound = await bench.start("sleep", "600", place=first)
    outliving = await bench.start("sleep", "600", place=first, outlives_parent=True)
    elsewhere = await bench.start("sleep", "600", place=second)
    await bench.launcher.release([first])
    assert (bound.ended, elsewhere.ended) == (True, False)
    assert outliving.ended == bool(first.node)  # on another node, only its place can outlive
    await bench.launcher.release([second])
    assert elsewhere.ended


async def test_another_launcher_adopts_a_process_but_not_one_with_a_reused_pid(bench):
    original = await bench.start("sleep", "600", outlives_parent=True)
    other = bench.make()
    place = next((p for p in await other.kept() if p.id == bench.place.id), None)
    earlier = type(original.id)(original.id.pid, original.id.start_time - 1.0)
    stale = await other.find(earlier, original.log, place=place)
    assert stale.ended and await stale.end(TIMEOUT_S) == [] and not original.ended

    adopted = await other.find(original.id, original.log, place=place)
    assert adopted.adopted and not adopted.ended
    assert adopted.started_mono_s == pytest.approx(original.started_mono_s, abs=1.0)
    assert await adopted.end(TIMEOUT_S) == []
    assert await adopted.wait() == (-signal.SIGKILL if place else None)
    assert await original.wait() == -signal.SIGKILL


async def test_a_server_can_listen_on_a_free_port_of_its_place(bench):
    ports = await bench.place.free_ports(3)
    assert len(set(ports)) == 3
    address = (bench.place.address, ports[0])
    serve = (
        f"import socket; s = socket.create_server({address}); print('up', flush=True); s.accept()"
    )
    process = await bench.start(sys.executable, "-c", serve)
    await logged(process, "up")
    socket.create_connection(address, TIMEOUT_S).close()
    assert await process.wait() == 0
