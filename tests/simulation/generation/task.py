"""What the job generates: prompts, a language model that is a hash, a reward and an environment."""

import asyncio
import json
import zlib
from array import array

from support.chat_models import byte_tokenizer, save_tokenizer

from simulation.generation.scenario import MAX_TOKENS
from torchtitan_rl_ft.task.environments.masking import Mask
from torchtitan_rl_ft.task.environments.pool import Step
from torchtitan_rl_ft.task.plugins.protocols import Prompt

TOKENIZER = byte_tokenizer()
LETTERS, END = TOKENIZER.encode("abcdfgh").ids, TOKENIZER.token_to_id("<|close|>")
HELD_OUT, TURNS = 900, 3


def save_model(folder):
    folder.mkdir()
    config = {"vocab_size": TOKENIZER.get_vocab_size(), "eos_token_id": END}
    (folder / "config.json").write_text(json.dumps(config))
    return save_tokenizer(folder, TOKENIZER, eos_token="<|close|>")


class Language:
    """A token depends on the seed, the weights and all earlier tokens. Some prompts have much
    longer answers than others."""

    def __init__(self, scenario):
        self.mean_tokens, self.stop = scenario.mean_tokens, TOKENIZER.encode(scenario.stop).ids

    def reply(self, context, seed, weights):
        """`weights` has an entry for each token. A stop string counts only if it begins after
        `context`, as in SGLang."""
        context, reply, stop = array("i", context), [], self.stop
        question = context[: context.index(TOKENIZER.token_to_id("?"))]
        mean = self.mean_tokens * (1, 2, 8)[zlib.crc32(question) % 3] // 4
        state = zlib.crc32(context)
        for each in weights:
            drawn, letter = divmod(hash((state, seed, each)), len(LETTERS))
            reply.append(LETTERS[letter] if drawn % mean else END)
            if reply[-1] == END or (stop and reply[-len(stop) :] == stop):
                break
            state = zlib.crc32(reply[-1].to_bytes(4, "little"), state)
        return reply

    def write(self, context, seed, weights):
        return self.reply(context, seed, [weights] * (MAX_TOKENS + 1))


def prompt(index):
    return Prompt(f"{index}?", index=index, raw=f"{index}?")


class Prompts:
    position = 0

    def next(self, n):
        self.position += n
        return [prompt(i) for i in range(self.position - n, self.position)]

    def held_out(self, n):
        return [prompt(HELD_OUT + i) for i in range(n)]

    def state_dict(self):
        return {"position": self.position}

    def load_state_dict(self, state):
        self.position = state["position"]


async def reward(prompt, response):
    return len(response.token_ids) % 2


class Game:
    """Stands in for the pool of environment workers, and for each of its instances."""

    recovery, mask, hosted_rewards, has_reward, first_ask = "replay", Mask([]), (), False, None
    hash_seed, model_error, extras = "", "", {}

    async def acquire(self, fresh):
        return self

    def name(self, episode):
        pass

    async def reset(self, row, seed, expected, ticket):
        return row["prompt"], []

    async def step(self, message, episode, turn, cue):
        await asyncio.sleep(len(message["content"]) % 20 / 10)
        return Step([{"role": "user", "content": "and"}], None, turn == TURNS, None)

    def release(self):
        pass

    async def close(self):
        pass
