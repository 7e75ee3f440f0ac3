"""A rollout loop with a real journal and real environment workers, over a scripted model."""

import asyncio
import contextlib
import json
from collections import Counter
from pathlib import Path

from config_jobs import job
from rollout_parts import EventList, Host, Running, ScriptedServing
from support.tool_models import call_text, reply_ids, save_tool_model

from torchtitan_rl_ft.journal.samples import Sample
from torchtitan_rl_ft.rollout.frozen_groups import FrozenGroups
from torchtitan_rl_ft.rollout.judges import Judges
from torchtitan_rl_ft.rollout.judging import open_environment, open_scorer
from torchtitan_rl_ft.rollout.serving_client import sample_seed
from torchtitan_rl_ft.task.chat.codec import Codec
from torchtitan_rl_ft.task.plugins.protocols import PluginContext, Prompt
from torchtitan_rl_ft.task.rewards.questions import answering

CALLS = 3
"""In each episode, before its answer."""

COUNT_MESSAGES = f"{Path(__file__).with_name('message_count.py')}:count_messages"

GAME = '''
import os, random, time
from pathlib import Path

HERE = Path(__file__).parent

def add(sample: int, turn: int, call_id: str) -> str:
    """Add.

    Args:
        sample: Who.
        turn: When.
    """
    with open(HERE / "calls", "a") as file:
        print(call_id, turn, file=file)
    if (HERE / f"exit-{sample}").exists():
        os._exit(3)
    if (HERE / "raise").exists():
        raise KeyError("API_KEY")
    while (HERE / f"hang-{sample}").exists():
        time.sleep(0.01)
    salt = (HERE / "salt").read_text() if (HERE / "salt").exists() else ""
    return f"{salt}{random.randrange(100, 1000)}"

class Game:
    def reset(self, **row):
        self.total = 0
        return f" {random.randrange(100, 1000)}"

    def add(self, sample: int, turn: int, call_id: str) -> str:
        self.total += sample + 1
        return f"{add(sample, turn, call_id)} {self.total}"

    add.__doc__ = globals()["add"].__doc__

    def get_reward(self):
        return self.total

    def state_dict(self):
        return {"total": self.total}

    def load_state_dict(self, state):
        self.total = state["total"]

class Unseeded(Game):
    def reset(self, **row):
        self.total = 0
        return os.urandom(8).hex()
'''


class Questions:
    position = 0

    def next(self, n):
        self.position += n
        return [
            Prompt(f"q{i}", index=i, raw=f"q{i}") for i in range(self.position - n, self.position)
        ]

    def held_out(self, n):
        return [Prompt(f"e{i}", index=i, raw=f"e{i}") for i in range(n)]

    def state_dict(self):
        return {"position": self.position}

    def load_state_dict(self, state):
        self.position = state["position"]


class CallingModel(ScriptedServing):
    """Streams five tokens of each reply, and waits there while `stalls(request, turn)`."""

    def __init__(self, codec):
        super().__init__()
        self.codec, self.stalls = codec, lambda request, turn: False
        self.stalled = self.generated = 0
        self.seen = []  # (input, reply)
        self.sample_of = {sample_seed(0, 0, p, i): i for p in range(200) for i in range(3)}

    async def generate(self, request, on_chunks):
        self.requests.append(request)
        turn = request.input_ids.count(self.codec.tokenizer.token_to_id("<tool_response>")) + 1
        held = request.held or [Sample()] * request.n
        samples = [self.reply(request, seed, turn) for seed in request.seeds]
        for i, (sample, old) in enumerate(zip(samples, held, strict=True)):
            count = len(old.output_ids)
            assert sample.output_ids[:count] == old.output_ids
            self.generated += 5 - count
            head = Sample(sample.output_ids[:5], sample.logprobs[:5], sample.versions[:5])
            on_chunks([head.chunk(i, count)])
        self.stalled += 1
        try:
            while self.stalls(request, turn):
                await asyncio.sleep(0.005)
        finally:
            self.stalled -= 1
        if error := self.fail(request):
            raise error
        self.generated += sum(len(sample.output_ids) - 5 for sample in samples)
        self.seen += [(request.input_ids, list(sample.output_ids)) for sample in samples]
        return samples

    def reply(self, request, seed, turn):
        text = call_text("add", sample=self.sample_of[seed], turn=turn)
        whole = reply_ids(self.codec, text if turn <= CALLS else "The end.")
        ids, version = whole[: request.sampling["max_new_tokens"]], self.served.number
        reason, n = "stop" if ids == whole else "length", len(ids)
        return Sample(ids, [-0.5] * n, [version] * n, reason, "engine", version, version)


class EpisodeJob:
    """Keys are written section__key. Each `running()` is a new rollout role on the same folder."""

    def __init__(self, folder, source="Game", **keys):
        self.folder, self.warnings = folder, []
        self.tables, self.frozen = "", None  # more TOML, and what stands in for frozen groups
        self.codec = Codec.of(save_tool_model(folder / "model"))
        self.model = CallingModel(self.codec)
        (folder / "game.py").write_text(GAME)
        key = "environment__tools" if source == "add" else "environment__factory"
        self.keys = {
            "job__dump_folder": str(folder),
            "model__hf_assets_path": str(folder / "model"),
            "rl__mode": "sync",
            "rl__seed": 0,
            "rl__eval_prompts": 0,
            "rl__groups_per_step": 1,
            "rl__samples_per_prompt": 3,
            "rollout__max_prompt_tokens": 600,
            "rollout__max_response_tokens": 600,
            key: f"{folder}/game.py:{source}",
            **({"rl__reward": COUNT_MESSAGES} if source == "add" else {}),
            **keys,
        }

    @contextlib.asynccontextmanager
    async def running(self, steps=1):
        lines = (f"{key.replace('__', '.')} = {json.dumps(v)}\n" for key, v in self.keys.items())
        resolved, warn = job(self.folder, "".join(lines) + self.tables), self.warnings.append
        judges = Judges(resolved, warn, FrozenGroups(resolved.sections, self.frozen, EventList()))
        context = PluginContext(0, self.codec.tokenizer, self.folder / "model")
        async with (
            answering(judges.answer, judges.complete) if self.frozen else contextlib.nullcontext(),
            open_environment(resolved, context, self.codec, warn) as environment,
            open_scorer(resolved, context, warn, lambda: 0, environment) as judge,
        ):
            host = Host(
                self.folder,
                self.model,
                steps=steps,
                judge=judge,
                source=Questions(),
                config=resolved.sections,
                codec=self.codec,
                eval_interval=self.keys.get("rl__eval_interval", 0),
            )
            async with Running(host) as host.task:
                if self.model.served is None:
                    host.publish()
                yield host

    async def batch(self):
        async with self.running() as host:
            return await host.batch(30)

    def runs(self):
        """How many calls ran how often: {(turn, times): calls}."""
        file = self.folder / "calls"
        times = Counter(file.read_text().splitlines() if file.exists() else ())
        return dict(Counter((int(line.split()[1]), n) for line, n in times.items()))
