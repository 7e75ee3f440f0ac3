"""The comparisons with TRL and under faults, without their jobs."""

import json
import runpy

import msgspec
import pytest

from benchmarks import pages, report
from benchmarks.accuracy_under_faults import comparison, kills, plot
from benchmarks.common.learning import example_job, series
from benchmarks.common.learning.record import Difference, Evaluation, Kill, Run, Step, stored_runs
from benchmarks.versus_trl import figures, install, loads, trl_side
from torchtitan_rl_ft.chaos import plan


def learned(*percents, killed=0):
    evaluations = [Evaluation(3 * i, 40.0 + 30 * i, p / 100) for i, p in enumerate(percents)]
    return Run([], [], evaluations, [Kill("rollout", 50.0 + i) for i in range(killed)], 9.0, [])


def stepped(step_s, answer_tokens=64):
    steps = [Step(i, 60 + i * step_s, 16, 16 * 30, 16 * answer_tokens, 4) for i in (1, 2, 3)]
    return Run([], steps, [], [], 5.0, [])


def pairs(*differences):
    runs = {}
    for seed, difference in enumerate(differences):
        runs[f"no_faults/{seed}"] = learned(9, 98 + seed)
        runs[f"kills/{seed}"] = learned(9, 90 + seed, killed=len(kills.ROLES))
        runs[f"kills/{seed}"].difference = difference
    return runs


def missed(aims):
    return {name for name, aim in aims.items() if not aim.met}


def page(results, name, found, runs, aims):
    found |= {"runs": msgspec.to_builtins(runs)}
    report.finish(name, found, aims, out=results / f"{name}.json")
    return " ".join(pages.page(results).split())


@pytest.mark.parametrize("steps", [3, 9, 20])
def test_every_role_is_killed_once_and_before_the_last_steps(steps):
    trace = kills.draw(1, steps)
    assert sorted(plan.parse(fault.line).target for fault in trace) == sorted(kills.ROLES)
    assert all(1 <= fault.step <= steps - 2 for fault in trace)
    assert trace == kills.draw(1, steps) != kills.draw(2, steps)


@pytest.mark.parametrize(
    ("difference", "misses"),
    [
        (Difference(48, 0, 9e-5), set()),
        (Difference(48, 1, 0.0), {"different_samples"}),
        (Difference(48, 0, 2e-4), {"weight_difference"}),
        (None, {"pairs_compared"}),
    ],
)
def test_every_pair_must_have_equal_samples_and_weights(difference, misses):
    assert missed(comparison.aims(pairs(Difference(48, 0, 0.0), difference))) == misses


def test_a_kill_that_missed_and_a_finding_are_misses():
    runs = pairs(Difference(48, 0, 0.0))
    runs["kills/0"].kills.pop()
    runs["kills/0"].problems.append("a batch was trained twice")
    assert missed(comparison.aims(runs)) == {"kills_that_missed", "problems"}


def test_the_accuracy_section_and_plot_follow_from_the_file(tmp_path):
    runs = pairs(Difference(48, 0, 0.0), Difference(48, 5, 0.25))
    found = {"arguments": ["--training.steps", "3"], "prompts": 100}
    text = page(tmp_path, "accuracy_under_faults", found, runs, comparison.aims(runs))
    assert "changes 5 of SmolLM2-135M's 96 samples" in text and "from 9 % to 90 to 91 %" in text
    assert "differ by up to 2.5e-01 of the update" in text and "**Missed:**" in text
    assert "| 1 | 5 of 48 | 0.25 | 0 | 99 % after 70 s | 91 % after 70 s |" in text

    stored = json.loads((tmp_path / "accuracy_under_faults.json").read_text())
    plot.save(stored_runs(stored["figures"]), tmp_path / "plot.png")
    assert (tmp_path / "plot.png").read_bytes().startswith(b"\x89PNG")


def test_throughput_leaves_out_the_start_and_the_warm_up_step():
    assert figures.throughput(stepped(4.0)) == figures.Throughput(4.0, 4.0, 30, 64, 0.25)
    assert figures.throughput(learned(9)) is None


