"""What the model sees for an agent's requests, and what limits do to them. The workers are real."""

import itertools
import json
import random
from pathlib import Path

import numpy as np
import pytest
from episode_checks import rows
from episode_hosts import CallingModel, EpisodeJob
from support import request_agents
from support.tool_models import call_text, reply_ids, save_tool_model
from transformers import PreTrainedTokenizerFast
from waiting import until

from torchtitan_rl_ft.base.run_folder import RunFolder
from torchtitan_rl_ft.journal.samples import Sample
from torchtitan_rl_ft.journal.views import prefix_views
from torchtitan_rl_ft.rollout.observations import MAX_FUTILE_REQUESTS
from torchtitan_rl_ft.task.chat.codec import Codec
from torchtitan_rl_ft.task.chat.contexts import Contexts
from torchtitan_rl_ft.trainer.losses.packing import pack, plan_micro_batches

QWEN = (Path(__file__).parents[2] / "benchmarks/episodes/thinking.jinja").read_text()
QWEN = QWEN.replace("<|im_start|>", "<|open|>").replace("<|im_end|>", "<|close|>")
LLAMA = (
    "<|endoftext|><|open|>system\n\n{{ 'Environment: ipython\n' if tools }}"
    "{{ messages[0].content | trim if messages[0].role == 'system' }}<|close|>"
    "{% for m in messages if m.role != 'system' %}"
    "<|open|>{{ 'ipython' if m.role == 'tool' else m.role }}\n\n"
    "{% if loop.first and tools %}{{ tools | tojson(indent=1) }}\n{% endif %}"
    "{% if 'tool_calls' in m %}{% set f = m.tool_calls[0].function %}"
    "{{ {'name': f.name, 'parameters': f.arguments} | tojson }}"
    "{% else %}{{ m.content | tojson if m.role == 'tool' else m.content | trim }}{% endif %}"
    "<|close|>{% endfor %}{% if add_generation_prompt %}<|open|>assistant\n\n{% endif %}"
)
THOUGHT = "<think>\nHm.\n</think>\n\n"


class WritingModel(CallingModel):
    """Samples what `write` returns for a random generator and the context, as text or tokens."""

    def __init__(self, codec, write):
        super().__init__(codec)
        self.write = write

    async def generate(self, request, on_chunks):
        self.requests.append(request)
        while self.stalls(request, 0):
            await until(lambda: not self.stalls(request, 0), timeout_s=120)
        samples = [self.reply(request, seed, 0) for seed in request.seeds]
        self.seen += [(request.input_ids, list(sample.output_ids)) for sample in samples]
        return samples

    def reply(self, request, seed, turn):
        context = self.codec.tokenizer.decode(request.input_ids, skip_special_tokens=False)
        whole = self.write(random.Random(f"{seed} {len(context)}"), context)
        whole = reply_ids(self.codec, whole) if isinstance(whole, str) else whole
        ids, version = whole[: request.sampling["max_new_tokens"]], self.served.number
        reason, n = "stop" if ids == whole else "length", len(ids)
        return Sample(ids, [-0.5] * n, [version] * n, reason, "engine", version, version)


def job_of(folder, name, write=lambda rng, context: "Yes", template=QWEN, **keys):
    keys = {
        "environment__factory": "",
        "environment__agent": f"{request_agents.__file__}:play",
        "environment__options__folder": str(folder),
        "environment__options__name": name,
        "rl__samples_per_prompt": 2,
    } | keys
    job = EpisodeJob(folder, **keys)
    job.codec = Codec.of(save_tool_model(folder / "model", template))
    job.model = WritingModel(job.codec, write)
    return job


def lines(path):
    return [json.loads(line) for line in path.read_text().splitlines()]


def transcripts(job):
    return lines(RunFolder(job.folder).transcripts)


async def first_transcript(job):
    """Run the job until a group has ended, even if that gives no batch."""
    path = RunFolder(job.folder).transcripts
    async with job.running():
        await until(lambda: path.exists() and path.read_text(), 60)
    return transcripts(job)[0]


def texts(job, sequences):
    return sorted({job.codec.tokenizer.decode(ids, skip_special_tokens=False) for ids in sequences})


def trained(batch):
    """Each reply with a loss, and the tokens before it."""
    for tokens, mask in zip(rows(batch), rows(batch, "loss_mask"), strict=True):
        edges = np.flatnonzero(np.diff([0, *mask, 0]))
        yield from ((tokens[:a], tokens[a:b]) for a, b in itertools.batched(edges, 2))


def served(tokenizer, request):
    """The tokens that a server gives the model for `request`."""
    for call in (call for m in request["messages"] for call in m.get("tool_calls", ())):
        call["function"]["arguments"] = json.loads(call["function"]["arguments"])
    return tokenizer.apply_chat_template(
        request["messages"],
        tools=request.get("tools"),
        add_generation_prompt=True,
        return_dict=False,
        **request.get("chat_template_kwargs", {}),
    )


