"""The section on multi-turn episodes."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from statistics import fmean

from benchmarks.common.learning.record import Run, stored_runs
from benchmarks.episodes import figures
from benchmarks.episodes.figures import CORRECT, KINDS, UNTRAINED, part
from benchmarks.episodes.probes import CALL_S, PASS_S, REPLY_TOKENS, TURNS
from benchmarks.sections.result import Result
from benchmarks.sections.text import count, markdown_table, span
from benchmarks.sections.versus_trl import NAMES, SETTING
from benchmarks.versus_trl.figures import throughput

Row = dict[str, object]


def tables(runs: Mapping[str, Run]) -> dict[str, str]:
    """Of the parts that were measured."""
    parts = {"repeats": _repeats(runs), "speed": _speed(runs), "learning": _learning(runs)}
    return {
        name: "\n".join(markdown_table(list(rows[0]), [list(row.values()) for row in rows]))
        for name, found in parts.items()
        if (rows := list(found))
    }


def _mean_and_range(values: Sequence[float]) -> str:
    mean, extremes = f"{fmean(values):.1f}", span(values, ".1f")
    return mean if mean == extremes else f"{mean} ({extremes})"


def _repeats(runs: Mapping[str, Run]) -> Iterator[Row]:
    for recovery, run in part(runs, "repeats").items():
        for role, kills in figures.by_role(run).items():
            restart = (f"{fmean(figures.percents(kills, kind, 'restart')):.0f}" for kind in KINDS)
            yield {
                "recovery": recovery,
                "killed": role,
                "trials": len(kills),
                "episodes affected": span((kill.episodes for kill in kills), "d"),
                "tokens repeated, %": _mean_and_range(figures.percents(kills, "tokens")),
                "tool time repeated, %": _mean_and_range(figures.percents(kills, "tool_time")),
                "if those restarted, %": " and ".join(restart),
            }


def _speed(runs: Mapping[str, Run]) -> Iterator[Row]:
    for side, run in part(runs, "speed").items():
        if timed := throughput(run):
            yield {
                "trainer": NAMES[side],
                "steps x episodes": f"{len(run.steps) - 1} x {run.steps[-1].samples}",
                "episodes/s": f"{timed.samples_per_s:.2f}",
                "step, s": _mean_and_range(run.step_times()),
                "sampled tokens": f"{timed.answer_tokens:.0f}",
                "calls": f"{figures.per_episode(run, 'calls'):.2f}",
                "reward": f"{figures.per_episode(run, 'reward'):.2f}",
                "skipped": f"{100 * timed.skipped_share:.0f} %",
                "peak GB": f"{run.peak_gb:.1f}",
            }


def _learning(runs: Mapping[str, Run]) -> Iterator[Row]:
    models = {name: run for name, run in runs.items() if name.startswith((UNTRAINED, "learning/"))}
    scores = dict.fromkeys(score for run in models.values() for score in run.scores)
    for name, run in models.items():
        yield {
            "model": name.replace("learning/", "seed "),
            "steps": len(run.steps),
            "seconds": f"{run.steps[-1].at_s:.0f}" if run.steps else "",
            "kills": len(run.kills),
            **{s: f"{run.scores[s]:.0f} %" if s in run.scores else "not scored" for s in scores},
        }


def _findings(r: Result) -> dict[str, tuple[str, str]]:
    """The main figure of each measured part in words, and its verdict."""
    runs, found = stored_runs(r.figures), {}
    if shares := [name for name in r.aims if "_repeats_" in name]:
        verdicts = {r.word(name) for name in shares}
        worst = next(word for word in ("**missed**", "undecided", "met") if word in verdicts)
        found["repeats"] = (
            f"""With the recovery `resume`, a kill repeats on average up to
            {max(map(r.value, shares)):.1f} % of the tokens or tool time of the running episodes""",
            f"aim: {r.aims[shares[0]]['aim']:g} %, {worst}",
        )
    if "speedup" in r.aims:
        found["speed"] = (
            f"""The lookup example, whose episodes share most of their tokens, trains
            {r.value("speedup"):.1f} times as fast as in TRL without vLLM""",
            r.verdict("speedup"),
        )
    if "accuracy_percent" in r.aims and runs[UNTRAINED].scores:
        found["learning"] = (
            f"""Under kills, held-out accuracy goes from {runs[UNTRAINED].scores[CORRECT]:.0f} % to
            {r.value("accuracy_percent"):.0f} % in the worst of
            {count(len(part(runs, "learning")), "seed")}""",
            r.verdict("accuracy_percent", " %"),
        )
    return found


def episodes_headline(r: Result) -> str:
    return " ".join(f"{text}." for name, (text, _) in _findings(r).items() if name != "learning")


def episodes(r: Result) -> list[str]:
    f = r.figures
    example = "`examples/lookup`" + (f" with `{' '.join(f['overrides'])}`" * bool(f["overrides"]))
    before = {
        "repeats": f"""The first part measures how much work a kill makes a job repeat. A step has
        32 episodes of {TURNS} turns. A tool call takes {span(CALL_S, "g")} s, and a token at least
        {1000 * PASS_S:g} ms. A reply has up to {REPLY_TOKENS} tokens. One role is killed when half
        of the calls have ended. Tokens are counted in the engines, and calls in the environment.
        The percentages (mean and range) refer to the work that all running episodes had done before
        the kill. The last column is computed: the tokens and tool time that restarting the affected
        episodes would repeat.""",
        "speed": f"""The second part measures speed. {example} trains SmolLM2-135M {SETTING}.
        GRPOTrainer of TRL {f["trl"]} has
        {count(f["trl_ranks"], "rank")} and the fastest CPU settings that we found. Both have the
        same prompt tokens, tool, reward, batch, limits, optimizer, precision and cores. Tokens,
        calls and reward are means per episode.""",
        "learning": f"""In the third part, {example} learns while a trainer group, an engine, an
        environment worker and rollout get one SIGKILL each. Its `score.py` plays the held-out rows
        greedily, with transformers alone. The learning rate and the number of steps were chosen on
        these rows with seed 1, so the scores are optimistic.""",
    }
    after = {
        "repeats": """A kill loses the replies that are being generated, so the share of tokens
        grows with faster tools and earlier kills. A kill of an engine, serving or a worker touches
        few episodes, so each of them repeats a larger share than the table shows. Prefill is not
        counted. `replay`, the default for classes, runs an episode's calls again by design: it
        saves the tokens but no tool time, and has no aim.""",
        "speed": """The task favours us: most of an episode is a prompt that all episodes share.
        Our trainer computes shared tokens once per packed row, and TRL once per episode. TRL also
        generates a second reply in full before it cuts it to the episode's limit. The
        limits of [versus_trl](#versus_trl) apply too, so this ratio does not predict a GPU's.""",
        "learning": f"""The jobs of all parts were checked for an early end, hangs, lost samples,
        errors in the ledger and leftover processes, which found
        {count(int(r.value("problems")), "problem")}.""",
    }
    for name, (text, verdict) in _findings(r).items():
        after[name] = f"{text} ({verdict}). {after[name]}"
    found = tables(stored_runs(f))
    return [block for name, table in found.items() for block in (before[name], table, after[name])]
