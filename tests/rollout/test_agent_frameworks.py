"""Agents of three frameworks in real workers, over a scripted model. Each agent plays one prompt
group, in which the first episode succeeds and the second goes wrong."""

import json
import os
import signal
from itertools import count
from typing import NamedTuple

import numpy as np
import pytest
from episode_checks import rows
from episode_hosts import EpisodeJob
from job_run import FAKES
from optional_libraries import INSTALL_S, NO_SERVICES, agent_frameworks
from rollout_parts import ScriptedServing
from tool_models import call_text, reply_ids
from waiting import until

from torchtitan_rl_ft.journal.records import episode_of
from torchtitan_rl_ft.journal.samples import Sample
from torchtitan_rl_ft.rollout.replies import Replies
from torchtitan_rl_ft.task.environments import names

pytestmark = [pytest.mark.extended, pytest.mark.timeout(INSTALL_S + 600)]


class Script(NamedTuple):
    replies: list[str]
    rows: int = 1
    """0 if that depends on the order of parallel requests."""

    outcome: str = "done"
    error: str = ""
    guard: str = ""
    """The reply to the guardrail, whose request runs beside the others."""


PENS, INK = call_text("count", item="pens"), call_text("count", item="ink")
HANDOFF, ASK = call_text("transfer_to_clerk"), call_text("ask_clerk", input="Pens?")
RIGHT, WRONG = call_text("final_answer", answer="7"), call_text("final_answer", answer="8")
PRINT, RETURN = '<code>print(count("pens"))</code>', "<code>final_answer(7)</code>"
STOCK, ENDLESS = '{"pieces": 7}', "x" * 1500

AGENTS = {
    "with_agents_sdk": {
        "handoff": (Script([HANDOFF, PENS, "7"], 2), Script([HANDOFF, ENDLESS], 2, "length")),
        "agent_as_tool": (Script([ASK, PENS, "7", "7"], 2), Script([ASK, INK, "No.", "8"], 2)),
        "guardrail": (
            Script(["7", "7"], 2, guard='{"allowed": true}'),
            Script(["7", "7"], 0, "error", "Tripwire", guard='{"allowed": false}'),
        ),
        "output_type": (Script([PENS, STOCK]), Script(["Seven."], 1, "error", "ModelBehavior")),
        "max_turns": (Script([PENS, "7"]), Script([PENS, PENS], 1, "error", "MaxTurnsExceeded")),
        "streamed": (Script(["Wait." + PENS + PENS, "7"]), Script([PENS, ENDLESS], 1, "length")),
        "session": (Script([PENS, "7", "7"]), Script(["<tool_call>{</tool_call>", "8", "8"], 2)),
        "best_of_two": (Script(["7", "8", "7"], 3), Script(["7", "8", "8"], 3)),
    },
    "with_langgraph": {
        "tool_loop": (Script([PENS, "7"]), Script([INK], 1, "error", "KeyError")),
        "summary_middleware": (Script([PENS, "Pens.", "7"], 3), Script([PENS, "", "8"], 3)),
        "summary_node": (Script([PENS, "7 pens.", "7"], 3), Script([PENS, ENDLESS], 2, "length")),
        "context_editing": (Script([PENS, PENS, "7"], 2), Script([PENS] * 6, 5, "max_turns")),
        "chain": (Script(["8", "7"], 2), Script(["", ""], 2)),
        "structured_output": (Script([STOCK]), Script(["Seven."], 1, "error", "Validation")),
        "output_tool": (
            Script([PENS, call_text("Stock", pieces=7)]),
            Script(["Seven.", call_text("Stock", pieces="x"), call_text("Stock", pieces=8)], 2),
        ),
    },
    "with_smolagents": {
        "code": (Script([PRINT, RETURN], 2), Script(["No code!", ENDLESS], 2, "length")),
        "tool_calling": (Script([PENS, RIGHT], 2), Script(["No call.", INK, WRONG], 2)),
        "planning": (
            Script(["Count.<end_plan>", PENS, RIGHT], 3),
            Script(["Count.", PENS, PENS, "8"], 4),
        ),
        "managed": (
            Script([call_text("clerk", task="Pens?"), PENS, RIGHT, RIGHT], 4),
            Script([call_text("clerk", task="Pens?"), ENDLESS], 2, "length"),
        ),
    },
}


