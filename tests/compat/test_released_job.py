"""The run that the release left resumes with its plug-ins, routes and metrics."""

import pytest

from torchtitan_rl_ft.rollout.dumps import load_dump

from . import surface
from .harness import Workspace, read_lines
from .resumed_job import OTHER_ROUTES, resume

pytestmark = pytest.mark.timeout(600)


@pytest.fixture(scope="module")
def workspace(tmp_path_factory):
    with Workspace(tmp_path_factory.mktemp("released")) as workspace:
        yield workspace.restore()


@pytest.fixture(scope="module")
def sealed(workspace):
    """Digests of the batches that the release sealed."""
    return [dump_of(workspace, step).digest for step in range(1, 7)]


@pytest.fixture(scope="module")
def job(workspace, sealed):
    return resume(workspace)


def dump_of(workspace, step):
    return load_dump(workspace.run / f"rollouts/{step}.safetensors")


def events(workspace, kind):
    return [e for e in read_lines(workspace.run / "events.jsonl") if e["kind"] == kind]


def test_it_resumes_from_the_checkpoint_with_a_clean_ledger(workspace, sealed, job):
    assert job.exit_codes == [75, 0], workspace.log()
    assert events(workspace, "restore")[0]["step"] == 4
    ledger = workspace.json("report", "run", "--ledger")
    assert ledger["ok"] and ledger["problems"] == []
    assert [commit["step"] for commit in ledger["history"]] == list(range(1, job.steps + 1))
    assert [commit["digest"] for commit in ledger["history"][:6]] == sealed


def test_the_restored_model_and_optimizer_repeat_the_step_of_the_release(workspace, job, tmp_path):
    """Step 5 is trained again. The release rolled batch 6 out with the policy that it gave."""
    before, after = Workspace(tmp_path).restore().metrics(), workspace.metrics()
    assert after[4]["grad_norm"] == pytest.approx(before[4]["grad_norm"], rel=1e-3)
    assert after[5]["logprob_diff/mean"] < 1e-3


def test_a_session_of_the_release_is_taken_over(workspace, job):
    assert "reattach" in [event.get("phase") for event in events(workspace, "run")]


def test_the_plugins_work(workspace, job):
    samples = [s for step in range(1, job.steps + 1) for s in dump_of(workspace, step).samples()]
    visits = {(sample.prompt["epoch"], sample.prompt["index"]) for sample in samples}
    assert len(visits) == 4 * job.steps  # the source continued at its position
    assert all(index % 5 for _, index in visits)
    assert all(10 <= sample.reward <= 11 for sample in samples)
    assert 10 <= job.documents["finished: report --json"]["eval_reward"] <= 11
    assert (workspace.run / "reward-closed").exists()


def test_json_fields_of_commands_routes_and_metrics(job):
    assert surface.missing_fields("live_fields", job.documents) == {}


def test_prometheus_names_types_and_labels(job):
    for name, released in surface.pinned("prometheus").items():
        assert set(released) <= set(job.prometheus[name]), name


def test_routes(job):
    assert "<html" in job.page
    for (role, method), routes in OTHER_ROUTES.items():
        for route in routes.split():
            assert method in job.methods[role, route], (role, route)
    assert job.without_token == {
        "supervisor": 200,
        "serving": 401,
        "rollout": 401,
        "inspector": 401,
    }
