"""Opens a job's inputs as the rollout role does, for `preview`, `check` and `run`.

Each command goes as far as it can afford:

    check_data     `run`: the rows and the prompts, without the user's rewards or environment
    check_inputs   `check`: also scores a reference answer, or plays it as an episode
    preview        `preview`: does so with the user's replies, and returns all that it has seen

Nothing here writes to the run folder, or moves a run's position in its data.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import statistics
import sys
import tempfile
from collections.abc import Awaitable, Callable, Generator, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any, NoReturn

from torchtitan_rl_ft.base.host.stderr import say
from torchtitan_rl_ft.base.host.terminal import printable
from torchtitan_rl_ft.config.derived.converted_model import converted_preview
from torchtitan_rl_ft.config.derived.set_rewards import set_rewards
from torchtitan_rl_ft.config.errors import ConfigError
from torchtitan_rl_ft.config.resolve import Resolved
from torchtitan_rl_ft.config.sections.rl import NUMBERED_ROWS
from torchtitan_rl_ft.job.preflight import preview_episode
from torchtitan_rl_ft.job.preflight.findings import Warn
from torchtitan_rl_ft.job.preflight.input_checks import applying
from torchtitan_rl_ft.job.preflight.input_checks.opened import MEASURED_ROWS, Inputs
from torchtitan_rl_ft.job.preflight.input_checks.probe_texts import open_tag
from torchtitan_rl_ft.job.preflight.input_checks.rewards import (
    WrongReward,
    check_advantages,
    check_reward,
    check_reward_in_worker,
    opened_rewards,
)
from torchtitan_rl_ft.job.preflight.rules.evaluation import require_context
from torchtitan_rl_ft.job.preflight.table import IMAGES, PROMPTS, SETTINGS, WARNINGS
from torchtitan_rl_ft.job.resuming import border_of, earlier_job
from torchtitan_rl_ft.models.images.marks import MARK, marks_in
from torchtitan_rl_ft.models.images.packs import ImageLost
from torchtitan_rl_ft.models.tiny import make_tiny_model
from torchtitan_rl_ft.rollout import plugins
from torchtitan_rl_ft.rollout.environment_episode import EnvironmentEpisode
from torchtitan_rl_ft.rollout.episode import Episode
from torchtitan_rl_ft.rollout.judges import Judges
from torchtitan_rl_ft.rollout.judging import Scorer, open_environment
from torchtitan_rl_ft.rollout.settings import load_codec
from torchtitan_rl_ft.task.chat import run_date
from torchtitan_rl_ft.task.chat.stop_strings import decode
from torchtitan_rl_ft.task.data.opening import naming_set
from torchtitan_rl_ft.task.data.records import DataNotFound
from torchtitan_rl_ft.task.data.rendering import ModelCannotSee
from torchtitan_rl_ft.task.plugins.load_errors import load_error
from torchtitan_rl_ft.task.plugins.loading import describe_error
from torchtitan_rl_ft.task.plugins.protocols import (
    DataSource,
    PluginContext,
    Prompt,
    Response,
    describe_prompt,
)
from torchtitan_rl_ft.task.rewards.questions import answering
from torchtitan_rl_ft.task.rewards.weighted import Judged, WeightedRewards

Replies = Callable[[Inputs], Sequence[str]]
"""Returns the replies to the first prompt of one set."""


def preview(resolved: Resolved, replies: Sequence[str], warn: Warn) -> dict[str, Any]:
    """Return the object that `torchtitan preview --json` prints.

    It describes the data and its first prompt, and has the scores of `replies` if there are any.
    With an environment, the replies play one episode. Raises ConfigError.
    """
    with opened(resolved) as inputs:
        if resolved.sections.environments:
            found = _run(inputs, warn, _episodes(inputs, lambda _: replies, warn, replays=True))
            turns = max(len(each.get("turns", ())) for each in found.get("sets", [found]))
            preview_episode.warn_of_lost_replies(inputs.codec, replies, turns, warn)
            _warn_of_repeated_tag(inputs, found["prompt"], replies, warn)
            return found
        found = _facts(inputs, warn)
        _warn_of_repeated_tag(inputs, found["prompt"], replies[-1:], warn)
        if replies[1:]:
            warn("the job has no environment, so only the last --response is scored")
        if replies:
            return _with_scores(inputs, found, lambda _: replies, warn)
        try:
            asyncio.run(check_reward_in_worker(inputs, warn))
        except WrongReward:
            raise
        except ConfigError as e:  # the data can be previewed before the reward works
            warn(f"the reward was not checked: {e}")
        return found


def _run(inputs: Inputs, warn: Warn, scoring: Awaitable[dict[str, Any]]) -> dict[str, Any]:
    """Run `scoring` with stand-ins for the judges, and add what the rewards have asked each judge
    to its result."""
    judges = Judges(inputs.resolved, warn)

    async def score() -> dict[str, Any]:
        async with answering(judges.answer, judges.complete):
            return await scoring

    found = asyncio.run(score())
    if judges.unanswered:
        found |= {"judge_prompts": judges.unanswered, "reward": None}
        for each in found.get("sets", ()):  # a function that lacks a score may have asked one
            if any(term["reward"] is None for term in each.get("rewards", {}).values()):
                each |= {"judge_prompts": judges.unanswered, "reward": None}
    return found


def _warn_of_repeated_tag(inputs: Inputs, prompt: str, replies: Sequence[str], warn: Warn) -> None:
    """Warn of a given reply that opens the tag which the prompt has already opened."""
    tag = open_tag(inputs.codec, prompt)
    if tag and any(reply.lstrip().startswith(tag) for reply in replies):
        warn(
            f"the prompt already opens {tag}, so the model's responses start after it; remove "
            "it from --response to see the reward that they get"
        )


def check_inputs(resolved: Resolved, warn: Warn) -> str:
    """Open the data and score each set's first reference answer, as the one reply of an episode if
    there is an environment. Returns a line for the user, and one more for each set of a mixture.
    Raises ConfigError."""
    with opened(resolved, may_be_missing=True) as inputs:
        responses = {name: _reference(view)[0] for name, view in inputs.by_set.items()}
        plays = resolved.sections.environments
        found = (
            _run(inputs, warn, _episodes(inputs, _reference, warn))
            if plays
            else _facts(inputs, warn)
        )
        _require_usable_prompts(inputs, found)
        plugins.load_filter(resolved.sections.rl.filter, inputs.context)
        check_advantages(inputs, warn)
        if not plays:
            found = _with_scores(inputs, found, _reference, warn)
    for each in found.get("sets", [found]):
        if each.get("error") and each["outcome"] != "failed":  # which has had its warning
            warn(printable(each["error"]))

    def scored(name: str, facts: dict[str, Any], reset: str = "") -> str:
        response = f"the response {responses[name][:60]!r} to the first prompt{reset}"
        return f"{response} gets reward {describe_total(facts)}"

    if "sets" not in found:
        reset = (
            f" ({len(found['prompt_ids'])} tokens; tools: {describe_tools(found)})" if plays else ""
        )
        return f"data: {describe_rows(found)}; {scored('', found, reset)}"
    lines = (f"  {s['name']}: {describe_set(s)}; {scored(s['name'], s)}" for s in found["sets"])
    return "\n".join([f"data: {describe_rows(found)}", *lines])


def _reference(inputs: Inputs) -> list[str]:
    """The first prompt's reference answer, as a reply."""
    answer = inputs.prompts(1)[0].answer
    answer = answer[0] if answer and isinstance(answer, list) else answer
    return ["I do not know." if answer is None else str(answer)]


