"""`torchtitan check` places and sizes the GPU recipes, on a machine without GPUs."""

import re

import huggingface_hub.constants
import pyarrow
import pyarrow.parquet
import pytest
from chat_models import save_tokenizer
from null_gpu import models

from torchtitan_rl_ft import cli
from torchtitan_rl_ft.config.resolve import resolve
from torchtitan_rl_ft.job.preflight.inputs import preview
from torchtitan_rl_ft.models.families import read_architecture

pytestmark = pytest.mark.extended

LOCAL_DATA = ["--data.path", "gsm8k"]
TWO_GROUPS = ["qwen3_8b_math.toml", "--fault_tolerance.replica_groups=2", "--rollout.engines=8"]
COLOCATED = ["--rollout.placement=colocated", "--rl.mode=sync", "--rl.max_policy_age=0"]


@pytest.fixture(autouse=True)
def offline(tmp_path, monkeypatch):
    """Rows written for this test, in the folders, columns and answer format of GSM8K."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(huggingface_hub.constants, "HF_HUB_OFFLINE", True)
    for subset in ("main", "socratic"):
        (tmp_path / "gsm8k" / subset).mkdir(parents=True)
        for split, counts in (("train", (2, 3, 4)), ("test", (5, 6))):
            rows = [
                {
                    "question": f"A crate holds 600 figs. How many are in {n} crates?",
                    "answer": f"There are {n}*600 = <<{n}*600={n * 600}>>{n * 600} figs.\n"
                    f"#### {n * 600:,}",
                }
                for n in counts
            ]
            file = tmp_path / "gsm8k" / subset / f"{split}-00000-of-00001.parquet"
            pyarrow.parquet.write_table(pyarrow.Table.from_pylist(rows), file)
    (tmp_path / "data").mkdir()
    (tmp_path / "data/math.jsonl").write_text('{"problem": "1+1", "answer": "2"}')


def check(capsys, *argv, code=0):
    found, said = cli.main(["check", *argv]), capsys.readouterr().err
    assert found == code, said
    return said


@pytest.mark.timeout(120)
@pytest.mark.parametrize(
    ("argv", "gpus", "gb", "engines", "trainers"),
    [
        (["qwen3_gsm8k_1gpu.toml", *LOCAL_DATA], 1, 24, ["0"], ["0"]),
        (["qwen3_4b_lora_1gpu.toml", *LOCAL_DATA], 1, 24, ["0"], ["0"]),
        (["qwen3_gsm8k_4gpu.toml", *LOCAL_DATA], 4, 24, ["0", "1"], ["3", "2"]),
        (["qwen3_8b_math.toml"], 8, 80, list("0123"), ["4,5,6,7"]),
        ([*TWO_GROUPS, *COLOCATED], 8, 80, list("01234567"), ["0,1,2,3", "4,5,6,7"]),
        (TWO_GROUPS, 16, 80, list("01234567"), ["12,13,14,15", "8,9,10,11"]),
    ],
)
def test_the_recipes_fit_their_machines(capsys, argv, gpus, gb, engines, trainers):
    said = check(capsys, *argv, "--gpus", str(gpus), "--gpu-memory-gb", str(gb))
    assert f"uses {gpus} of {gpus} GPUs" in said and not re.search("not fit|idle", said)
    for role, wanted in (("engine", engines), ("trainer", trainers)):
        assert re.findall(rf"{role}-\d +(\S+) +[\d.]+ GiB +[\d.]+ GiB", said) == wanted
    assert "gets reward 1" in said


@pytest.mark.parametrize(
    ("keys", "idle"),
    [
        (["--rollout.engines=2"], "trainers"),
        (["--rollout.engines=32", "--fault_tolerance.replica_groups=1"], "engines"),
    ],
)
def test_a_layout_that_leaves_gpus_idle_gets_a_warning(capsys, keys, idle):
    keys = [*keys, "--fault_tolerance.ranks_per_group=3"]
    said = check(capsys, *TWO_GROUPS, *keys, "--gpus=36", "--gpu-memory-gb=80")
    assert f"warning: the {idle}' GPUs would be idle" in said
    assert "checkpoints 549.2 GiB, export 30.5 GiB" in said


@pytest.mark.timeout(120)
def test_the_moe_recipe_fits_eight_hosts_and_needs_its_ranks(capsys):
    argv = ["qwen3_30b_a3b_math.toml", "--nodes=8", "--gpus=8", "--gpu-memory-gb=80"]
    said = check(capsys, *argv)
    assert "uses 64 of 64 GPUs" in said and "gets reward 1" in said
    assert not re.search("not fit|idle", said) and "30,532,122,624 parameters" in said
    fewer = "--fault_tolerance.ranks_per_group=4", "--parallelism.expert_parallel_degree=4"
    assert "trainer-0 does not fit" in check(capsys, *argv, *fewer)


@pytest.mark.timeout(300)
@pytest.mark.parametrize(
    ("recipe", "nodes", "details"),
    [
        ("qwen3_32b_math.toml", 8, ["32,762,123,264 parameters"]),
        ("qwen3_235b_a22b_math.toml", 32, ["235,093,634,560", "8 attention groups", "by RDMA"]),
    ],
)
def test_the_large_recipes_fit_their_clusters(capsys, recipe, nodes, details):
    said = check(capsys, recipe, f"--nodes={nodes}", "--gpus=8", "--gpu-memory-gb=80")
    assert f"uses {8 * nodes} of {8 * nodes} GPUs" in said and "gets reward 1" in said
    assert not re.search("not fit|barely fits|idle|cannot lose", said)
    assert all(detail in said for detail in details)


@pytest.mark.timeout(300)
@pytest.mark.parametrize(
    ("recipe", "model", "details"),
    [
        ("qwen3_5_35b_a3b_math.toml", "qwen3.5-35b-a3b", ["34,660,610,688", "3,454,988,928"]),
        ("glm_4_7_flash_math.toml", "glm-4.7-flash", ["3,896,766,080", "4 attention groups"]),
    ],
)
def test_the_recipes_of_wrapped_experts_fit_eight_hosts(tmp_path, capsys, recipe, model, details):
    save_tokenizer(folder := models.write(tmp_path, model))
    models.write_weights(folder, shapes := read_architecture(folder).tensor_shapes())
    models.write_index(folder, shapes)
    cluster = "--nodes=8", "--gpus=8", "--gpu-memory-gb=80"
    said = check(capsys, recipe, f"--model.hf_assets_path={folder}", *cluster)
    assert "uses 64 of 64 GPUs" in said and "gets reward 1" in said
    assert not re.search("not fit|barely fits|idle|cannot lose", said)
    assert all(detail in said for detail in details)


def test_the_lora_recipe_would_not_fit_without_lora(capsys):
    argv = ["qwen3_4b_lora_1gpu.toml", *LOCAL_DATA, "--gpus=1", "--gpu-memory-gb=24"]
    argv += ["--lora.rank=0", "--training.dtype=bfloat16"]
    assert "no layout fits 1 GPU of 24 GiB" in check(capsys, *argv, code=2)


def test_what_does_not_fit_is_named_with_a_remedy(capsys):
    said = check(capsys, "qwen3_8b_math.toml", "--gpus", "8", "--gpu-memory-gb", "16")
    assert re.search(r"trainer-0 does not fit: .*optimizer 15\.3.* has 16\.0 GiB; raise", said)
    assert "or split long samples with --parallelism.context_parallel_degree=2" in said
    assert re.search(r"engine-1 does not fit: .*weights 15\.3.*--tp-size", said)


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ("--gpus 7", "needs 8 GPUs (4 for engines, 1 x 4 for replica groups"),
        ("--gpus -1", "--gpus must be from 0"),
        ("--gpus 8 --gpu-memory-gb nan", "must be a size"),
        ("--gpus 0 --gpu-memory-gb 80", "add --gpus N"),
    ],
)
def test_refusals(capsys, options, message):
    assert message in check(capsys, "qwen3_8b_math.toml", *options.split(), code=2)


def test_missing_data_is_a_warning_only_while_the_job_is_not_set_up_here(capsys, tmp_path):
    (tmp_path / "data/math.jsonl").unlink()
    said = check(capsys, "qwen3_8b_math.toml")
    assert "--gpus 8 plans it for GPUs" in said and "were not checked: data/math.jsonl" in said
    absent = ["rl_ft.toml", "--data.path", "absent.jsonl"]
    assert "were not checked: absent.jsonl" in check(capsys, *absent, "--gpus", "4")
    assert "error: absent.jsonl" in check(capsys, *absent, code=2)


def test_the_chat_template_of_an_absent_model_is_not_judged(capsys):
    keys = ["--data.path=data/math.jsonl", '--data.chat_template_kwargs={"enable_thinking": false}']
    assert "does not use 'enable_thinking'" in check(capsys, "rl_ft.toml", *keys, code=2)
    said = check(capsys, "qwen3_8b_math.toml", *keys, "--gpus=8")
    assert "gets reward" in said and "chat template" not in said


def test_another_machine_gets_the_defaults_of_gpus(capsys):
    said = check(capsys, "smollm2_135m.toml", "--quick", "--gpus", "4")
    assert "activation_checkpoint.mode = 'full'" in said and re.search(r"trainer-1 +2\n", said)


@pytest.mark.parametrize(("response", "reward"), [(r"So \boxed{1200}.", 1), (r"\boxed{600}", 0)])
def test_the_gsm8k_recipe_reads_and_scores_its_layout(response, reward):
    tiny = ["--model.flavor", "tiny", "--model.hf_assets_path", ""]
    job = resolve(["--job.config_file", "qwen3_gsm8k_4gpu.toml", *LOCAL_DATA, *tiny])
    found = preview(job, [response], print)
    assert (found["rows"], found["eval_prompts"], found["reward"]) == (3, 2, reward)
    assert "in 2 crates?" in found["prompt"] and r"\boxed{}" in found["prompt"]


def test_a_job_that_uses_no_gpus_is_planned_for_the_cpu(capsys):
    assert "job.use_gpus is false" in check(capsys, "rl_ft.toml", "--quick", "--gpus=1")
    said = check(capsys, "rl_ft.toml", "--quick", "--gpus=1", "--job.use_gpus", code=2)
    assert "needs 4 GPUs" in said


def test_check_names_a_limit_on_groups_that_has_grown(capsys):
    job = "rl_ft.toml", "--rollout.engines=4", "--rl.groups_per_step=200"
    assert "up to 128 prompt groups are generated at a time" in check(capsys, *job)
    assert "at a time" not in check(capsys, *job, "--rollout.max_concurrent_groups=64")
