"""Engine command lines for tests that have no event loop."""

import asyncio

from torchtitan_rl_ft.serving.engines.launch import EngineCommand, SGLangCommands
from torchtitan_rl_ft.supervisor.launchers.local import LocalPlace


def prepared(
    commands: SGLangCommands, slot: int = 0, nodes: int = 1, ahead: bool = False
) -> EngineCommand:
    return asyncio.run(commands.prepare(slot, [LocalPlace() for _ in range(nodes)], ahead=ahead))
