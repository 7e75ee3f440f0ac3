"""A real engine with two pipeline stages proves the weights of both."""

from __future__ import annotations

import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import httpx
import numpy as np
import pytest
from serving_role import FAKES, serving_role

pytestmark = [pytest.mark.extended, pytest.mark.timeout(200)]

LONG = {"max_new_tokens": 480, "ignore_eos": True}


def test_the_checksums_of_a_pipeline_parallel_engine_cover_every_stage(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("SGLANG_CPU_OMP_THREADS_BIND", "0|0")  # else a rank needs a NUMA node
    engine = {"engines": 1, "engine_args": ["--pp-size=2"], "max_restarts": 0}
    python = tmp_path / "python"
    python.write_text(f'#!/bin/sh\nexec {sys.executable} {FAKES / "cpu_pipeline.py"} "$@"\n')
    python.chmod(0o755)
    with serving_role(tmp_path, engine_python=str(python), **engine) as role:
        role.until_started(90)
        assert not role.events("fault"), role.events("fault")

        def checksums() -> list[dict[str, str]]:
            url = role.engines()[0]["url"] + "/weights_checker"
            headers = {"Authorization": f"Bearer {role.admin_key(0)}"}
            with httpx.Client(headers=headers, trust_env=False, timeout=30) as http:
                answer = http.post(url, json={"action": "checksum"}).raise_for_status()
            return [rank["checksums"] for rank in answer.json()["ranks"]]

        assert role.publish(1, scale=1.1, deadline_s=20)["installed"] == [0], role.events("fault")
        before = checksums()
        assert role.publish(2, scale=1.2)["installed"] == [0], role.events("fault")
        first, last = checksums()
        assert "model.embed_tokens.weight" in first and "lm_head.weight" in last
        assert first != before[0] and last != before[1] and not role.events("fault")

        # An update under load: no token may come from stages with different weights.
        with ThreadPoolExecutor(4) as threads:
            asked = [threads.submit(role.generate, f"load-{i}", sampling=LONG) for i in range(4)]
            role.until(lambda: role.status()["drawn_tokens"] > 0, 30)
            assert role.publish(3, scale=1.3)["installed"] == [0], role.events("fault")
            samples = [sample for future in asked for sample in future.result()]
        assert all(len(s["versions"]) == 480 for s in samples) and not role.events("fault")
        assert any(s["min_version"] < s["max_version"] for s in samples)

        # As far as serving can tell, the last stage misses this update.
        embedding = {"model.embed_tokens.weight": np.ones((16, 64), np.float32)}
        role.publish(4, scale=1.3, change=embedding, wait="none")
        role.until(lambda: role.events("fault"), 30)
        assert "checksums of rank 1 are those from before" in role.events("fault")[0]["cause"]
