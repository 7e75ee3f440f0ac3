"""What an episode reports besides its reward: figures, and where its sequences begin."""

import pytest
from episode_hosts import CALLS, EpisodeJob
from support.plain_agents import agent_job

from torchtitan_rl_ft import cli
from torchtitan_rl_ft.base.events.metric_rows import read_metrics
from torchtitan_rl_ft.base.run_folder import RunFolder
from torchtitan_rl_ft.task.environments import results

TWO_SEQUENCES = """
def play(base_url, api_key, messages):
    first = chat(base_url, api_key, [user("Plan")])
    chat(base_url, api_key, [user("Plan"), first, user("Go on")])
    chat(base_url, api_key, [user("Sum up")])
    return {"score": 1, "tests_passed": 3, "solved": True, "log": "text"}
"""

STEPS = """
class Counting:
    def reset(self, row, seed):
        return row["prompt"], []

    def step(self, message):
        done = message["content"] == "The end."
        seen = [{"role": "tool", "content": "7"}]
        return seen, {"score": 0.5 if done else None, "moves": 1}, done

    def get_reward(self):
        return {"score": 2, "moves": 10, "won": 1}
"""


async def figures_of(job):
    async with job.running() as host:
        await host.batch(30)
        await host.train(publish=False)
    (row,) = read_metrics(RunFolder(job.folder).metrics)
    prefix = "rewards/environment/"
    return {key.removeprefix(prefix): v for key, v in row.items() if key.startswith(prefix)}


async def test_an_agent_reports_figures_and_samples_marks_its_sequences(tmp_path, capsys):
    found = await figures_of(agent_job(tmp_path, TWO_SEQUENCES))
    assert found == {"mean": 1, "failed": 0, "tests_passed": 3, "solved": 1}
    assert cli.main(["samples", str(tmp_path), "--count", "1"]) == 0
    best = capsys.readouterr().out.split("\n\n")[1]
    first, second = best.split("  sequence 2 of 2\n")
    labels = [line[:11].strip() for line in best.splitlines() if line[11:12] == "|"]
    assert " ".join(filter(None, labels)) == "prompt response observed response prompt response"
    assert "  sequence 1 of 2\n" in first and "Go on" in first and "Sum up" not in first
    assert "Sum up" in second


async def test_the_figures_of_steps_and_of_the_end_are_summed(tmp_path):
    job = EpisodeJob(tmp_path, environment__factory=f"{tmp_path}/steps.py:Counting")
    (tmp_path / "steps.py").write_text(STEPS)
    assert await figures_of(job) == {"mean": 2.5, "failed": 0, "moves": CALLS + 11, "won": 1}


@pytest.mark.parametrize(
    ("reward", "text"),
    [({"passed": 3}, 'without "score"'), ({"score": "x"}, "not a number")]
    + [({"score": float("nan")}, "a finite reward")],
)
def test_a_dict_needs_a_score(reward, text):
    with pytest.raises(results.BadResult, match=text):
        results.of_step(([], reward, True))
