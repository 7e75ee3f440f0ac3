"""The section on the trust region."""

from __future__ import annotations

from statistics import mean

from benchmarks.common.learning.old_samples import TOKENS
from benchmarks.common.learning.record import stored_runs
from benchmarks.sections.result import Result
from benchmarks.sections.text import markdown_table
from benchmarks.sync_vs_async import by_seed, final_reward
from benchmarks.trust_region import AGE, WIDTHS, age, answer_tokens, masked


def trust_region(r: Result) -> list[str]:
    rows = [
        (
            width,
            f"{mean(map(age, runs)):.1f}",
            f"{mean(map(answer_tokens, runs)):.0f}",
            f"{100 * mean(map(masked, runs)):.1f}",
            ", ".join(f"{final_reward(run):.2f}" for run in runs),
        )
        for arm, width in WIDTHS.items()
        if (runs := by_seed(stored_runs(r.figures), arm).values())
    ]
    head = (
        "`rl.trust_region`",
        f"policy age after step {AGE}",
        "tokens per answer",
        "masked tokens, %",
        "final reward by seed",
    )
    return [
        f"""This benchmark measures how the
        [trust region](docs/reference/updates.md#the-trust-region) changes what async mode learns.
        The tiny model of `rl_ft.toml` learns to count upward for {TOKENS} tokens, with
        `{" ".join(r.figures["arguments"])}`. The trainer waits until rollout is {AGE} steps ahead.
        Final rewards and gains are defined as in [sync_vs_async](#sync_vs_async).""",
        "\n".join(markdown_table(head, rows)),
        f"""With the region, a run gains {100 * r.value("gain_kept"):.0f} % of what it gains
        without.
        These runs are short and their policy changes fast. They do not show whether the region
        keeps a long run of a pretrained model stable.""",
    ]
