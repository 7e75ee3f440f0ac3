"""Gets all ranks of a group out of a step in which one lacks memory or an image, to save.

The others wait for that rank in a collective. So it sets a key in the group's store, and a thread
in each rank then breaks the process groups. The ranks meet again in a new gloo group.
"""

from __future__ import annotations

import contextlib
import os
import threading
from collections.abc import Generator
from datetime import timedelta
from typing import Any

import torch
import torch.distributed as dist

from torchtitan_rl_ft.models.images.packs import ImageLost
from torchtitan_rl_ft.trainer.group_link import GroupLink
from torchtitan_rl_ft.trainer.memory.advice import lacks_memory

POLL_S = 0.5
MEETING_TIMEOUT = timedelta(minutes=5)
_KEY = "torchtitan_rl_ft/out_of_memory"
_UNUSED_TAG = 1 << 20


def is_alone() -> bool:
    return not dist.is_initialized() or dist.get_world_size() == 1


def sound() -> bool:
    """Returns whether this rank is the first to do so."""
    return is_alone() or _add(1) == 1


def has_sounded() -> bool:
    return not is_alone() and _add(0) > 0


@contextlib.contextmanager
def listening(spared: object) -> Generator[None]:
    """An alarm makes the collectives of the block raise, except those of the group `spared`."""
    if is_alone():
        yield
        return
    groups = [group for group in dist.distributed_c10d._world.pg_map if group is not spared]
    ended = threading.Event()

    def listen() -> None:
        while not (ended.wait(POLL_S) or has_sounded()):
            pass
        if has_sounded():
            _break(groups)

    thread = threading.Thread(target=listen, name="memory-alarm", daemon=True)
    thread.start()
    try:
        yield
    except Exception as e:
        if lacks_memory(e) or isinstance(e, ImageLost):
            sound()
        raise
    finally:
        ended.set()
        thread.join(MEETING_TIMEOUT.total_seconds())


def reconnect(link: GroupLink) -> None:
    """Make `link` work again after an alarm. Collective. Raises RuntimeError."""
    if not is_alone():
        link.group = dist.new_group(backend="gloo", timeout=MEETING_TIMEOUT)


def _add(amount: int) -> int:
    try:
        return dist.distributed_c10d._get_default_store().add(_KEY, amount)
    except dist.DistError:  # rank 0 has ended
        return 0


def _break(groups: list[Any]) -> None:
    """gloo goes first: after an abort, NCCL's pending results are garbage, and no rank may then
    get through the agreement that precedes an update."""
    backends = [g._get_backend(d) for g in groups if g.size() > 1 for d in g._device_types]
    for gloo in {b for b in backends if isinstance(b, dist.ProcessGroupGloo)}:
        _disconnect(gloo)
    nccl = [group for group in groups if "nccl" in dist.get_backend(group)]
    if nccl:
        # As in PyTorch's `_abort_process_group`, which would drop the store too.
        torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
        with dist.distributed_c10d._coalescing_manager(nccl[0], torch.device("cuda")):
            for group in reversed(nccl):
                group.abort()


def _disconnect(gloo: Any) -> None:
    """gloo has no abort, but closes all connections of an interface when a receive times out."""
    for interface in range(len(gloo.options._devices)):
        for peer in set(range(gloo.size())) - {gloo.rank()}:
            with contextlib.suppress(RuntimeError):
                receive = gloo.recv([torch.zeros(1, device="cpu")], peer, _UNUSED_TAG + interface)
                receive.wait(timedelta(milliseconds=1))