class ScriptedJob(EpisodeJob):
    def __init__(self, folder, framework, monkeypatch):
        self.scripts = [script for pair in AGENTS[framework].values() for script in pair]
        super().__init__(
            folder,
            environment__factory="",
            environment__agent=f"{FAKES}/frameworks/{framework}.py:play",
            environment__python=str(agent_frameworks()),
            environment__options__names=list(AGENTS[framework]),
            environment__error_reward="lowest",
            environment__max_turns=6,
            environment__max_episode_tokens=1000,
            rl__groups_per_step=len(AGENTS[framework]),
            rl__samples_per_prompt=2,
            rollout__max_prompt_tokens=12000,
            rollout__max_response_tokens=2000,
        )
        self.model, self.seen, self.waiting, self.holds = ScriptedServing(), [], set(), True
        self.episodes = {}
        monkeypatch.setattr(Replies, "generate", lambda *args: self._generate(*args))

    async def _generate(self, replies, episodes):
        """Holds each episode of several replies before its last one."""
        numbers = [2 * replies._prompt.index + each.index for each in episodes]
        self.episodes.update(zip(numbers, episodes, strict=True))
        last = [len(self.scripts[n].replies) - 1 for n in numbers]
        if episodes[0].replies in last and episodes[0].replies:
            self.waiting.update(numbers)
            await until(lambda: not self.holds, timeout_s=300)
        return [self._reply(self.scripts[n], e) for n, e in zip(numbers, episodes, strict=True)]

    def _reply(self, script, episode):
        guards = "You are the guard." in self.codec.tokenizer.decode(episode.input_ids())
        whole = reply_ids(self.codec, script.guard if guards else script.replies[episode.replies])
        ids, version = whole[: episode.max_reply_tokens], self.model.served.number
        self.seen.append(episode.input_ids() + ids)
        reason, n = "stop" if ids == whole else "length", len(ids)
        return Sample(ids, [-0.5] * n, [version] * n, reason, "engine", version, version)


@pytest.mark.parametrize("framework", AGENTS)
async def test_every_episode_is_scored_and_survives_its_worker(framework, tmp_path, monkeypatch):
    for name, value in NO_SERVICES.items():
        monkeypatch.setenv(name, value)
    job = ScriptedJob(tmp_path, framework, monkeypatch)
    longer = {n for n, script in enumerate(job.scripts) if script.rows and script.replies[1:]}
    single = [n for n, script in enumerate(job.scripts) if not script.replies[1:]]
    async with job.running() as host:
        await until(lambda: job.waiting >= longer, timeout_s=300)
        # Nothing holds these, and a kill would replace the error with which one of them ends.
        await until(
            lambda: all(n in job.episodes and job.episodes[n].over for n in single), timeout_s=300
        )
        for worker in names.find(tmp_path, names.PLAYING):
            os.kill(worker.pid, signal.SIGKILL)
        job.holds = False
        batch = await host.batch(200)

    recoveries = [event for event in host.kinds("partial") if event["phase"] == "recover"]
    assert [event["cause"] for event in recoveries if event["recovery"] != "replay"] == []
    assert len(recoveries) >= len(longer)

    played = map(json.loads, (tmp_path / "transcripts.jsonl").read_text().splitlines())
    played = sorted(played, key=lambda episode: (episode["group"], episode["sample"]))
    for script, episode in zip(job.scripts, played, strict=True):
        assert episode["outcome"] == script.outcome and script.error in episode["error"], script

    arrays = batch.arrays
    for script, trained_rows in zip(job.scripts, np.bincount(episode_of(arrays)), strict=True):
        assert script.rows in (0, trained_rows), script
    assert np.isfinite(arrays["rewards"]).all()
    assert (np.sign(arrays["advantages"]) == 1 - 2 * (episode_of(arrays) % 2)).all()
    trained = [
        tokens[:end]
        for tokens, mask in zip(rows(batch), rows(batch, "loss_mask"), strict=True)
        for end, here, after in zip(count(1), mask, [*mask[1:], 0])
        if here and not after
    ]
    assert sorted(trained) == sorted(job.seen)