def test_start_time_and_stock_kernels_are_reported(tmp_path):
    runs = {"long/ours": stepped(4.0), "long/trl": stepped(8.0), "long_stock/ours": stepped(5.0)}
    found = {"trl": "1.20.0", "trl_ranks": 2, "target": 0.6, "overrides": []}
    text = page(tmp_path, "versus_trl", found, runs, figures.aims(runs, 0.6))
    assert "1.60 ± 0.00 times without our CPU kernels" in text and "starts in 60 s" in text
    assert "| start time | 1.00 (aim: 1, undecided) |" in text and "seconds to" not in text


def test_the_long_load_must_be_long_and_kills_must_precede_the_target():
    runs = {"long/ours": stepped(4.0), "long/trl": stepped(8.0, answer_tokens=20)}
    runs["kills/ours"] = learned(70, killed=2)
    assert missed(figures.aims(runs, 0.6)) == {
        "long_answer_to_prompt_tokens",
        "loads_with_unequal_work",
        "kills_that_missed",
    }


def test_the_trl_section_reports_a_miss_and_a_target_that_was_not_reached(tmp_path):
    runs = {"short/ours": stepped(4.0), "short/trl": stepped(6.0)}
    runs |= {"kills/ours": learned(9, 70, 90, killed=2), "kills/trl": learned(9, 40, killed=2)}
    found = {"trl": "1.20.0", "trl_ranks": 2, "target": 0.6, "overrides": []}
    text = page(tmp_path, "versus_trl", found, runs, figures.aims(runs, 0.6))
    assert "1.50 ± 0.00 times as fast on short answers (one run each)." in text
    assert "| samples/s on short answers | 1.50 (aim: 2, **missed**) |" in text
    assert "| this project | 2 | 70 | 3 | 70 % |" in text
    assert "| TRL | 2 | not reached in 70 | 3 | 40 % |" in text


@pytest.mark.parametrize("quick", [False, True])
@pytest.mark.parametrize("load", loads.LOADS)
def test_trl_gets_the_batch_and_the_optimizer_of_the_job(tmp_path, load, quick):
    job = example_job.resolved(loads.arguments(load, tmp_path, quick=quick))
    config = trl_side.grpo_config(job, trl_side.Setup(tmp_path, ranks=2), saves=False)
    batch = 2 * config["per_device_train_batch_size"] * config["gradient_accumulation_steps"]
    assert batch == job.get("rl.groups_per_step") * config["num_generations"]
    assert config["learning_rate"] == job.get("optimizer.lr")
    assert ("generation_kwargs" in config) == (load != "learn")
    adapter = {"task_type": "CAUSAL_LM", "r": 16, "lora_alpha": 32, "target_modules": "all-linear"}
    assert trl_side.lora_config(job) == (adapter if load == "lora" else None)
    file, name = job.get("rl.reward").rsplit(":", 1)
    assert runpy.run_path(file)[name]("", "Oslo", "Oslo", {})["score"] > 0


def test_a_folder_without_the_pinned_trl_is_refused(tmp_path):
    with pytest.raises(ValueError, match=r"lacks trl==1\.20\.0"):
        install.provide(tmp_path)


def test_a_failed_arm_keeps_the_others_and_is_run_again_on_resume(tmp_path):
    def fail(folder):
        raise OSError("disk full")

    out = ["--out", str(tmp_path / "result.json")]
    first = series.Series(series.parser("").parse_args(out))
    first.extra["profile"] = [1, 2]
    first.measure("a", lambda folder: learned(9))
    assert "disk full" in first.measure("b", fail).problems[0]

    second = series.Series(series.parser("").parse_args([*out, "--resume"]))
    assert second.measure("a", fail) == learned(9)
    assert second.measure("b", lambda folder: learned(50)) == learned(50)
    assert second.figures()["profile"] == [1, 2]

    for options, arguments in ([["--quick"], []], [[], ["--rl.seed", "1"]]):
        with pytest.raises(SystemExit, match="another commit or other options"):
            series.Series(series.parser("").parse_args([*out, "--resume", *options]), arguments)
