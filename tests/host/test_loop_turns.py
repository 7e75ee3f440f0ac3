import asyncio

from torchtitan_rl_ft.host.turns import FEW_TOKENS, turn


async def test_the_loop_runs_between_large_blocks_and_small_ones_do_not_wait():
    order = []

    async def work(name, tokens):
        async with turn(tokens):
            order.append(name)
            asyncio.get_running_loop().call_soon(order.append, "-")

    await asyncio.gather(*(work(name, 10**6) for name in "abc"), work("s", FEW_TOKENS))
    assert "".join(order).replace("--", "-") == "sa-b-c-"
