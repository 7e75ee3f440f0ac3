"""A user's plug-ins, written against the documentation of release 0.1.0."""

from pathlib import Path

from torchtitan_rl_ft import Prompt
from torchtitan_rl_ft.rollout.tasks import sorting


class Questions:
    """The default task, with structured answers and a position of its own."""

    def __init__(self, context):
        assert (context.model_path / "config.json").is_file()
        assert context.tokenizer.encode("73>").ids
        self.digits = sorting.SortDigits(context)
        self.drawn = 0

    def next(self, n):
        self.drawn += n
        return [wrap(prompt) for prompt in self.digits.next(n)]

    def held_out(self, n):
        return [wrap(prompt) for prompt in self.digits.held_out(n)]

    def state_dict(self):
        return {"digits": self.digits.state_dict(), "drawn": self.drawn}

    def load_state_dict(self, state):
        self.digits.load_state_dict(state["digits"])
        self.drawn = state["drawn"]


def wrap(prompt):
    return Prompt(prompt.text, {"sorted": prompt.answer}, prompt.epoch, prompt.index)


class Score:
    """The default reward plus the option `offset`."""

    def __init__(self, context):
        self.offset = float(context.options["offset"])
        self.closed = Path(context.model_path).with_name("reward-closed")

    async def __call__(self, question, reply):
        assert reply.token_ids and reply.finish_reason in ("stop", "length")
        return self.offset + sorting.reward(Prompt(question.text, question.answer["sorted"]), reply)

    def close(self):
        self.closed.touch()


def every_fifth(prompt, rewards):
    assert len(rewards) == 4
    return "every fifth prompt" if prompt.index % 5 == 0 else None
