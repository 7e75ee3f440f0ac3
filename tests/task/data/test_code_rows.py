"""Data for the `code` reward, in the layouts of public data sets."""

import base64
import csv
import json
import pickle
import zlib

import pytest
from data_files import jsonl, sums, write

from torchtitan_rl_ft.config.errors import ConfigError
from torchtitan_rl_ft.config.sections import RLSection
from torchtitan_rl_ft.config.sections.data import DataSection, TrainSet
from torchtitan_rl_ft.models.tiny import tiny_tokenizer
from torchtitan_rl_ft.task.data.code_tests import read_solutions, read_tests
from torchtitan_rl_ft.task.data.prompt_source import DatasetSource
from torchtitan_rl_ft.task.plugins.protocols import PluginContext

ASSERTS = ["assert f(1) == 2", "assert f(2) == 4"]
MBPP = {"text": "Double.", "code": "f = 1", "test_list": ASSERTS, "test_setup_code": ""}
HUMANEVAL = {
    "prompt": "def f(x):\n",
    "canonical_solution": "    return 2 * x",
    "test": "def check(g):\n    assert g(1) == 2",
    "entry_point": "f",
}
APPS = {
    "question": "Double.",
    "solutions": "",
    "input_output": json.dumps({"inputs": ["1"], "outputs": ["2"]}),
    "starter_code": "",
}


@pytest.fixture
def source(tmp_path):
    def make(*rows, **keys):
        if rows:
            keys["path"] = str(write(tmp_path / "code.jsonl", jsonl(*rows)))
        context = PluginContext(0, tiny_tokenizer(), tmp_path)
        return DatasetSource(DataSection(**keys), context, 0, rl=RLSection(reward="code"))

    return make


@pytest.mark.parametrize(
    ("rows", "keys", "prompts"),
    [
        ([MBPP], {}, ["Double.\n\nassert f(1) == 2"]),
        ([MBPP], {"ignore_columns": ["test_list"]}, ["Double."]),
        ([MBPP], {"prompt_template": "Do: {text}"}, ["Do: Double."]),
        ([HUMANEVAL | {"solution": "a", "output": "b"}], {}, ["def f(x):\n"]),
        ([APPS, APPS | {"starter_code": "def f(x):"}], {}, ["Double.", "Double.\n\ndef f(x):"]),
    ],
)
def test_the_model_learns_the_name_of_the_function(source, rows, keys, prompts):
    found = list(source(*rows, **keys).training_prompts())
    assert [prompt.raw for prompt in found] == prompts
    assert all(read_tests(prompt.columns) and prompt.answer is None for prompt in found)


@pytest.mark.parametrize("as_text", [json.dumps, str])
def test_a_list_of_tests_in_a_csv_file(source, tmp_path, as_text):
    with open(tmp_path / "a.csv", "w") as file:
        csv.writer(file).writerows([("text", "test_list"), ("Double.", as_text(ASSERTS))])
    prompt = source(path=file.name).row(0)
    assert prompt.raw.endswith(ASSERTS[0]) and read_tests(prompt.columns).names == ("f",)


@pytest.mark.parametrize(
    ("tests", "words"),
    [
        ({}, "no tests"),
        ({"input_output": "", "test_list": []}, "no tests"),
        ({"input_output": '{"inputs": ["1"'}, "invalid JSON"),
        ({"input_output": '{"inputs": [], "outputs": []}'}, "0 inputs"),
        ({"input_output": {"inputs": ["1", "2"], "outputs": ["1"]}}, "2 inputs and 1 outputs"),
        ({"input_output": {"inputs": ["1"], "outputs": [" "]}}, "outputs are empty"),
        ({"input_output": {"inputs": [[[1]]], "outputs": ["1"]}}, "list of lines"),
        ({"input_output": {"inputs": ["1"], "outputs": [1], "fn_name": "f"}}, "list of arguments"),
        ({"tests": ["assert f(1"]}, "never closed"),
        ({"tests": [{"input": "1"}]}, "or a list of pairs"),
        ({"tests": [1]}, "expected Python code"),
        ({"tests": [{"input": "1", "output": "2", "testtype": "functional"}]}, "no 'func_name'"),
        ({"private_test_cases": "AAAA"}, "neither JSON nor compressed"),
        ({"tests": ["f(1) == 2"]}, "any program passes"),
        ({"tests": "assert True"}, "no function of the program"),
        ({"test": "def check(g): pass", "entry_point": "f"}, "any program passes"),
        ({"test": HUMANEVAL["test"]}, "nothing calls .* 'entry_point'"),
        ({"test": HUMANEVAL["test"] + "\nassert f(1) == h(1)"}, "nothing calls .* 'entry_point'"),
        ({"test": HUMANEVAL["test"], "entry_point": "a b"}, "not the name of a function"),
    ],
)
def test_a_row_without_usable_tests_is_refused(source, tests, words):
    rows = APPS, {"question": "Halve."} | tests
    with pytest.raises(ConfigError, match=rf"code.jsonl, line 2: .*{words}"):
        source(*rows)
    assert source(*rows, skip_bad_rows=True).rows == 1


