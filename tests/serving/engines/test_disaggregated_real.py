"""A real prefill and a real decode engine with NIXL, compared with a regular engine."""

from __future__ import annotations

import uuid
from concurrent.futures import ThreadPoolExecutor

import httpx
import psutil
import pytest
from serving_role import serving_role, tree_of

from torchtitan_rl_ft.serving.engines.pair import with_rooms

pytest.importorskip("nixl_cu13", reason="the KV transfer needs the extra ucx")
pytestmark = [pytest.mark.extended, pytest.mark.timeout(300)]

# So small that prompts are sent in chunks, and requests wait between the engines or are retracted.
SMALL = ["--chunked-prefill-size=16", "--max-total-tokens=400", "--num-reserved-decode-tokens=1"]
PROMPT = [3 + i % 7 for i in range(40)]


@pytest.fixture(scope="module")
def role(tmp_path_factory):
    arguments = ["--disaggregation-transfer-backend=nixl", *SMALL]
    groups = [{"name": r, "role": r, "engine_args": arguments} for r in ("prefill", "decode")]
    run = tmp_path_factory.mktemp("pair")
    with serving_role(run, groups=[*groups, {"name": "regular"}]) as role:
        role.until(lambda: role.started() or role.events("exit"))
        assert role.events("exit") == []
        role.publish(0)
        yield role


def answers(role, group, seed, tokens):
    sampling = {"max_new_tokens": tokens, "ignore_eos": True}
    request = {"input_ids": PROMPT, "seeds": [seed, seed + 1000], "sampling": sampling}
    samples = role.generate(uuid.uuid4().hex, group=group, **request)
    return [(s["output_ids"], s["logprobs"]) for s in samples]


@pytest.mark.parametrize("tokens", [1, 4, 70])
def test_the_pair_samples_what_a_regular_engine_does(role, tokens):
    assert answers(role, "decode", tokens, tokens) == answers(role, "regular", tokens, tokens)


def test_every_port_is_on_loopback(role):
    answers(role, "decode", 0, 2)
    prefill, decode, _ = role.engines()
    pids = tree_of(prefill["pid"]) | tree_of(decode["pid"])
    sockets = [s for pid in pids for s in psutil.Process(pid).net_connections("inet")]
    assert prefill["bootstrap_port"] in {s.laddr.port for s in sockets}
    assert {s.laddr.ip.removeprefix("::ffff:") for s in sockets} == {"127.0.0.1"}


@pytest.mark.parametrize("slot", [0, 1], ids=["prefill", "decode"])
def test_an_engine_frees_a_request_that_the_other_refused(role, slot):
    """Serving only closes the connection."""
    engines = role.engines()
    url = engines[slot]["url"]

    def waiting():
        queues = role.ask_engine(engines[slot], "/v1/loads")["loads"][0]["disaggregation"]
        return sum(n for name, n in queues.items() if name.endswith("_queue_reqs"))

    body = {"input_ids": PROMPT, "sampling_params": {"n": 2, "max_new_tokens": 4}, "stream": True}
    body = with_rooms(body, "127.0.0.1", engines[0]["bootstrap_port"])
    with httpx.stream("POST", f"{url}/generate", json=body, headers=role.key):
        role.until(lambda: waiting() == 2, 30)
    role.until(lambda: waiting() == 0, 30)
    assert answers(role, "decode", 5, 4) == answers(role, "regular", 5, 4)


@pytest.mark.parametrize(("step", "tokens"), [(100, 8), (200, 40)])
def test_installs_under_load_fail_no_request(role, step, tokens):
    """All versions have the same weights, so the answers are known."""
    seeds, moves = range(step, step + 10), len(role.events("move"))
    with ThreadPoolExecutor(len(seeds)) as threads:
        asked = [threads.submit(answers, role, "decode", seed, tokens) for seed in seeds]
        for later in range(5):
            role.publish(step + later)
        expected = threads.map(lambda seed: answers(role, "regular", seed, tokens), seeds)
        assert [request.result() for request in asked] == list(expected)
    causes = {move["cause"] for move in role.events("move")[moves:]}
    assert causes == {"engine-0+engine-1 aborted the request"}
    assert role.events("fault") == role.events("exit") == []


def test_new_weights_reach_both_engines(role):
    before = answers(role, "decode", 300, 8)
    role.publish(300, scale=1.2)
    after = answers(role, "decode", 300, 8)
    assert before != after == answers(role, "regular", 300, 8)
