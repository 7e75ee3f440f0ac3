"""The section on learning from old samples."""

from __future__ import annotations

from statistics import mean

from benchmarks.common.learning.record import stored_runs
from benchmarks.sections.result import Result
from benchmarks.sections.text import markdown_table
from benchmarks.sync_vs_async import (
    ARMS,
    BASELINES,
    by_seed,
    final_reward,
    gain_kept,
    mean_age,
    mean_reward,
)


def sync_vs_async(r: Result) -> list[str]:
    every, rows = stored_runs(r.figures), []
    for arm, arguments in ARMS.items():
        if runs := by_seed(every, arm).values():
            kept = [
                gain_kept(every, arm, reward) if arm in BASELINES else ()
                for reward in (final_reward, mean_reward)
            ]
            rows.append(
                (
                    f"`{arguments}`" if arguments else "sync, `grpo`",
                    f"{mean(map(mean_age, runs)):.1f}",
                    f"{mean(step.clipped for run in runs for step in run.steps):.2f}",
                    ", ".join(f"{final_reward(run):.2f}" for run in runs),
                    *(", ".join(f"{100 * share:.0f}" for share in shares) for shares in kept),
                )
            )
    head = (
        "settings",
        "policy age",
        "`ratio/clipped`",
        "final reward by seed",
        "final reward gain, % of sync",
        "mean reward gain, % of sync",
    )
    start = mean(run.steps[0].reward for run in every.values() if run.steps)
    return [
        f"""This benchmark measures how much less a step learns from the older samples of async
        mode. The tiny model of `rl_ft.toml` trains with `{" ".join(r.figures["arguments"])}`, from
        a reward of {start:.2f}. The final reward is the mean over the last quarter of the steps,
        and a gain is the rise over the first step's reward. An async run is compared with the sync
        run of the same seed and number of updates. Its rewards come from weights that are up to two
        steps older, which understates what it has learned.""",
        "\n".join(markdown_table(head, rows)),
        """The `tis` row has the same gradient as the default loss. With a clip against the engine,
        learning is slower while the policy changes fast, and catches up later. Three seeds do not
        show whether two updates help. No pretrained model has been compared.""",
    ]
