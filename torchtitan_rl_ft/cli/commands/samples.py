"""`torchtitan samples`: shows what the model has written."""

from __future__ import annotations

import argparse
import bisect
import re
import statistics
from collections.abc import Iterator
from pathlib import Path

import msgspec

from torchtitan_rl_ft.base.events.json_text import parse, text_of
from torchtitan_rl_ft.base.events.metric_rows import read_metrics
from torchtitan_rl_ft.base.host.stderr import say
from torchtitan_rl_ft.base.host.terminal import printable
from torchtitan_rl_ft.base.run_folder import RunFolder
from torchtitan_rl_ft.config.errors import ConfigError
from torchtitan_rl_ft.config.resolve import Resolved
from torchtitan_rl_ft.reports import responses
from torchtitan_rl_ft.reports.missing import missing_text
from torchtitan_rl_ft.reports.response_text import response_lines
from torchtitan_rl_ft.reports.responses import KeptResponse
from torchtitan_rl_ft.rollout.evaluation.series import stored_figures

KEY = "observability.responses_mb"


def main(folder: RunFolder, args: argparse.Namespace) -> None:
    """Raises ConfigError, OSError."""
    if not (folder.resolved_config.exists() or folder.responses.exists()):
        raise ConfigError(f"{folder.path} is not a run folder: name the job.dump_folder of a job")
    if args.count is not None and args.count < 1:
        raise ConfigError("--count must be at least 1")
    pattern, matches = _pattern(args), 0
    searches = args.row is not None or pattern is not None
    filters = searches or args.set is not None
    for title, kept in _sources(folder, args, searches):
        found = [
            each
            for each in kept
            if args.row in (None, str(each.row)) or f"/{each.origin}".endswith(f"/{args.row}")
            if args.set in (None, each.set)
            if pattern is None or pattern.search(each.response)
        ]
        if not found:
            continue
        best, worst = responses.best_and_worst(found, args.count or (1 if searches else 3))
        shown = [("best", each) for each in best] + [("worst", each) for each in reversed(worst)]
        if args.all or (args.json and not args.count):
            found.sort(key=lambda each: responses.rank(each.reward, each.sample, each.group))
            shown = [(f"#{i}", each) for i, each in enumerate(found, 1)]
        if args.json:
            lines = (text_of(each.without_thumbnails()) for _, each in shown)
            print(",\n" if matches else "[\n", ",\n".join(lines), sep="", end="")
        else:
            print("\n" * bool(matches) + f"{title}: {_describe(kept, found, len(shown), filters)}")
            print(*_set_lines(found), sep="", end="")
            for label, each in shown:
                print("", *response_lines(each, label, full=args.full, around=pattern), sep="\n")
        matches += len(found)
    if args.json:
        print("\n]" if matches else "[]")
    elif not matches:
        print("no kept response matches")


def _pattern(args: argparse.Namespace) -> re.Pattern[str] | None:
    if args.search is not None:
        return re.compile(re.escape(args.search), re.IGNORECASE)
    try:
        return None if args.regex is None else re.compile(args.regex)
    except re.error as e:
        raise ConfigError(f"--regex {args.regex}: {e}; --search takes plain text") from None


def _describe(
    kept: list[KeptResponse], found: list[KeptResponse], shown: int, filters: bool
) -> str:
    text = f"{len(found)} of {len(kept)} responses match" if filters else f"{len(kept)} responses"
    rewards = [each.reward for each in found if each.reward is not None]
    if rewards:
        text += f", mean reward {statistics.fmean(rewards):.3f}"
    if len(rewards) < len(found):
        text += f", {len(found) - len(rewards)} unscored"
    if len(kept) < kept[0].batch_size:
        text += f"; only {len(kept)} of its {kept[0].batch_size} are kept ({KEY})"
    return text + "; --all shows each" * (shown < len(found))


