"""The exchange alone: two hosts sum random pseudo-gradients with the trainer's code."""

from __future__ import annotations

import contextlib
import os
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import psutil
import torch

from benchmarks import ROOT
from benchmarks.semi_sync.figures import MBIT_PER_S

from namespace_host import Host
from namespace_network import INTERFACE, Network
from ray_hosts import ADDRESSES, ETC_HOSTS
from torchtitan_rl_ft.trainer.replica.gradients import sum_over_groups
from torchtitan_rl_ft.trainer.replica.process_group import InterruptibleGroup
from torchtitan_rl_ft.trainer.semi_sync.outer_sum import start_sum

NODES, PORT = ("node1", "node2"), 29500
LAYER = [576 * rows for rows in (576, 192, 192, 576, 1536, 1536, 1536, 1, 1)]
SMOLLM2 = [576 * 49152, *LAYER * 30, 576]
"""The sizes of its parameters."""


def measure(trials: int, *, tiny: bool) -> dict[str, dict[str, list[float]]]:
    """By bits: each trial's seconds on the slow link, and its bytes in both directions."""
    env = {"PATH": os.environ["PATH"], "OMP_NUM_THREADS": "1", "GLOO_SOCKET_IFNAME": INTERFACE}
    shared = [ROOT, Path(sys.prefix)]
    with ThreadPoolExecutor() as pool, contextlib.ExitStack() as stack:
        network, hosts = stack.enter_context(contextlib.closing(Network())), []
        for name in NODES:
            host = Host(
                name, ADDRESSES[name], etc_hosts=ETC_HOSTS, shared=shared, cwd=ROOT, env=env
            )
            stack.callback(host.power_off)
            network.plug(host)
            hosts.append(host)
        network.limit(hosts[1], MBIT_PER_S)
        sizes, limit_s = LAYER if tiny else SMOLLM2, 120 + 60 * trials
        calls = [
            pool.submit(host.call, _group, rank, sizes, trials, timeout_s=limit_s)
            for rank, host in enumerate(hosts)
        ]
        return [call.result() for call in calls][-1]


def _group(rank: int, sizes: list[int], trials: int) -> dict[str, dict[str, list[float]]]:
    first = ADDRESSES[NODES[0]]
    store = torch.distributed.TCPStore(first, PORT, len(NODES), is_master=rank == 0)
    link = InterruptibleGroup("gloo", timedelta(seconds=60), lambda _: [])
    link.configure(f"{first}:{store.port}/exchange", str(rank), rank, len(NODES))
    group: Any = SimpleNamespace(all_reduce=link.start_all_reduce, all_to_all=link.start_all_to_all)
    gradients = [torch.randn(size) for size in sizes]

    def meet() -> tuple[float, int]:
        link.start_all_reduce(torch.zeros(1))()
        counters = psutil.net_io_counters(pernic=True)[INTERFACE]
        return time.monotonic(), counters.bytes_sent + counters.bytes_recv

    found = {}
    for bits in (8, 4) * trials:
        start_s, before = meet()
        sum_over_groups(gradients, lambda x, n=bits: start_sum(group, x, len(NODES), bits=n).wait)
        assert link.errored() is None, link.errored()
        end_s, after = meet()
        arm = found.setdefault(str(bits), {"seconds": [], "link_bytes": []})
        arm["seconds"].append(end_s - start_s)
        arm["link_bytes"].append(after - before)
    link.shutdown()
    return found
