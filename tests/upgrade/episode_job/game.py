"""A user's environment, loss and advantages, written against the documentation of 41bc0ae."""

import json
import time
import uuid
from pathlib import Path

from torchtitan_rl_ft.environments.protocol import Busy


class TwoDigits:
    """Takes one digit per turn, and logs each turn. While the file `hold` exists, some groups of
    step 6 stay in their second turn."""

    def __init__(self, offset):
        self.offset, self.asked = offset, False

    def reset(self, row, seed):
        if not self.asked:
            self.asked = True
            raise Busy
        assert isinstance(seed, int) and row.get("eval_set") in (None, "held_out")
        self.state = {"id": uuid.uuid4().hex, "answer": row["answer"], "said": []}
        return row["prompt"], []

    async def step(self, message):
        said, answer = self.state["said"], self.state["answer"]
        said.append(message["content"])
        holding = Path("hold").exists() and Path("run/rollouts/5.safetensors").exists()
        held = holding and len(said) == 2 and sum(map(int, answer)) % 2 == 1
        with open("turns.jsonl", "a") as log:
            log.write(json.dumps(self.state | {"held": held}) + "\n")
        if held:
            time.sleep(600)
        reward = float(said[-1] in answer) / 2
        return [{"role": "user", "content": "+"}], reward, len(said) == 2

    def get_reward(self):
        return self.offset

    def state_dict(self):
        return self.state

    def load_state_dict(self, state):
        self.state = state

    def close(self):
        Path("environment-closed").touch()


def reward(prompt, response):
    replies = [m["content"] for m in response.messages if m["role"] == "assistant"]
    assert replies[-1] == response.text and response.text in response.transcript
    return {"score": 0.0, "acc": float(response.text in prompt.answer)}


def loss(t, scale):
    assert t.logprob.shape == t.advantage.shape == t.ratio.shape == t.clipped_ratio.shape
    return -scale * (t.ratio * t.advantage).minimum(t.clipped_ratio * t.advantage)


def advantages(rewards, lengths, truncated):
    assert len(rewards) == len(lengths) == len(truncated)
    return rewards - rewards.min()
