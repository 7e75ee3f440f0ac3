"""A real weight server that records its costly work, and can be made slow or short of memory.

    watch = Watch(tmp_path, monkeypatch)  # before the servers start
    watch.set("relay-0", register_s=20)

| setting    | effect                                      |
|------------|---------------------------------------------|
| register_s | is added to each registration of memory     |
| registers  | if false, a registration waits until it is  |
| room       | the bytes that its buffers may allocate     |
| failures   | writes fail until so many have since start  |
"""

import json
import os
import sys
import threading
import time
from pathlib import Path

from torchtitan_rl_ft.weights import manifest
from torchtitan_rl_ft.weights.image import WEIGHTS_FILE, total
from torchtitan_rl_ft.weights.server import __main__ as server
from torchtitan_rl_ft.weights.server import agent, memory
from torchtitan_rl_ft.weights.server.launch import ServerSettings


class Watch:
    def __init__(self, folder, monkeypatch):
        self._folder, real = folder, ServerSettings.command.fget
        command = property(lambda s: [sys.executable, __file__, real(s)[-1], str(folder)])
        monkeypatch.setattr(ServerSettings, "command", command)

    def set(self, name, **settings):
        (new := self._folder / "new").write_text(json.dumps(settings))
        new.rename(self._folder / f"{name}.settings")

    def seen(self, name, kind):
        """The fields of each "parse", "hash" or "register" of a server."""
        lines = (self._folder / f"{name}.work").read_text().splitlines()
        return [tuple(fields) for found, *fields in map(json.loads, lines) if found == kind]


def on_parse(record):
    """A stand-in for `manifest.ITEM_BYTES`, which each new entry of a manifest is checked against.
    `record` learns whether that happens in the main thread, which has the event loop."""

    class Dtypes(dict):
        def __contains__(self, dtype):
            record(threading.current_thread() is threading.main_thread())
            return super().__contains__(dtype)

    return Dtypes(manifest.ITEM_BYTES)


def main(name, buffers, folder):
    log = os.open(folder / f"{name}.work", os.O_WRONLY | os.O_CREAT | os.O_APPEND)
    matches, register, write = manifest.Chunk.matches, agent.Agent.register, agent.Agent.write
    failed = []

    def record(*fields):
        os.write(log, json.dumps(fields).encode() + b"\n")

    def setting(key, default=0):
        path = folder / f"{name}.settings"
        return json.loads(path.read_text()).get(key, default) if path.exists() else default

    def hashing(chunk, data):
        record("hash", chunk.checksum, chunk.start, chunk.end - chunk.start)
        return matches(chunk, data)

    def registering(self, address, ranges):
        record("register", self.name, address, total(ranges))
        time.sleep(setting("register_s"))
        while not setting("registers", True):
            time.sleep(0.02)
        return register(self, address, ranges)

    def writing(*arguments):
        if len(failed) < setting("failures"):
            failed.append(True)
            raise agent.NixlError("the link is down")
        return write(*arguments)

    def free_bytes(_):
        used = sum(file.stat().st_blocks * 512 for file in buffers.glob(f"*/{WEIGHTS_FILE}"))
        return setting("room", 1 << 40) - used

    manifest.ITEM_BYTES = on_parse(lambda on_loop: record("parse", on_loop))
    manifest.Chunk.matches, memory.free_bytes = hashing, free_bytes
    agent.Agent.register, agent.Agent.write = registering, writing
    return server.main()


if __name__ == "__main__":
    given = json.loads(sys.argv[1])
    os._exit(main(given["name"], Path(given["folder"]), Path(sys.argv[2])))