def _set_lines(found: list[KeptResponse]) -> Iterator[str]:
    names = sorted({each.set for each in found if each.set})
    for name in names if names[1:] else ():
        own = [each for each in found if each.set == name]
        rewards = [each.reward for each in own if each.reward is not None]
        mean = f", mean reward {statistics.fmean(rewards):.3f}" if rewards else ""
        yield printable(f"  --set {name}: {len(own)} responses{mean}") + "\n"


def _sources(
    folder: RunFolder, args: argparse.Namespace, all_steps: bool
) -> Iterator[tuple[str, list[KeptResponse]]]:
    """The responses to choose from, step by step, each with a title."""
    steps, dropped = responses.kept_steps(folder), responses.dropped_file(folder)
    nothing_else = not steps and args.step is None and not args.eval
    if args.dropped or (nothing_else and dropped.exists()):
        kept = [each for each in _read(dropped) if args.step in (None, each.step)]
        if kept:
            yield f"some groups that were dropped from step {kept[0].step}", kept
    elif args.eval or (nothing_else and folder.latest_evaluation.exists()):
        if not args.eval:
            say(f"showing an evaluation, because {_why_none(folder)}")
        names = (path.stem[5:] for path in folder.evaluation(0).parent.glob("step-*.json"))
        steps = sorted(map(int, filter(str.isdecimal, names)))
        if not steps:
            raise ConfigError(f"{folder.path} has no evaluation: leave out --eval")
        for step in _chosen(steps, args.step, all_steps, "no evaluation"):
            path = folder.evaluation(step)
            found = stored_figures(path)
            if found.get("incomplete"):
                missing = missing_text(found["missing_samples"], found["samples"], found["error"])
                say(f"warning: the evaluation of step {step} is incomplete: {missing}")
            yield f"evaluation of step {step}", _answers(path, step)
    elif steps:
        for step in _chosen(steps, args.step, all_steps, "no kept responses"):
            yield f"step {step}", _read(responses.step_file(folder, step))
    else:
        raise ConfigError(_why_none(folder))


def _chosen(steps: list[int], step: int | None, all_steps: bool, lack: str) -> list[int]:
    if step is None:
        return steps if all_steps else steps[-1:]
    if step not in steps:
        at = bisect.bisect(steps, step)
        nearest = " or ".join(f"--step {n}" for n in steps[max(0, at - 1) : at + 1])
        raise ConfigError(f"step {step} has {lack}; the nearest is {nearest}")
    return [step]


def _read(path: Path) -> list[KeptResponse]:
    damaged: list[Path] = []
    kept = list(responses.read_responses(path, damaged.append))
    if damaged or (not kept and path.exists()):
        say(f"warning: {path} is damaged; {len(kept)} of its responses are readable")
    return kept


def _answers(path: Path, step: int) -> list[KeptResponse]:
    try:
        lines = [line for line in parse(path.read_bytes())["answers"] if "response" in line]
        for i, line in enumerate(lines, 1):
            origin = line.setdefault("origin", f"answer {i}")
            reason = {True: "length", False: "stop"}.get(line.get("truncated"))
            line.update(step=step, row=responses.row_number(origin, i), finish_reason=reason)
        return msgspec.convert(lines, list[KeptResponse])
    except (ValueError, KeyError, TypeError, AttributeError, msgspec.ValidationError) as e:
        say(f"warning: {path} is damaged: {e}")
        return []


def _why_none(folder: RunFolder) -> str:
    job = Resolved.read(folder.path, only_to_look=True).sections
    if not job.observability.responses_mb:
        why = f"{KEY} is 0"
    elif job.rollout.load_debug_rollout_data:
        why = "its job trains on dumps, which hold them"
    elif next(read_metrics(folder.metrics), None):
        why = "none are stored for its steps so far, so they begin when the run resumes"
    else:
        why = "it has not trained a step"
    episodes = f". Its last episodes are in {folder.transcripts}" * folder.transcripts.exists()
    return f"{folder.path} has no training responses: {why}{episodes}"