def test_a_prompt_does_not_show_the_only_test(source):
    single = MBPP | {"text": "Twice.", "test_list": ASSERTS[:1]}
    with pytest.raises(ConfigError, match=r"line 2: .*the only test"):
        source(MBPP, single)
    assert source(MBPP, single, prompt_template="Write f. {text}").rows == 2


def test_only_the_sets_with_the_reward_need_tests(source, tmp_path):
    plain = str(write(tmp_path / "sums.jsonl", jsonl(*sums(3))))
    code = TrainSet(name="code", path=str(write(tmp_path / "mbpp.jsonl", jsonl(MBPP))))
    mixture = source(sets=[code, TrainSet(name="sums", path=plain, reward="math")])
    assert [p.answer is None for p in mixture.training_prompts()] == [True, False, False, False]
    with pytest.raises(ConfigError, match=r"data set sums: .*no tests"):
        source(sets=[code, TrainSet(name="sums", path=plain)])


def pairs(*numbers, **more):
    return [{"input": f"{n}\n", "output": f"{2 * n}\n"} | more for n in numbers]


def packed(value):
    return base64.b64encode(zlib.compress(pickle.dumps(json.dumps(value)))).decode()


LISTS = {"inputs": ["1", "2"], "outputs": ["2", "4"]}
PRINTED = [("1\n", "2\n"), ("2\n", "4\n")]
RETURNED = [([1], [2]), ([2], [4])]
LIVE = {
    "question_title": "Twice",
    "question_content": "Double.",
    "starter_code": "",
    "public_test_cases": json.dumps(pairs(1, testtype="stdin")),
    "private_test_cases": packed(pairs(2, testtype="stdin")),
    "metadata": "{}",
}
CONTEST = {
    "name": "1_A. Twice",
    "description": "Double.",
    "public_tests": {"input": ["1"], "output": ["2"]},
    "private_tests": {"input": [], "output": []},
    "generated_tests": {"input": ["2"], "output": ["4"]},
    "solutions": {"language": [2, 3], "solution": ["int main() {}", "print(2)"]},
    "input_file": "",
}


def verl(tests):
    return {
        "prompt": "Double.",
        "reward_model": {"style": "rule", "ground_truth": json.dumps(tests)},
    }


@pytest.mark.parametrize(
    ("row", "cases"),
    [
        ({"prompt": "Double.", "tests": pairs(1, 2)}, PRINTED),
        ({"prompt": "Double.", "test_cases": LISTS}, PRINTED),
        ({"prompt": "Double."} | LISTS, PRINTED),
        (LIVE, PRINTED),
        (LIVE | {"metadata": '{"func_name": "f"}'}, RETURNED),
        (CONTEST, PRINTED),
        (verl(LISTS), PRINTED),
        (verl(LISTS | {"fn_name": "f"}), RETURNED),
        (verl(pairs(1, 2, testtype="functional", metadata={"func_name": "f"})), RETURNED),
    ],
)
def test_the_layouts_of_inputs_and_outputs(source, row, cases):
    prompt = source(row).row(0)
    assert prompt.raw == "Double." and read_tests(prompt.columns).cases == cases


def test_the_layouts_of_test_code(source):
    kodcode = {
        "question": "Double.",
        "solution": "f = 1",
        "test": "from solution import f\ndef test_f():\n    assert f(1) == 2",
        "test_info": [{"function_declaration": "def f(x):"}],
    }
    assert source(kodcode).row(0).raw == "Double.\n\ndef f(x):"
    for row in (kodcode, verl(ASSERTS), verl({"functional": ASSERTS[0]})):
        assert read_tests(source(row).row(0).columns).names == ("f",)


def test_the_solutions_of_a_row():
    assert read_solutions(CONTEST) == ("solutions", ["print(2)"])
    assert read_solutions(APPS | {"Code": "a"}) == ("Code", ["a"])
    assert read_solutions(APPS | {"solutions": '["a", "b"]'}) == ("solutions", ["a", "b"])
