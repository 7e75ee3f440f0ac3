"""The comparisons with TRL and under faults, without their jobs."""

import runpy

import msgspec
import pytest

from benchmarks import report
from benchmarks.accuracy_under_faults import comparison, kills, plot
from benchmarks.common.learning import example_job, series
from benchmarks.common.learning.record import Difference, Evaluation, Kill, Run, Step, stored_runs
from benchmarks.sections import learning, speed
from benchmarks.sections.result import Result
from benchmarks.versus_trl import figures, install, loads, tables, trl_side
from torchtitan_rl_ft.job.chaos import plan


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


def stored(folder, found, runs, aims):
    path = folder / "result.json"
    report.finish("test", found | {"runs": msgspec.to_builtins(runs)}, aims, out=path)
    return Result.read(path)


def words(*blocks):
    return " ".join(" ".join(blocks).split())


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
    result = stored(tmp_path, found, runs, comparison.aims(runs))
    text = words(learning.headline(result), *learning.with_and_without_kills(result))
    assert "changed 5 of SmolLM2-135M's 96 samples" in text and "from 9 % to 90 to 91 %" in text
    assert "differed by up to 2.5e-01 of the update" in text
    assert "| 1 | 7 | 5 of 48 | 0.25 | 0 | 99 % | 91 % |" in text

    plot.save(stored_runs(result.figures), tmp_path / "plot.png")
    assert (tmp_path / "plot.png").read_bytes().startswith(b"\x89PNG")


def test_throughput_leaves_out_the_start_and_the_warm_up_step():
    assert figures.throughput(stepped(4.0)) == figures.Throughput(4.0, 4.0, 30, 64, 0.25)
    assert figures.throughput(learned(9)) is None


def test_start_time_and_stock_kernels_are_reported(tmp_path):
    runs = {"long/ours": stepped(4.0), "long/trl": stepped(8.0), "long_stock/ours": stepped(5.0)}
    found = {"trl": "1.20.0", "trl_ranks": 2, "target": 0.6, "overrides": []}
    result = stored(tmp_path, found, runs, figures.aims(runs, 0.6))
    text = words(speed.headline(result), *speed.versus_trl(result))
    assert "starts in 60 s against TRL's 60 s" in text
    assert "| `long`: 16 answers of 64 tokens | 2.0 | 4.0 | 8.0 |" in text
    assert figures.stock_speedup(runs).value == pytest.approx(1.6)
    assert "| long_stock | this project | 3.20 |" in tables.speed_table(runs)


def test_the_page_says_if_the_two_sides_did_unequal_work(tmp_path):
    runs = {"long/ours": stepped(4.0), "long/trl": stepped(8.0, answer_tokens=20)}
    result = stored(tmp_path, {"trl": "1.20.0", "trl_ranks": 2}, runs, figures.aims(runs, 0.6))
    assert "unequal work in `long`" in words(*speed.versus_trl(result))


def test_the_long_load_must_be_long_and_kills_must_precede_the_target():
    runs = {"long/ours": stepped(4.0), "long/trl": stepped(8.0, answer_tokens=20)}
    runs["kills/ours"] = learned(70, killed=2)
    assert missed(figures.aims(runs, 0.6)) == {
        "long_answer_to_prompt_tokens",
        "loads_with_unequal_work",
        "kills_that_missed",
    }


def test_a_miss_and_a_target_that_was_not_reached_are_reported():
    runs = {"short/ours": stepped(4.0), "short/trl": stepped(6.0)}
    runs |= {"kills/ours": learned(9, 70, 90, killed=2), "kills/trl": learned(9, 40, killed=2)}
    speedup = figures.aims(runs, 0.6)["short_speedup"]
    assert speedup.value == pytest.approx(1.5) and not speedup.met
    text = tables.time_table(runs, 0.6)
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
    with pytest.raises(ValueError, match=r"lacks trl==1\.21\.1"):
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
