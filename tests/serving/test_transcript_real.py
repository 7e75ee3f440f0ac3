"""Real SGLang still gives the recorded answers that the fake engine is checked against."""

import json
from pathlib import Path

import pytest
import transcript
from policies import write_policy
from serving_role import serving_role

pytestmark = pytest.mark.extended


@pytest.mark.timeout(240)
def test_transcript_of_the_real_engine(tmp_path: Path) -> None:
    with serving_role(tmp_path, engines=1) as role:
        role.until(lambda: "starting" not in role.states())
        role.publish(0)
        weights, _ = write_policy(tmp_path / "transcript", role.model, 77, scale=1.5)
        found = transcript.replay(role.engines()[0]["url"], weights, role.admin_key(0))
    expected = json.loads(transcript.RECORDED.read_text())
    for name, answer in expected.items():
        assert without_state(found[name]) == without_state(answer), name


def without_state(answer: dict) -> dict:
    """Versions before the first update and checksums depend on what was served before."""
    return {k: v for k, v in answer.items() if k not in ("version", "versions", "sums")}