def _with_scores(
    inputs: Inputs, found: dict[str, Any], replies: Replies, warn: Warn
) -> dict[str, Any]:
    """Add the score of the last reply to each set's first prompt, in a job without environment."""

    async def score() -> dict[str, Any]:
        scores = []
        async with opened_rewards(inputs, warn) as rewards:
            for view in inputs.by_set.values():
                scores.append(await _plain_reward(view, rewards, replies(view)[-1]))
            await check_reward(inputs, rewards, warn)
        return _joined(found, scores)

    return _run(inputs, warn, score())


async def _plain_reward(inputs: Inputs, rewards: WeightedRewards, reply: str) -> dict[str, Any]:
    """Score a reply to the first prompt of a set without an environment."""
    ids = inputs.codec.encode_prompt(inputs.prompts(1)[0].text)
    return await _reward(inputs, rewards, inputs.codec.as_sampled(reply, ids))


def _joined(found: dict[str, Any], by_set: Sequence[dict[str, Any]]) -> dict[str, Any]:
    """Add facts about each set's first prompt. Those of the first set also stand for the job."""
    if "sets" in found:
        found = found | {"sets": [a | b for a, b in zip(found["sets"], by_set, strict=True)]}
    return found | by_set[0]


def check_data(resolved: Resolved, warn: Warn) -> None:
    """Refuse bad data before a run downloads weights or starts a role. This calls none of the
    user's code, which is left to the rollout role. Raises ConfigError."""
    with opened(resolved) as inputs:
        _require_usable_prompts(inputs, _facts(inputs, warn))