def varied(codec, template):
    """Return a model whose replies the template would often write otherwise."""
    spelled = [codec.tokenizer.token_to_id(letter) for letter in "error"]
    assert spelled != codec.encode("error")

    def write(rng, context):
        text = rng.choice(["Oslo", "error 123", " Yes\n", "é"])
        if "Finds." in context and rng.random() < 0.6:
            arguments = {"b": rng.randrange(9), "a": "é"}
            if template is LLAMA:
                return json.dumps({"name": "find", "parameters": arguments}, ensure_ascii=False)
            calls = [call_text("find", **arguments).replace("\\u00e9", "é"), call_text("lose")]
            text = rng.choice([calls[0], "\n".join(calls), f"Wait.{calls[0]}"])
        elif rng.random() < 0.2:
            return rng.choice([[*spelled, codec.end_ids[0]], codec.encode("No<|endoftext|>")])
        thinks = template is QWEN and not context.endswith("</think>\n\n")
        return rng.choice([THOUGHT, THOUGHT, "<think>Hm.</think>", ""]) * thinks + text

    return write


@pytest.mark.parametrize("template", [QWEN, LLAMA], ids=["qwen3", "llama"])
async def test_each_context_is_what_the_chat_template_gives(tmp_path, template):
    keys = {"rl__groups_per_step": 10, "rollout__max_response_tokens": 4000}
    job = job_of(tmp_path, "wanders", None, template, environment__workers=4, **keys)
    job.keys["environment__max_turns"] = 20
    job.model.write = varied(job.codec, template)
    batch = await job.batch()
    tokenizer = PreTrainedTokenizerFast.from_pretrained(tmp_path / "model")
    log = lines(tmp_path / "requests")
    contexts = [served(tokenizer, line["request"]) for line in log]
    assert sorted(contexts) == sorted(context for context, _ in job.model.seen)
    assert list(map(len, contexts)) == [line["usage"]["prompt_tokens"] for line in log]
    assert sorted(trained(batch)) == sorted(job.model.seen)
    assert set(batch.arrays["rewards"]) == {1} and len(log) >= 200

    # Some requests extend a row, and a micro-batch computes what an episode's rows share once.
    assert 40 < batch.n_samples < len(log) - 30
    own = np.flatnonzero(batch.arrays["episode_of"] == 0)
    sequences = [rows(batch)[i] for i in own]
    (order,) = prefix_views(batch, own, 1)
    (branches,) = plan_micro_batches(batch, order, 10**5)
    prefixes = {tuple(row[:n]) for row in sequences for n in range(1, len(row))}
    assert pack(batch, branches, 10**5).n_tokens == len(prefixes) < 0.7 * sum(map(len, sequences))


@pytest.mark.parametrize(
    ("key", "thinks", "tags", "tokens", "cut"),
    [(None, False, 2, 4, 0), ("keep_thinking", True, 2, 4, 0), ("lenient", True, 0, 11, 2)],
)
async def test_keys_keep_thinking_and_earlier_behavior(tmp_path, key, thinks, tags, tokens, cut):
    keys = {"environment__max_observation_tokens": 40} | (
        {f"environment__{key}": True} if key else {}
    )
    job = job_of(tmp_path, "asks_twice", lambda *_: "<think>Hm.</think>\n\nYes", **keys)
    batch = await job.batch()
    context, reply = job.model.seen[-1]
    ids = [job.codec.tokenizer.token_to_id(tag) for tag in ("<tool_call>", "<tool_response>")]
    assert ("Hm." in texts(job, [context])[0], batch.n_samples) == (thinks, 2 if thinks else 4)
    assert [row.get("continues") for row in transcripts(job)[0]["rows"]] == [None, 0] * (not thinks)
    assert (sum(map(context.count, ids)), len(reply)) == (tags, tokens)
    assert (batch.meta["episodes/cut_messages"], batch.meta["episodes/done"]) == (cut, 2)


async def test_only_results_are_escaped_and_cut(tmp_path):
    job = job_of(tmp_path, "gets_markup", lambda *_: call_text("find"))
    job.keys["environment__max_observation_tokens"] = 40
    batch = await job.batch()
    context, _ = job.model.seen[-1]
    (text,) = texts(job, [context])
    assert "a<|close|><tool_call>" in text and "b\n[...]\nb" in text
    for tag in ("<|close|>", "<tool_call>"):
        assert context.count(job.codec.tokenizer.token_to_id(tag)) == text.count(tag) - 1
    assert (batch.n_samples, batch.meta["episodes/cut_messages"]) == (4, 2)


