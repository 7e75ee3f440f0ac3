"""The live benchmark as one picture."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

from benchmarks.common.live.tables import KEPT_PERCENT, Row

OURS_COLOR, OTHER_COLOR = "#1f5f8b", "#8a8a8a"


def save(found: Sequence[Row], path: Path) -> None:
    """The throughput that each arm keeps, in one panel per load. Raises OSError."""
    import matplotlib

    matplotlib.use("Agg")
    import matplotlib.pyplot as plt

    loads = {r.load: [other for other in found if other.load == r.load] for r in found}
    figure, axes = plt.subplots(
        len(loads),
        figsize=(9, 0.6 + 0.5 * len(found) + 0.8 * len(loads)),
        height_ratios=[len(these) for these in loads.values()],
        squeeze=False,
    )
    for (load, these), axis in zip(loads.items(), axes[:, 0], strict=True):
        for i, row in enumerate(these):
            kept, seeds = 100 * row.kept_per_slot, [100 * k for k in row.kept_per_slot_by_seed]
            color = OURS_COLOR if row.name.startswith("role_isolated") else OTHER_COLOR
            axis.barh(i, kept, 0.6, color=color)
            axis.plot(seeds, [i] * len(seeds), "o", color="black", markersize=3)
            axis.text(1, i, f"{kept:.1f} %", va="center", color="white")
        axis.axvline(KEPT_PERCENT, color="black", linestyle=":", linewidth=1)
        axis.set_yticks(range(len(these)), [r.label for r in these])
        axis.invert_yaxis()
        axis.set_title(f"{load} load: {these[0].steps} steps of {these[0].step_s:.1f} s")
    axes[-1, 0].set_xlabel(
        "trained samples per second and held slot, % of the fault-free run\n"
        f"(after start-up; dots: seeds; line: the aim of {KEPT_PERCENT:g} %)"
    )
    figure.tight_layout()
    figure.savefig(path, dpi=110)
    plt.close(figure)
