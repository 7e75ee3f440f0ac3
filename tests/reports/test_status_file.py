"""`torchtitan report --html`."""

import json

import pytest
from shown_responses import HOSTILE, SHOWN, keep, saved_data
from upgrade.harness import unpack
from upgrade.releases import FIFTH, RELEASES

from torchtitan_rl_ft import cli
from torchtitan_rl_ft.base.run_folder import RunFolder
from torchtitan_rl_ft.reports import status_file


@pytest.fixture
def folder(tmp_path):
    return RunFolder(unpack(tmp_path))


def saved(run):
    assert cli.main(["report", str(run), "--html"]) == 0
    return saved_data(run / "report.html")


@pytest.mark.parametrize("release", RELEASES)
def test_the_killed_run_of_a_release(tmp_path, release, capsys):
    data = saved(unpack(tmp_path, release))
    status = data["api/status"]
    assert status["health"]["state"] == "ended" and "was killed" in status["phase"]
    assert status["curves"]["reward"] and status["time_left_s"] is None
    kept = [1, 2, 3, 4, 5] if release in RELEASES[RELEASES.index(FIFTH) :] else []  # with responses
    assert [each["step"] for each in data["responses"]] == kept
    assert "leaves out" not in capsys.readouterr().err


def test_text_stays_text_and_secrets_stay_out(folder, monkeypatch):
    monkeypatch.setenv("JUDGE_API_KEY", "sk-<12345>")
    secret = folder.secret(create=True)
    keep(folder, 1, f"{HOSTILE} sk-<12345> {secret}")
    (turn,) = saved(folder.path)["responses"][0]["best"][0]["turns"]
    assert turn["text"] == f"{SHOWN} {'*' * 10} {'*' * len(secret)}"


def test_a_long_run_keeps_its_ends_and_its_jump(folder, monkeypatch):
    monkeypatch.setattr(status_file, "RESPONSE_BYTES", 200_000)
    rows = [{"step": n, "rewards/right/mean": float(n >= 134)} for n in range(1, 201)]
    folder.metrics.write_text("".join(json.dumps(row) + "\n" for row in rows))
    for step in range(1, 201):
        keep(folder, step, "<" * 1000)
    assert {each["step"] for each in saved(folder.path)["responses"]} > {1, 65, 133, 134, 200}
    assert (folder.path / "report.html").stat().st_size < 320_000


def test_a_damaged_evaluation_is_left_out(folder, capsys):
    folder.latest_evaluation.write_text('{"step"')
    assert saved(folder.path)["api/evaluation"] == {"answers": []}
    assert "leaves out eval.json" in capsys.readouterr().err


def test_a_named_file(folder, tmp_path, capsys):
    command, file = ["report", str(folder.path), "--json", "--html"], tmp_path / "a.html"
    assert cli.main([*command, str(file)]) == 0
    assert json.loads(capsys.readouterr().out)["bytes"] == file.stat().st_size
    for wrong, error in ((tmp_path, "is a directory"), (file / "b", "cannot be written")):
        assert cli.main([*command, str(wrong)]) == 2
        assert error in capsys.readouterr().err