def _require_usable_prompts(inputs: Inputs, found: dict[str, Any]) -> None:
    """Refuse data in which even the shortest prompt is too long."""
    tokens = found["prompt_tokens"]
    if (found["rows"] or "tools" in found) and tokens["min"] > tokens["limit"]:
        raise ConfigError(
            f"the prompts are too long ({tokens['min']} to {tokens['max']} tokens): "
            f"{inputs.length_remedy()}"
        )


@contextlib.contextmanager
def opened(resolved: Resolved, *, may_be_missing: bool = False) -> Generator[Inputs]:
    """Open the job's tokenizer and its source of prompts, without writing to the run folder.

    Plug-ins print to stderr meanwhile. With `may_be_missing`, the tiny model's tokenizer stands in
    for a model that is not on this machine. Raises ConfigError.
    """
    with tempfile.TemporaryDirectory() as scratch, contextlib.redirect_stdout(sys.stderr):
        folder = converted_preview(resolved, Path(scratch), required=not may_be_missing)
        stand_in = may_be_missing and not folder.exists()
        if stand_in:
            folder = make_tiny_model(Path(scratch) / "stand-in", 0)
        codec = load_codec(resolved, folder)
        if not stand_in:
            require_context(resolved, folder)
        context = PluginContext(resolved.sections.rl.seed, codec.tokenizer, folder)
        continues = resolved.sections.recovery.auto_continue_train
        run_date.load(resolved.run_folder.path, record=False)
        try:
            border = border_of(resolved) if continues else None
            source = plugins.open_source(
                resolved.sections, context, continues=continues, border=border
            )
        except ConfigError as e:
            if stand_in and isinstance(e.__cause__, ModelCannotSee):
                _refuse_without_the_model()
            raise
        drawn = () if resolved.sections.data.has_rows else _first_batch(resolved, source)
        inputs = Inputs(
            resolved, context, codec, source, drawn, stand_in, earlier=earlier_job(resolved)
        )
        applying.require(inputs, say, IMAGES)
        if inputs.dataset and not stand_in:
            inputs.dataset.require_used_columns()
        try:
            yield inputs
        except ImageLost as e:
            raise ConfigError(str(e)) from e


def _refuse_without_the_model() -> NoReturn:
    """Raise the ConfigError of missing data, which a plan for another host excuses."""
    try:
        raise DataNotFound("the data's images need the model, which is not here")
    except DataNotFound as e:
        raise ConfigError(str(e)) from e  # callers excuse this cause


async def _episodes(
    inputs: Inputs, replies_of: Replies, warn: Warn, *, replays: bool = False
) -> dict[str, Any]:
    """Play the first prompt of each set that has an environment, and score those of all sets."""
    played: dict[str, tuple[EnvironmentEpisode, str | None]] = {}
    async with open_environment(
        inputs.resolved, inputs.context, inputs.codec, warn, waits=False
    ) as environments:
        assert environments is not None
        for name, environment in environments.by_set.items():
            view = inputs.by_set[name]
            replies = replies_of(view)
            with naming_set(name):
                episode = await preview_episode.play(view, environment, replies)
            repeats = replays and replies and environment.pool.recovery == "replay"
            end = episode.state.end
            if end and end.outcome == "failed":
                repeats = False
                warn(printable(preview_episode.UNCHECKED + end.error))
            played[name] = episode, await preview_episode.replay(episode, warn) if repeats else None
    starts = {name: each.state.start for name, (each, _) in played.items() if each.state.start}
    found = _facts(replace(inputs, starts=starts), warn)
    by_set: dict[str, dict[str, Any]] = {name: {} for name in inputs.by_set}
    for name in played:
        by_set[name]["tools"] = starts[name].tools if name in starts else []
    if any(map(replies_of, inputs.by_set.values())):
        async with opened_rewards(inputs, warn, environments.rewards) as rewards:
            for name, view in inputs.by_set.items():
                if name not in played:
                    by_set[name] |= await _plain_reward(view, rewards, replies_of(view)[-1])
                    continue
                episode, difference = played[name]
                by_set[name] |= preview_episode.episode_facts(view, episode, replies_of(view))
                by_set[name] |= {"replay_difference": difference}
                by_set[name] |= await _reward(view, rewards, episode.response(), episode)
            if len(played) < len(by_set):
                await check_reward(inputs, rewards, warn)
    return _joined(found, list(by_set.values()))


