"""How fast a replacement copies a trainer's state, against torchft's transport.

    python -m benchmarks.heal_speed [--quick] [--verify] [--out FILE]

A donor process and a joiner process each hold one rank's state, shaped like Qwen3-8B's parameters
and Adam moments on 8 ranks, with fewer layers. A heal lasts from the donor's offer until the
joiner's own tensors hold the state. The transports take turns, in new processes, over loopback.
Aims: ours is no slower, and needs little memory besides the state.
"""

from __future__ import annotations

import multiprocessing
import resource
import statistics
import sys
import time
from datetime import timedelta
from http.server import ThreadingHTTPServer
from multiprocessing.connection import Connection
from typing import Any

import torch
from torchft.checkpointing import http_transport

from benchmarks.report import Aim, finish, options

from torchtitan_rl_ft.host.ports import HOST
from torchtitan_rl_ft.trainer.replica.state_transport import StateTransport

TIMEOUT = timedelta(seconds=60)
LAYER = [(512, 4096), (128, 4096), (128, 4096), (512, 4096), (1536, 4096), (1536, 4096)]
LAYER += [(512, 12288), (512,), (512,), (16,), (16,)]
State = dict[str, torch.Tensor]


def make_state(layers: int, offset: int) -> State:
    """Each tensor is filled with its index plus `offset`."""
    shapes = layers * [*(3 * LAYER), *(len(LAYER) * [()])]
    return {f"{i}": torch.full(shape, float(i + offset)) for i, shape in enumerate(shapes)}


class LoopbackHTTPTransport(http_transport.HTTPTransport):
    """torchft's transport with its manager's settings, but not on all interfaces."""

    def __init__(self) -> None:
        http_transport._IPv6HTTPServer = lambda _, handler: ThreadingHTTPServer((HOST, 0), handler)
        super().__init__(TIMEOUT, num_chunks=0)

    def address(self) -> str:
        return f"http://{HOST}:{self._server.server_address[1]}/checkpoint/"


def make_transport(name: str, state: State) -> Any:
    if name == "torchft":
        return LoopbackHTTPTransport()
    return StateTransport(HOST, "secret", TIMEOUT, own_state=lambda: state)


def peak_bytes() -> int:
    return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * 1024


def donor(name: str, layers: int, peer: Connection) -> None:
    state = make_state(layers, offset=1)
    transport, before = make_transport(name, state), peak_bytes()
    peer.send(transport.metadata())
    peer.recv()
    transport.send_checkpoint([1], 1, state, TIMEOUT)
    peer.recv()
    peer.send(peak_bytes() - before)


def joiner(name: str, layers: int, peer: Connection, results: Connection) -> None:
    state = make_state(layers, offset=0)
    transport, before = make_transport(name, state), peak_bytes()
    address = peer.recv()
    started_s = time.perf_counter()
    peer.send("offer")
    for key, tensor in transport.recv_checkpoint(0, address, 1, TIMEOUT).items():
        if tensor is not state[key]:
            state[key].copy_(tensor)
    seconds, own_extra = time.perf_counter() - started_s, peak_bytes() - before
    assert all(t.min() == t.max() == int(key) + 1 for key, t in state.items())
    peer.send("done")
    n_bytes = sum(t.nbytes for t in state.values())
    extra = {"joiner_extra": own_extra / n_bytes, "donor_extra": peer.recv() / n_bytes}
    results.send({"gb": n_bytes / 1e9, "gb_per_s": n_bytes / 1e9 / seconds, **extra})


def heal_once(name: str, layers: int) -> dict[str, float]:
    fork = multiprocessing.get_context("fork")
    (one, other), (received, sent) = fork.Pipe(), fork.Pipe()
    sides = [
        fork.Process(target=donor, args=(name, layers, one), daemon=True),
        fork.Process(target=joiner, args=(name, layers, other, sent), daemon=True),
    ]
    for side in sides:
        side.start()
    if not received.poll(2 * TIMEOUT.total_seconds()):
        raise TimeoutError(f"the heal through the transport {name!r} did not finish")
    for side in sides:
        side.join()
    return received.recv()


def main() -> int:
    args = options(__doc__, quick="0.6 GB instead of 1.4 GB").parse_args()
    layers, repeats = (2, 3) if args.quick else (5, 5)
    torch.set_num_threads(1)
    heals: dict[str, list[dict[str, float]]] = {"ours": [], "torchft": []}
    for _ in range(repeats):
        for name, found in heals.items():
            found.append(heal_once(name, layers))
    figures = {
        name: {key: round(statistics.median(h[key] for h in found), 3) for key in found[0]}
        for name, found in heals.items()
    }
    ours = figures["ours"]
    speeds = ([heal["gb_per_s"] for heal in found] for found in heals.values())
    aims = {
        "speed, ours / torchft": Aim.ratio(*speeds, 1.0, at_most=False),
        "extra host memory / state": Aim(max(ours["donor_extra"], ours["joiner_extra"]), 0.1),
    }
    return finish("heal_speed", figures | {"heals": heals}, aims, verify=args.verify, out=args.out)


if __name__ == "__main__":
    sys.exit(main())
