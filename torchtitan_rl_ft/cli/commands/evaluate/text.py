"""Words the figures of `torchtitan eval`."""

from __future__ import annotations

import re
import shlex
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from torchtitan_rl_ft.config.resolve import Resolved
from torchtitan_rl_ft.reports.missing import missing_text

MOSTLY = 0.9


def verdict(found: dict[str, Any], job: Resolved) -> str:
    """Whether training `job` on such responses would teach the model anything."""
    rl, flat = job.sections.rl, found["no_signal"]
    if found["incomplete"]:
        return "none, because the evaluation is incomplete: fix the error, and evaluate again"
    if found["reward/mean"] is None or found["failed_samples"] == found["samples"]:
        return "no response got a score; see the warnings"
    if rl.mask_truncated and found["truncated"] == 1:
        return "this task can teach nothing: rl.mask_truncated leaves out every response"
    if rl.teacher or rl.advantage_function:
        key = "rl.teacher" if rl.teacher else "rl.advantage_function"
        return f"with {key}, equal rewards may teach the model too"
    if flat is None:
        return "the signal is unknown, because it takes several responses to a prompt"
    if flat < MOSTLY:
        differs = "the accuracy differs" if found["only_shaping"] else "rewards differ"
        return f"this task can teach the model: {differs} in {1 - flat:.0%} of the groups"
    remedy = "try partial credit, easier prompts or a stronger model"
    if found["only_shaping"]:
        remedy = 'try easier prompts or a stronger model, or set rl.judge_by = "sum" to count '
        remedy += "partial credit"
    if (found["accuracy"] or 0) >= MOSTLY:
        remedy = "try harder prompts"
    elif found["truncated"] > 0.5:
        remedy = f"raise rollout.max_response_tokens, or {remedy}"
    what, groups = ("nothing", "every group") if flat == 1 else ("little", "most groups")
    equal = "rewards are equal"
    if found["only_shaping"]:
        what, equal = f"{what} but the shaping", "the accuracy is equal"
    return f"these prompts can teach the model {what}: {equal} in {groups}; {remedy}"


def missing(found: dict[str, Any]) -> str:
    return missing_text(found["missing_samples"], found["samples"], found["error"])


def render(found: dict[str, Any], out: Path | None) -> str:
    rows = [("model", found["model"])]
    for name, figures in found.get("sets", {"": found}).items():
        rows += [("", ""), ("set", name)] if name else []
        rows += _rows(figures)
    rows.append(("verdict", found["verdict"]))
    written = found.get("pass_rates")
    if written:
        rows += _written(written, is_mixture="sets" in found)
    command = f"torchtitan samples {shlex.quote(str(out or 'DIR'))}"
    rows.append(("responses", command if out else f"add --out DIR, then run `{command}`"))
    return "\n".join(f"{label:<11}{value}".rstrip() for label, value in rows)


def _written(found: dict[str, Any], is_mixture: bool) -> Iterator[tuple[str, str]]:
    counts = "{never} never pass, {sometimes} sometimes, {always} always, {unrated} have no rate"
    yield "pass rates", ("{rows} rows in {path}: " + counts).format_map(found)
    if is_mixture:
        yield "", "to train on some, give a set its subfolder as path, and pass_rate = [0.1, 0.9]"
    else:
        yield "", "to train on some, name them in data.path and set data.pass_rate = [0.1, 0.9]"
    if found["held_out"]:
        yield "", f"that job holds out the same {found['held_out']} prompts"


def _rows(found: dict[str, Any]) -> Iterator[tuple[str, str]]:
    def say(form: str) -> str:
        return form.format_map(found)

    kind = "training" if found["split"] == "train" else "held-out"
    long = say(", without {too_long} that are too long") if found["too_long"] else ""
    yield "prompts", f"{found['prompts']} {kind} prompts{long}"
    if found["incomplete"]:
        yield "incomplete", missing(found)
    drawn = "{samples_per_prompt} each, at temperature {temperature:g}, top_p {top_p:g}, top_k "
    yield "sampling", say(drawn + "{top_k}") if found["temperature"] else "1 each, greedy"
    if found["reward/mean"] is not None and "rewards/no_reward/mean" not in found:
        error = "" if found["reward_stderr"] is None else " +- {reward_stderr:.3f} (standard error)"
        yield "reward", say("{reward/mean:.3f}" + error + ", from {reward/min:g} to {reward/max:g}")
        for name in re.findall(r"^rewards/([^/\n]+)/failed$", "\n".join(found), re.MULTILINE):
            mean, failed = found.get(f"rewards/{name}/mean"), found[f"rewards/{name}/failed"]
            score = "no score" if mean is None else f"{mean:.3f}"
            yield "", f"{name}: {score}" + f", failed {failed} times" * bool(failed)
        passes = (f"{key} {value:.1%}" for key, value in found.items() if key.startswith("pass@"))
        some = found["pass_prompts"] < found["prompts"]
        yield "pass@k", ", ".join(passes) + say(", on {pass_prompts} of {prompts} prompts") * some
        rule = "an accuracy of 1" if found["pass_reward"] is None else "a reward >= {pass_reward:g}"
        yield "", say(f"a pass is {rule}; --pass-reward sets another")
    if found["tokens/mean"] is not None:
        yield (
            "length",
            say("mean {tokens/mean:.1f} tokens, median {tokens/median:g}, max {tokens/max}"),
        )
        yield "truncated", say("{truncated:.1%}, with a limit of {max_response_tokens} tokens")
    if found["no_signal"] is not None:
        equal = "rewards or equal accuracy" if found["only_shaping"] else "rewards"
        yield "no signal", say("{no_signal:.1%} of {groups} groups have equal ") + equal
    penalized = found["failed_samples"] - found["missing_samples"]
    if penalized:
        yield "failed", f"{penalized} of {found['samples']} responses, which count as wrong"
    if found["declined_samples"]:
        yield "unscored", say("{declined_samples} of {samples} responses, which are left out")
