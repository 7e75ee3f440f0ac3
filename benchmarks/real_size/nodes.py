"""One process that plays all nodes: a real `PlaceActor` for each place, with scripted servers."""

from __future__ import annotations

import asyncio
import os
import pickle
import socket
import subprocess
import time
from unittest.mock import patch

import msgspec
from aiohttp import web

from benchmarks.real_size import scripted_servers
from benchmarks.real_size.stand_in_ray import SOCKET_ENV

from torchtitan_rl_ft.config.derived.sglang_arguments import option
from torchtitan_rl_ft.engines import pulses, workers
from torchtitan_rl_ft.platform.sglang_pulse import SERVE
from torchtitan_rl_ft.run_folder import ProcessId
from torchtitan_rl_ft.supervisor.launchers.base import Place, Process, ProcessSpec
from torchtitan_rl_ft.supervisor.launchers.local import LocalLauncher, LocalPlace, LocalProcess
from torchtitan_rl_ft.supervisor.launchers.place_actor import PlaceActor
from torchtitan_rl_ft.weights.server.launch import ServerSettings


class ScriptedLauncher(LocalLauncher):
    """Serves an engine or a weight server from this process. Its own process only sleeps and holds
    the listening socket, because serving checks who listens. Other commands really run."""

    async def start(self, place: Place, spec: ProcessSpec) -> Process:
        if port := option(spec.argv, ("--port",)):
            address = option(spec.argv, ("--host",)), int(port)
            handler = scripted_servers.Engine().handle
        elif "torchtitan_rl_ft.weights.server" in spec.argv:
            settings = msgspec.json.decode(spec.argv[-1], type=ServerSettings)
            address = settings.weights.host, settings.port
            handler = scripted_servers.weight_server
        else:
            return await super().start(place, spec)
        listener = socket.create_server(address)
        await asyncio.get_running_loop().create_server(web.Server(handler), sock=listener)
        sleeper = subprocess.Popen(
            ["setpriv", "--pdeathsig=KILL", "sleep", "infinity"],
            stdin=listener,
            start_new_session=True,
        )
        assert isinstance(place, LocalPlace)
        place.processes.append(process := LocalProcess(place, ProcessId.of(sleeper.pid), spec.log))
        return process


def healthy_pulse(pid: int) -> dict[str, str | int]:
    count = time.monotonic_ns()
    return {"phase": SERVE, "beats": count, "marks": count, "works": count}


async def main() -> None:
    actors: dict[str, PlaceActor] = {}

    async def call(request: web.BaseRequest) -> web.Response:
        id, setup, method, args = pickle.loads(await request.read())
        if setup is not None:
            actors[id] = PlaceActor(setup, lambda: None)
            actors[id]._launcher = ScriptedLauncher()
        try:
            answer = await getattr(actors[id], method)(*args), None
        except Exception as e:
            answer = None, e
        return web.Response(body=pickle.dumps(answer))

    loop = asyncio.get_running_loop()
    await loop.create_unix_server(web.Server(call), os.environ[SOCKET_ENV], backlog=4096)
    await asyncio.Event().wait()


if __name__ == "__main__":
    # Hang detection reads a node's process table for each engine that is starting or has no pulse.
    # One process cannot do that for all nodes.
    with (
        patch.object(workers, "titles", lambda server: {}),
        patch.object(pulses, "_pulse_of", healthy_pulse),
    ):
        asyncio.run(main())