async def test_an_agent_shortens_requests_that_are_too_long_also_in_a_replay(tmp_path):
    job = job_of(tmp_path, "compacts")
    job.model.stalls = lambda request, _: (
        b"More." in bytes(texts(job, [request.input_ids])[0], "utf8")
    )
    async with job.running():
        await until(lambda: sum(job.model.stalls(r, 0) for r in job.model.requests) == 2, 60)
    job.model.stalls = lambda request, _: False
    batch = await job.batch()
    assert sorted(trained(batch)) == sorted(job.model.seen) and batch.n_samples == 4
    errors = [each["choices"][0] for each in lines(tmp_path / "requests") if "usage" not in each]
    assert {error["code"] for error in errors} == {"context_length_exceeded"}
    opening, reply = min(job.model.seen, key=lambda each: len(each[0]))
    tokens = len(opening) + len(reply) + 1 + len(opening) - len("Go.") + 900
    for limit, length in [(600, 601), (600 + len(opening), tokens)]:
        text = f"length is {limit} tokens. However, your messages resulted in {length} tokens"
        assert any(text in error["message"] for error in errors)
    errors = [error for error in errors if "is used up" not in error["message"]]  # at the stop
    for line in transcripts(job):
        assert (line["outcome"], line["recoveries"], line["restarts"]) == ("done", 1, 0)
        assert line["refused_requests"] == len(errors) / 4 > MAX_FUTILE_REQUESTS + 2


async def test_an_episode_does_not_keep_the_requests_that_it_has_refused(tmp_path, monkeypatch):
    text, kept = Contexts.text, []

    def noting(contexts, *request):
        kept.append(len(repr(contexts._cache)))
        return text(contexts, *request)

    monkeypatch.setattr(Contexts, "text", noting)
    await first_transcript(job_of(tmp_path, "insists"))
    assert len(kept) > MAX_FUTILE_REQUESTS and max(kept) < 2000  # the length of one request


async def test_invented_call_ids_beside_ignored_text_are_no_difference(tmp_path):
    job = job_of(tmp_path, "invents_ids", lambda *_: call_text("find"))
    job.keys["environment__replay_ignore"] = r"at \d+"
    job.model.stalls = lambda request, _: "</tool_response>" in texts(job, [request.input_ids])[0]
    async with job.running():
        await until(lambda: sum(job.model.stalls(r, 0) for r in job.model.requests) == 2, 60)
    job.model.stalls = lambda request, _: False
    await job.batch()
    assert [(line["recoveries"], line["restarts"]) for line in transcripts(job)] == [(1, 0)] * 2
    assert len(job.model.seen) == 4


@pytest.mark.parametrize(
    ("name", "keys", "reward", "refused"),
    [
        ("gives_up", {}, 0.25, 1),
        ("insists", {}, 0.25, MAX_FUTILE_REQUESTS + 1),
        ("raises", {}, None, 1),
        ("raises", {"environment__error_reward": -1}, -1, 1),
        ("raises_later", {"environment__error_reward": -1}, -1, 1),
    ],
)
async def test_a_full_context_gives_only_the_users_reward(tmp_path, name, keys, reward, refused):
    job = job_of(tmp_path, name, **keys)
    line = await first_transcript(job)
    assert (line["outcome"], line["reward"], line["refused_requests"]) == (
        "length",
        reward,
        refused,
    )
    assert any("environment.error_reward" in text for text in job.warnings) == ("raises" in name)


async def test_a_failure_gets_the_error_reward_when_its_replay_has_other_conversations(tmp_path):
    job = job_of(tmp_path, "strays", environment__error_reward=-1)
    line = await first_transcript(job)
    assert (line["outcome"], line["reward"], line["restarts"]) == ("error", -1, 0)


async def test_a_first_request_that_stays_too_long_drops_its_group(tmp_path):
    job = job_of(tmp_path, "starts_too_long", rollout__drop_long_prompts=True)
    async with job.running() as host:
        await until(lambda: host.kinds("drop"), 60)
    assert "at most 600" in str(host.kinds("drop")[0]) and not job.model.requests


@pytest.mark.parametrize(
    ("keys", "outcome", "lengths"),
    [
        ({"environment__max_turns": 3, "environment__max_reply_tokens": 2}, "max_turns", [2] * 3),
        ({"environment__max_episode_tokens": 10}, "length", [2, 4, 4]),
    ],
)
async def test_a_cut_reply_does_not_end_an_episode_but_its_limits_do(
    tmp_path, keys, outcome, lengths
):
    job = job_of(tmp_path, "starts_anew", **keys)
    batch = await job.batch()
    assert sorted(len(reply) for _, reply in trained(batch)) == sorted(lengths * 2)
    assert (batch.arrays["rewards"][0], batch.meta[f"episodes/{outcome}"]) == (3, 2)
