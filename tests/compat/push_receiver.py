"""A user's receiver: `python -m compat.push_receiver URL TOKEN BODY FILE` asks a holder to push.

Writes what arrived to FILE, and prints the answer and the notes. NIXL needs its own process.
"""

import base64
import ctypes
import json
import os
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from torchtitan_rl_ft.config.sections.weights import WeightsSection
from torchtitan_rl_ft.weights.server.agent import Agent, load

from .resumed_job import text_of


def receive(url, token, body, file):
    memory = ctypes.create_string_buffer(body["nbytes"])
    agent, address = Agent(load(WeightsSection()), "user"), ctypes.addressof(memory)
    agent.register(address, body["ranges"])
    body |= {"agent": base64.b64encode(agent.metadata()).decode(), "address": address}
    answer = ThreadPoolExecutor().submit(text_of, f"{url}/v1/push", "POST", body, token)
    notes = []
    while not answer.done() or sum(b - a for a, b in notes) < json.loads(answer.result())["bytes"]:
        notes += [[int(edge) for edge in note.split(b"-")] for note in agent.notes()]
        time.sleep(0.001)
    Path(file).write_bytes(memory.raw)
    print(json.dumps([json.loads(answer.result()), sorted(notes)]), flush=True)
    os._exit(0)  # NIXL can crash in its exit handlers


if __name__ == "__main__":
    receive(*sys.argv[1:3], json.loads(sys.argv[3]), sys.argv[4])
