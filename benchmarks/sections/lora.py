"""The section on LoRA."""

from __future__ import annotations

from statistics import mean
from typing import Any

from benchmarks.sections.result import Result
from benchmarks.sections.text import markdown_table


def lora(r: Result) -> list[str]:
    parts = r.figures["parts"]
    state, runs = parts["state"], {name: part for name, part in parts.items() if name != "state"}
    head = ("engines", "base", "with the adapter", "merged and rounded", "mean reward")
    rows = [
        (
            dtype,
            *(f"{run['scores'][name]:.0f} %" for name in ("base", "adapter", "rounded")),
            f"{mean(step['reward'] for step in run['steps']):.2f}",
            f"{run['logprob_diff']:.1e}",
            r.verdict(f"points gained, {dtype}", " points"),
        )
        for dtype, run in runs.items()
    ]
    costs = [_cost(r, state, name) for name in state["full"]]
    return [
        f"""SmolLM2-135M trains in two replica groups, with all weights and with an adapter of rank
        16. The table has the means of {len(state["lora"]["heal time"])} kills and
        {len(state["lora"]["checkpoint time"])} synchronous saves. A heal is the transfer and
        loading of the state. A rejoin lasts from the kill to the end of the heal, and includes
        starting the trainer and loading its model.""",
        "\n".join(markdown_table(("", "full", "LoRA", "ratio"), costs)),
        f"""`smollm2_135m.toml` then runs with `{" ".join(runs["float32"]["arguments"])}`, and a
        trainer group and an engine are killed. The trainer computes in float32. transformers with
        PEFT scores {runs["float32"]["prompts"]} held-out prompts. "Merged and rounded" is the
        merged export with its weights rounded to bfloat16. Each row is one seed, so chance may
        explain the differences between them.""",
        "\n".join(markdown_table((*head, "log-prob difference", "gain"), rows)),
    ]


def _cost(r: Result, state: dict[str, Any], name: str) -> tuple[str, ...]:
    full, adapter = mean(state["full"][name]), mean(state["lora"][name])
    shown = (f"{x / 1e6:,.0f} MB" if "bytes" in name else f"{x:.2f} s" for x in (full, adapter))
    verdict = f" ({r.verdict(aim)})" if (aim := f"{name}, LoRA / full") in r.aims else ""
    return name, *shown, f"{adapter / full:.3f}{verdict}"