def _facts(inputs: Inputs, warn: Warn) -> dict[str, Any]:
    """Check the prompts, and return what `preview` shows about the data, apart from scores."""
    applying.require(inputs, warn, SETTINGS, PROMPTS, WARNINGS)
    rl, rollout = inputs.resolved.sections.rl, inputs.resolved.sections.rollout
    data, codec, lengths = inputs.dataset, inputs.codec, inputs.lengths
    (first,) = inputs.prompts(1)
    text, ids = first.text, codec.encode_prompt(first.text)
    start = inputs.start
    if start:
        text, ids = "\n\n".join(str(m.get("content")) for m in start.messages), start.prompt_ids
    sees, sets = bool(codec.images(text)), _set_facts(inputs)
    unknown = codec.unknown_tokens(MARK.sub("", text) if sees else text)
    return (
        {
            "rows": None if data is None else data.rows,
            "asking_rows": 0 if data is None else data.asking_rows,
            "eval_prompts": sum(each["prompts"] for each in sets),
            "eval_sets": sets,
            "steps": inputs.resolved.get("training.steps"),
            "epochs": rl.epochs,
            "source": rl.data_source if data is None else data.description,
            # Decoded, the toy model's prompts would be little but its unknown token.
            "prompt": text if unknown or sees else decode(codec.tokenizer, ids),
            "prompt_ids": codec.decodable(ids),
            "unknown_tokens": unknown,
            "answer": first.to_json()["answer"],
            "prompt_tokens": {
                "min": min(lengths),
                "median": statistics.median(lengths),
                "max": max(lengths + [length for length, _ in inputs.survey.long]),
                "limit": rollout.max_prompt_tokens,
                "too_long": len(inputs.survey.long),
                "measured": inputs.survey.checked,
            },
            "max_response_tokens": rollout.max_response_tokens,
        }
        | _image_facts(inputs)
        | _mixture_facts(inputs)
    )


def _mixture_facts(inputs: Inputs) -> dict[str, Any]:
    """Describe each set of `data.sets`, with its first prompt."""
    if not (inputs.dataset and inputs.resolved.sections.data.sets):
        return {}
    rewards, sets = set_rewards(inputs.resolved.sections), []
    for name, each in inputs.dataset.sets.items():
        (first,), own = inputs.by_set[name].prompts(1), inputs.resolved.sections.of_set(name)
        sets.append(
            {
                "name": name,
                "rows": len(each.data),
                "training_rows": len(each.train_rows),
                "share": inputs.dataset.shares.share(name),
                "source": each.data.describe(),
                "functions": rewards[name].specs,
                "environment": own.environment.agent
                or own.environment.factory
                or own.environment.tools,
                "prompt_limit": own.rollout.max_prompt_tokens,
                "response_limit": own.rollout.max_response_tokens,
                "prompt": first.text,
                "answer": first.to_json()["answer"],
            }
        )
    return {"sets": sets}


def _image_facts(inputs: Inputs) -> dict[str, Any]:
    """Lists the images of the first measured prompt that has any."""
    data, codec = inputs.dataset, inputs.codec
    if not (inputs.has_images and data and codec.vision):
        return {}
    prompts, unit = inputs.prompts(MEASURED_ROWS), codec.vision.unit
    prompt = next((p for p in prompts if MARK.search(p.text)), prompts[0])
    listed = [
        {
            "size": [mark.width, mark.height],
            "scaled": [image.columns * unit, image.rows * unit],
            "tokens": image.length,
        }
        for mark, image in zip(marks_in(prompt.text), codec.images(prompt.text), strict=True)
    ]
    totals = {"count": data.image_count, "bytes": data.image_bytes}
    return {"images": totals | {"row": prompt.origin, "of_row": listed}}


