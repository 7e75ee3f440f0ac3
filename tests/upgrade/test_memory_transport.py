"""The weight transport "memory", which runs up to 0.6.0 have stored as "nixl"."""

import json
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from torchtitan_rl_ft import cli
from torchtitan_rl_ft.base.run_folder import RunFolder
from torchtitan_rl_ft.config.errors import ConfigError
from torchtitan_rl_ft.config.resolve import Resolved, resolve
from torchtitan_rl_ft.job import session, transport
from torchtitan_rl_ft.job.upgrade.folder import upgrade

from .harness import unpack
from .releases import SECOND, SEVENTH


@pytest.mark.parametrize("release", [SECOND, SEVENTH], ids=str)
def test_a_stored_run_has_the_new_name(tmp_path, monkeypatch, capsys, release):
    monkeypatch.chdir(tmp_path)
    run = RunFolder(unpack(tmp_path, release))

    def stored():
        return json.loads(run.resolved_config.read_text())["values"]["rollout"]["weight_transport"]

    assert Resolved.read(run.path, only_to_look=True).get(transport.KEY) == "memory"
    assert stored() == "nixl"
    upgrade(run)
    assert stored() == "memory"
    assert '"nixl"' in (run.path / "events.jsonl").read_text()
    cli.main(["report", "run"])
    assert "transport  memory" in capsys.readouterr().out


def test_a_kept_session_that_says_the_old_name_has_weight_servers(tmp_path, monkeypatch):
    job = resolve(["--job.config_file=rl_ft_debug.toml", f"--job.dump_folder={tmp_path}"])
    kept = session.Session(job)
    record = SimpleNamespace(serving=Mock(alive=lambda: True))
    kept.folder = Mock(read=lambda: record)
    client = Mock(get=Mock(return_value={"transport": "nixl"}))
    monkeypatch.setattr(session, "client_of", lambda *_: client)
    decided, choice = transport.decide(job, kept)
    assert decided.get(transport.KEY) == "memory" and "has weight servers" in choice.reason


def test_the_old_name_gets_one_error_with_the_new_one(tmp_path):
    file = tmp_path / "job.toml"
    file.write_text('[rollout]\nweight_transport = "nixl"')
    for word in (f"--job.config_file={file}", "--rollout.weight_transport=nixl"):
        with pytest.raises(ConfigError) as refused:
            resolve([word])
        assert str(refused.value).endswith("transport: 'nixl' has a new name: write 'memory'")
        assert "\n" not in str(refused.value)
