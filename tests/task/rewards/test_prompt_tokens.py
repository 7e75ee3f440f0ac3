"""A long prompt is slow to tokenize, so only a reward that can read its tokens waits for them."""

import contextlib
from types import SimpleNamespace
from unittest.mock import Mock

from torchtitan_rl_ft.task.plugins.protocols import PluginContext, Prompt, Response
from torchtitan_rl_ft.task.rewards.functions import RewardWorkers, WorkerSettings

SOURCE = """
def verl(solution_str, ground_truth): return 1
def slime(args, sample): return sum(sample.tokens)
"""


async def test_a_prompt_is_tokenized_only_for_slime_and_once(tmp_path):
    (tmp_path / "mine.py").write_text(SOURCE)
    specs = verl, _ = [f"{tmp_path}/mine.py:{name}" for name in ("verl", "slime")]
    encode = Mock(return_value=SimpleNamespace(ids=[100, 20]))
    context = PluginContext(0, SimpleNamespace(encode=encode), tmp_path)
    rewards = RewardWorkers(specs, context, WorkerSettings(60))

    async def values(some):
        found = await rewards.call(Prompt("q", "a"), [Response("a", [3], "stop")], [0], some)
        return [found[spec][0].value for spec in some]

    async with contextlib.AsyncExitStack() as stack:
        stack.push_async_callback(rewards.close)
        await rewards.start()
        assert await values([verl]) == [1] and encode.call_count == 0
        assert await values(specs) == await values(specs) == [1, 123] and encode.call_count == 1
