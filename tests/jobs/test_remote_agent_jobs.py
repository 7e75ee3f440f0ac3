"""Real jobs whose agents run on another host. Both hosts are namespaces without an uplink."""

import contextlib
import json
import os
import shutil
from collections import defaultdict
from pathlib import Path

import pytest
from episode_job import Episodes
from job_run import FAKES, Job
from namespace_host import Host, why_impossible
from namespace_network import SUBNET, Network
from optional_libraries import INSTALL_S, NO_SERVICES, remote_clients
from tool_models import call_text

from torchtitan_rl_ft.base.events.log import Kind
from torchtitan_rl_ft.journal.read_only import read_journal
from torchtitan_rl_ft.models.tiny import TinySpec

pytestmark = [
    pytest.mark.extended,
    pytest.mark.cold,  # a warm start would stay in the network of the test
    pytest.mark.timeout(INSTALL_S + 900),
    pytest.mark.skipif(bool(why_impossible()), reason=why_impossible() or ""),
]

HEAD, SANDBOX = f"{SUBNET}.1", f"{SUBNET}.2"
STEPS, SAMPLES = 3, 4
KEYS = {
    "environment.agent": "remote_harness.py:play",
    "environment.endpoint_address": f"{HEAD}:8300",
    "environment.options": json.dumps({"host": SANDBOX, "port": 9000}),
    "environment.max_turns": 6,
    "environment.max_reply_tokens": 32,
    "data.path": "rows.jsonl",
    "fault_tolerance.replica_groups": 1,
    "training.steps": STEPS,
    "training.seq_len": 768,
    "optimizer.lr": 1e-4,
    "rl.mode": "sync",
    "rl.groups_per_step": 1,
    "rl.samples_per_prompt": SAMPLES,
    "rollout.max_prompt_tokens": 384,
    "rollout.max_response_tokens": 384,
}


@contextlib.contextmanager
def hosts(folder, client):
    """Yields the network and the job's host, while the harness serves on the other one."""
    python, names = remote_clients(), f"127.0.0.1 localhost\n{HEAD} head\n{SANDBOX} sandbox\n"
    env = NO_SERVICES | {"PATH": os.environ["PATH"], "GATES": str(folder / "calls")}
    options = {"etc_hosts": names, "shared": [folder, python.parents[1]], "cwd": folder, "env": env}
    with contextlib.ExitStack() as stack:
        network = stack.enter_context(contextlib.closing(Network()))
        for name, address in ("head", HEAD), ("sandbox", SANDBOX):
            host = Host(name, address, **options)
            stack.callback(host.power_off)
            network.plug(host)
            if name == "head":
                head = host
        log = stack.enter_context(open(folder / "harness.log", "w"))
        script = shutil.copy(FAKES / "remote_harness.py", folder)
        host.spawn(python, script, SANDBOX, "9000", client, stdout=log, stderr=log)
        yield network, head


def open_episodes(job):
    """The journal's records of each episode that has not ended, and the number of all."""
    records = defaultdict(list)
    with read_journal(job.folder.journal) as rows:
        for *key, record in rows("SELECT group_id, sample, record FROM turns ORDER BY id"):
            records[tuple(key)].append(json.loads(record))
    return {key: own for key, own in records.items() if own[-1]["type"] != "End"}, len(records)


def held_replies(job, gates):
    """Wait until every open episode is in its second command. Returns their replies."""

    def all_are_held():
        if not (held := len([*gates.glob("held-*")])):
            return False
        playing, started = open_episodes(job)
        return started == SAMPLES and held == len(playing)

    job.wait_for(all_are_held, "episodes in their second command", timeout_s=300)
    for marker in gates.glob("held-*"):
        marker.unlink()
    playing = open_episodes(job)[0]
    return {key: [r for r in own if r["type"] == "Reply"] for key, own in playing.items()}


@pytest.mark.parametrize("client", ["mini-swe-agent", "anthropic"])
def test_a_client_on_another_host_trains_through_kills(tmp_path, client):
    gates, calls = tmp_path / "calls", [call_text("bash", command=f"work {n}") for n in (1, 2)]
    with Job(tmp_path / "run") as job:
        episodes = Episodes(job, KEYS, calls=calls, spec=TinySpec(max_positions=1024))
        (gates / "hold").touch()
        with hosts(tmp_path, client) as (network, head):
            job.wait_for(Path(gates, "ready").exists, "the harness")
            with head.network():
                episodes.start()
            before = held_replies(job, gates)
            job.strike("rollout")
            # The clients get as far as before, and the job generates no reply for that.
            assert held_replies(job, gates) == before
            assert before and all(len(replies) >= 2 for replies in before.values())
            job.strike("engine-0")
            (gates / "hold").unlink()  # the next requests wait for a new engine
            job.wait_step(1, timeout_s=300)
            job.strike("trainer-0")
            job.wait_step(STEPS, timeout_s=300)
            episodes.finish()
            assert [
                line for line in network.foreign_attempts() if line.startswith(("sandbox", SANDBOX))
            ] == []
    assert [job.attempts(name) for name in ("rollout", "engine-0", "trainer-0")] == [2, 2, 2]
    recoveries = [event.data for event in job.events(Kind.PARTIAL) if event.phase == "recover"]
    assert [each["recovery"] for each in recoveries] == ["replay"] * len(before)
    played = [json.loads(line) for line in job.folder.transcripts.read_text().splitlines()]
    assert len(played) == STEPS * SAMPLES
    assert {(each["turns"], each["restarts"], each["error"]) for each in played} == {(3, 0, "")}
    # The harnesses of the lost episodes went on, but their keys had died.
    assert "AuthenticationError" in (tmp_path / "harness.log").read_text()
    assert any(row["grad_norm"] > 0 for row in job.metrics())
    assert all(row["rewards/environment/commands"] > 0 for row in job.metrics())
