"""A stored run keeps the columns that its release chose, in every part of its data."""

from dataclasses import replace

import pytest
from data_files import jsonl, pairs, write
from start_rules import check

from torchtitan_rl_ft import PluginContext
from torchtitan_rl_ft.config.errors import ConfigError
from torchtitan_rl_ft.config.resolve import resolve
from torchtitan_rl_ft.config.sections.environment import EnvironmentSection
from torchtitan_rl_ft.models.tiny import tiny_tokenizer
from torchtitan_rl_ft.task.data.objects import stored_values
from torchtitan_rl_ft.task.data.prompt_source import DatasetSource

from .harness import unpack
from .releases import SECOND, SIXTH

TOPICS = [{"question": f"{n}+1", "label": "sums", "solution": str(n + 1)} for n in range(3)]


@pytest.fixture(scope="module", params=[SECOND, SIXTH], ids=str)
def stored(request, tmp_path_factory):
    """The `[data]` with which a stored run resumes."""
    run = unpack(tmp_path_factory.mktemp("job"), request.param)
    return resolve([f"--job.dump_folder={run}", "--data.path=a.csv"]).sections.data


@pytest.fixture
def opened(stored, tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    monkeypatch.chdir(tmp_path)

    def open_data(eval_prompts=0, environment=None, **keys):
        context = PluginContext(0, tiny_tokenizer(), tmp_path)
        return DatasetSource(replace(stored, **keys), context, eval_prompts, None, environment)

    return open_data


def file(folder, name, *rows):
    return str(write(folder / f"{name}.jsonl", jsonl(*rows)))


def test_the_first_rows_choose_for_all_files(opened, tmp_path):
    worked = [{"problem": str(n), "solution": "s"} for n in range(200)]
    answered = {"problem": "p", "solution": "prose", "answer": "12"}
    source = opened(path=[file(tmp_path, "a", *worked), file(tmp_path, "b", answered)])
    assert pairs(source)[-1] == ("p", "prose")
    assert source.state_dict()["columns"] == ["problem", "solution"]
    (warning,) = source.warnings
    assert "takes 'solution' for the answer, and not 'answer'" in warning


def test_the_first_known_name_stays_the_answer(opened, tmp_path):
    train, test = file(tmp_path, "a", *TOPICS[:2]), file(tmp_path, "b", TOPICS[2])
    assert [p.answer for p in opened(5, path=train, eval_path=test).held_out(5)] == ["sums"]
    game = EnvironmentSection(factory="game.py:Game")
    assert opened(path=train, environment=game).row(0).answer == "sums"
    assert opened(path=stored_values("data.path", TOPICS)["data.path"]).row(0).answer == "sums"
    with pytest.raises(ConfigError, match="data.answer_key"):
        opened(path=train, lenient=False)


def test_a_task_that_a_new_run_would_refuse_gets_warnings(opened, tmp_path):
    path = file(tmp_path, "a", {"question": "q", "context": "A passage.", "answer": "7"})
    source = opened(path=path, prompt_template="{question} {answer}")
    assert pairs(source) == [("q 7", "7")]
    assert "but not 'context'" in source.warnings[0] and "shows the" in source.warnings[1]


@pytest.mark.parametrize("key", ["data.lenient", "data.guess_text", "environment.lenient"])
def test_only_a_stored_run_may_guess(tmp_path, key):
    def is_refused(folder):
        data = file(tmp_path, "a", *TOPICS)
        job = resolve([f"--job.dump_folder={folder}", f"--data.path={data}", f"--{key}"])
        return any(key in text and "only a stored run" in text for text in check(job).problems)

    assert is_refused(tmp_path / "new")
    assert not is_refused(unpack(tmp_path, SIXTH))
