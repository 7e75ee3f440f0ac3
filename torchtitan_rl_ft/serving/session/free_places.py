"""Ends the places that a session keeps on a Ray cluster, with their processes and files.

python -m torchtitan_rl_ft.serving.session.free_places ADDRESS OWNER
"""

from __future__ import annotations

import asyncio
import contextlib
import sys
from collections.abc import Iterable

from torchtitan_rl_ft.supervisor.launchers.base import PlaceLost
from torchtitan_rl_ft.supervisor.launchers.remote import Actor

CLOSE_TIMEOUT_S = 6.0


async def free(actors: Iterable[Actor]) -> None:
    async def end(actor: Actor) -> None:
        with contextlib.suppress(PlaceLost, TimeoutError):  # its node is dead or silent
            await asyncio.wait_for(actor.call("close"), CLOSE_TIMEOUT_S)
        actor.kill()

    await asyncio.gather(*map(end, actors))


def main(address: str, owner: str) -> None:
    from torchtitan_rl_ft.supervisor.launchers import ray_cluster

    ray_cluster.connect(address)
    asyncio.run(free(ray_cluster.actors(f"{owner}/")))


if __name__ == "__main__":
    main(*sys.argv[1:])