def _set_facts(inputs: Inputs) -> list[dict[str, Any]]:
    """Describe each evaluation set, with its first prompt."""
    config, lengths = inputs.resolved.sections, inputs.held_out_lengths
    limits = {t.name: config.of_set(t.data_set).rollout for t in config.data.evaluation_sets}
    return [
        {
            "name": each.name,
            "prompts": sum(n <= rollout.max_prompt_tokens for n in lengths[each.name]),
            "samples_per_prompt": each.samples,
            **each.sampling._asdict(),
            "max_response_tokens": rollout.response_limit(held_out=True),
            "prompt": each.prompts[0].text if each.prompts else None,
            "answer": each.prompts[0].answer if each.prompts else None,
        }
        for each in inputs.held_out
        for rollout in [limits.get(each.name, config.rollout)]
    ]


def _first_batch(resolved: Resolved, source: DataSource) -> Sequence[Prompt]:
    """Draw one step's prompts from a plug-in source, which offers no other way to see them."""
    where = resolved.where("rl.data_source")
    try:
        prompts = list(source.next(resolved.sections.rl.groups_per_step))
    except Exception as e:  # the user's code
        raise load_error(e, f"{where}: next(n) raised {describe_error(e)}") from e
    if not prompts:
        raise ConfigError(f"{where}: next(n) returned no prompts")
    return prompts


async def _reward(
    inputs: Inputs, rewards: WeightedRewards, response: Response, episode: Episode | None = None
) -> dict[str, Any]:
    """Score a response to one set's first prompt, and to that of each of its evaluation sets."""
    resolved, (prompt,) = inputs.resolved, inputs.prompts(1)
    others = [p for s in inputs.held_out if s.name and not episode for p in s.prompts[:1]]
    episode = episode or Episode(0, [], 0, inputs.codec)
    scorer = Scorer(rewards, error_reward=resolved.sections.environment.error_reward)
    judged = await scorer.score(prompt, [episode], [response])
    with naming_set(inputs.data_set):
        _require_scores(rewards, prompt, judged)
        for other in others:  # their columns may differ
            _require_scores(rewards, other, await rewards.judge(other, [response]))
    return {
        "response": response.text,
        "response_tokens": len(response.token_ids),
        "reward": None if math.isnan(judged.rewards[0]) else judged.rewards[0],
        "rewards": {
            term.name: {
                "reward": judged.scores[term.name][0].value,
                "extras": judged.scores[term.name][0].extras,
                "weight": term.weight,
                "convention": term.convention,
            }
            for term in rewards.of(prompt).terms
            if term.name in judged.scores
        },
    }


def _require_scores(rewards: WeightedRewards, prompt: Prompt, judged: Judged) -> None:
    """Raise ConfigError if any function has failed on the response."""
    problems = [
        f"reward {term.spec} failed on {describe_prompt(prompt)}: {score.error}"
        for term in rewards.of(prompt).terms
        for score in judged.scores.get(term.name, ())
        if score.error
    ]
    if problems:
        raise ConfigError(problems)


def describe_rows(found: dict[str, Any]) -> str:
    """Summarize the training and evaluation data of `preview`'s object in one line."""
    source = "numbered rows" if found["source"] == NUMBERED_ROWS else "a plug-in"
    rows = source if found["rows"] is None else f"{found['rows']:,} rows"
    rows += f" with {found['images']['count']:,} images" if "images" in found else ""
    sets = ", ".join(f"{s['name']} {s['prompts']}" for s in found["eval_sets"] if s["name"])
    text = f"{rows}, {found['eval_prompts']} prompts for evaluation" + (sets and f" ({sets})")
    asking = found["asking_rows"]
    if asking:
        text += f"; not training on {asking:,} rows that ask an evaluation question"
    return text


def describe_set(facts: dict[str, Any]) -> str:
    return "{share:.1%} of the prompts, from {training_rows:,} of {rows:,} rows".format(**facts)


def describe_reward(reward: float | None) -> str:
    return "none (unscored)" if reward is None else f"{reward:g}"


def describe_total(found: dict[str, Any]) -> str:
    if "judge_prompts" in found:
        return "unknown (a judge answers only in a running job)"
    return describe_reward(found["reward"])


def describe_tools(found: dict[str, Any]) -> str:
    names = (tool.get("function", tool)["name"] for tool in found["tools"])
    return printable(", ".join(names)) or "none"
