"""N-gram drafts are refused where the engines run on a CPU."""

import json

import pytest

from torchtitan_rl_ft.base.host.gpus import Gpu, assume_gpus
from torchtitan_rl_ft.config.resolve import resolve
from torchtitan_rl_ft.job.preflight.checks.engines import drafts
from torchtitan_rl_ft.job.preflight.start import Command, Start

NGRAM = ["--speculative-alg", "ngram"]


@pytest.mark.parametrize(
    ("shared", "own", "gpus", "paths"),
    [
        (NGRAM, [], 0, ["rollout.engine_args"]),
        ([], NGRAM, 0, ["rollout.groups[1].engine_args"]),
        (NGRAM, NGRAM, 4, []),
        ([], [], 0, []),
    ],
)
def test_one_error_names_the_key(tmp_path, monkeypatch, shared, own, gpus, paths):
    monkeypatch.chdir(tmp_path)
    groups = [{"name": "a"}, {"name": "b", "engine_args": own}]
    keys = [f"--rollout.engine_args={json.dumps(shared)}", f"--rollout.groups={json.dumps(groups)}"]
    with assume_gpus([Gpu(str(i), 80 << 30) for i in range(gpus)]):
        texts = [found.text for found in drafts(Start(resolve(keys), Command.CHECK))]
    assert [text.split()[0] for text in texts] == paths
    assert all("cannot run on a CPU; remove it" in text for text in texts)
