"""Real `torchtitan join` processes with fake engines, and the real serving service."""

import asyncio
import contextlib
import dataclasses
import json
import math
import signal

import numpy as np
import pytest
from joined_workers import joinable_job
from safetensors.numpy import load_file
from serving_role import living

from torchtitan_rl_ft.job.chaos.proxy import TcpProxy
from torchtitan_rl_ft.serving.joining import link
from torchtitan_rl_ft.serving.joining.ticket import JoinKey

pytestmark = [pytest.mark.extended, pytest.mark.timeout(180)]

NORM = "model.norm.weight"
SLOW = {"FAKE_SGLANG_FAULTS": json.dumps({"token_s": 0.02})}


@pytest.fixture
async def job(tmp_path):
    async with (
        joinable_job(tmp_path, stream_interval_tokens=2) as job,
        job.pool.service.gate.opened(patient=False),
    ):
        yield job


async def proxy_to(job, kind=TcpProxy):
    host, port = job.address.split(":")
    proxy = kind(host, int(port))
    await proxy.start()
    return proxy


def other_norm(job, value):
    return {NORM: np.full_like(load_file(job.pool.model / "model.safetensors")[NORM], value)}


async def answers(job, tokens=8, prompts=4):
    sampling = {"max_new_tokens": tokens, "ignore_eos": True}
    asked = (
        job.pool.generate(f"r{n}", input_ids=[3, 4, n], seeds=[1, 2], sampling=sampling)
        for n in range(prompts)
    )
    return [sample for samples in await asyncio.gather(*asked) for sample in samples]


def tokens_of(samples):
    return [list(sample.output_ids) for sample in samples]


def engines_of(samples):
    return {source.partition("@")[0] for sample in samples for *_, source in sample.sources}


async def test_a_worker_serves_each_version_from_patches_and_leaves_with_the_job(job):
    alone = await answers(job)
    worker = job.worker("--engines", "2")
    await job.until_serving(2)
    together = await answers(job)
    assert tokens_of(together) == tokens_of(alone)
    assert engines_of(together) == {"engine-0", "joined-0", "joined-1"}

    policy = await job.publish(1, change=other_norm(job, 3))
    await job.until_serving(2)
    assert worker.weights.read_bytes() == policy.data
    assert "weights of step 1: received 0.00 MB" in worker.out
    assert "weights of step 0: received 0.00 MB" not in worker.out
    installs = [(e["version"], e["proof"]) for e in job.pool.seen("install", subject="joined-1")]
    assert installs == [(1, "exact"), (2, "exact")]
    status = job.pool.service.status()
    assert [e["duty"] for e in status["engines"]] == ["active", "joined", "joined"]
    assert (status["groups"][0]["engines"], status["groups"][0]["serving"]) == (3, 3)
    assert job.pool.service.take_usage().added_ranks == 2

    processes = {member.pid for member in worker.tree()}
    await job.pool.service.gate.end()
    assert await worker.exit_code() == 0
    assert worker.out.endswith("the job has ended\n")
    assert not living(processes) and not worker.weights.exists()
    assert not job.pool.seen("fault") and not job.pool.seen("warn")
    assert job.ticket().rpartition("/")[2] not in json.dumps(job.pool.events.events) + worker.out


@pytest.mark.parametrize("fault", ["term", "kill", "freeze", "cut", "crash"])
async def test_samples_continue_elsewhere_with_their_tokens(job, fault):
    alone = await answers(job, tokens=200)
    proxy = await proxy_to(job)
    worker = job.worker(ticket=job.ticket(proxy.url), env=SLOW)
    await job.until_serving()
    (engine,) = job.joined
    await job.pool.fault(0, token_s=0.02)
    asking = asyncio.create_task(answers(job, tokens=200))
    await job.until(lambda: engine.history.token_mono_s > 0)
    root, server, *_ = processes = worker.tree()
    {
        "term": root.terminate,
        "kill": root.kill,
        "freeze": lambda: worker.signal_all(signal.SIGSTOP),
        "cut": proxy.blackhole,
        "crash": server.kill,
    }[fault]()
    await job.until(engine.gone.is_set)
    await job.pool.fault(0, token_s=0)

    assert tokens_of(await asking) == tokens_of(alone)
    assert job.pool.service.sampler.status()["wasted_tokens"] == 0
    assert engine.incident.fatal is (fault == "crash"), "only a crash may be a prompt's fault"
    assert len(job.pool.seen("fault", subject="joined-0")) == (fault != "term")
    if fault in ("term", "kill"):
        assert await worker.exit_code() == (0 if fault == "term" else -signal.SIGKILL)
        await job.until(lambda: not living({server.pid}))
    else:
        worker.signal_all(signal.SIGCONT)
        proxy.lift()
        await job.publish(1, scale=1.5)
        await job.until_serving()
        assert "joined-0" in engines_of(await answers(job))
        assert job.joined[0].source == engine.source, "a verdict on its samples still finds it"
        assert (server in worker.tree()) == (fault != "crash"), processes
    await proxy.close()


async def test_only_a_joined_engine_gets_seeds_in_a_job_without_them(job):
    """The fake is deterministic although serving takes it not to be, as a worker's CPU is."""
    job.pool.commands.is_seeded = False
    job.worker()
    await job.until_serving()
    groups = await asyncio.gather(*(job.pool.generate(f"r{n}", n=3) for n in range(2)))
    different = {group[0].engine: len(set(map(tuple, tokens_of(group)))) for group in groups}
    assert different == {"engine-0": 1, "joined-0": 3}


async def test_a_prompt_is_convicted_only_on_engines_of_the_job(job):
    poison = {"FAKE_SGLANG_FAULTS": json.dumps({"poison": [3, 4, 1]})}
    job.worker("--engines", "3", env=poison)
    await job.until_serving(3)
    assert len(await answers(job)) == 8
    await job.until(lambda: job.pool.seen("fault"))  # the worker's report can follow the answers
    assert [e["subject"][:6] for e in job.pool.seen("fault")] == ["joined"]


async def test_nothing_waits_for_a_frozen_worker(job, monkeypatch):
    monkeypatch.setattr(link, "SILENT_S", 1000.0)
    worker = job.worker()
    await job.until_serving()
    worker.signal_all(signal.SIGSTOP)
    assert (await job.pool.service.check(1000.0))["checked"] == 1
    for step in 1, 2, 3:
        await job.publish(step, scale=1 + step / 10)
        assert engines_of(await answers(job)) == {"engine-0"}
    assert len(job.pool.service.weight_servers.all[0].copies) == 2, "no version is kept for it"
    worker.signal_all(signal.SIGCONT)
    await job.until_serving()
    assert job.joined[0].version == 4


class MeteredLink(TcpProxy):
    """Passes the first 8 kB of each connection and `allowed` further bytes, and then cuts it."""

    allowed = math.inf

    async def _pump(self, reader, writer):
        sent = 0
        with contextlib.suppress(OSError):
            while data := await reader.read(4096):
                if (sent := sent + len(data)) > 8192:
                    if self.allowed <= 0:
                        await asyncio.sleep(0.1)  # aiohttp drops what is unread at the cut
                        break
                    self.allowed -= len(data)
                writer.write(data)
                await writer.drain()
            writer.write_eof()


async def test_a_first_download_outlasts_its_versions(job):
    """The job holds two versions, and the worker never gets one of them whole."""
    proxy, step = await proxy_to(job, MeteredLink), 0
    proxy.allowed = 0
    worker = job.worker(ticket=job.ticket(proxy.url))

    def has_weights():
        return "starting the engines" in worker.out

    while not has_weights():
        assert (step := step + 1) < 30, worker.out
        policy = await job.publish(step, change=other_norm(job, step))
        proxy.allowed = len(policy.data) // 3
        await job.until(lambda: proxy.allowed <= 0 or has_weights())
        cut = proxy.accepted
        await job.until(lambda cut=cut: proxy.accepted > cut or has_weights())
    proxy.allowed = math.inf
    await job.until_serving()
    assert step > 2 and worker.weights.read_bytes() == policy.data
    await proxy.close()


async def test_a_damaged_copy_is_fetched_again_and_blames_no_version(job):
    worker = job.worker()
    await job.until_serving()
    with worker.weights.open("r+b") as file:
        file.seek(-1, 2)
        file.write(b"\x55")
    policy = await job.publish(1)
    await job.until_serving()
    assert worker.weights.read_bytes() == policy.data and not job.pool.seen("fault")
    assert job.pool.service.versions.awaits_publish is None


async def test_an_engine_that_misses_an_update_gets_no_work(job):
    worker = job.worker(env={"FAKE_SGLANG_FAULTS": json.dumps({"skip_tensor": NORM})})
    await job.until_serving()
    (engine,) = job.joined
    await job.publish(1, change=other_norm(job, 3))
    await job.until(engine.gone.is_set)
    assert f"1 of {len(engine.checksums.proved[0])} parameters differ; {NORM}" in engine.reason
    assert [e["version"] for e in job.pool.seen("install", subject="joined-0")][:1] == [1]
    assert job.pool.service.versions.awaits_publish is None
    await job.until(lambda: "restarting engine-0" in worker.out)


async def test_a_wrong_engine_ends_its_worker(job):
    worker = job.worker()
    await job.until_serving()
    job.joined[0].convict("it computed wrong log-probs")
    assert await worker.exit_code() == 2
    assert "the job refuses engine-0: it computed wrong log-probs" in worker.out


async def test_a_revoked_ticket_ends_its_workers_and_the_new_one_works(job):
    old, worker = job.ticket(), job.worker()
    await job.until_serving()
    JoinKey.replace(job.pool.folder.join_key)
    assert await worker.exit_code() == 2 and "the ticket was revoked" in worker.out
    late = job.worker(ticket=old)
    assert await late.exit_code() == 2
    assert late.out.count("\n") == 1 and "the ticket was revoked, or is not for" in late.out
    job.worker()
    await job.until_serving()


async def test_a_worker_restarts_its_engines_for_a_job_with_other_settings(tmp_path):
    def engines():
        return [
            line for each in worker.tree()[1:] if "--port" in (line := " ".join(each.cmdline()))
        ]

    small = "--max-total-tokens=2400"
    async with joinable_job(tmp_path, engine_args=[small]) as job:
        service, worker = job.pool.service, job.worker()
        async with service.gate.opened(patient=False):
            await job.until_serving()
            assert engines() and all(small in line for line in engines())
        await job.until(lambda: not job.joined)
        shared = service.gate._shared
        shared.rollout = dataclasses.replace(shared.rollout, engine_args=[])
        async with service.gate.opened(patient=False):
            await job.until_serving()
            assert engines() and not any(small in line for line in engines())
        assert worker.out.count("the job's settings have changed") == 1


async def test_a_worker_waits_for_serving_to_come_back(tmp_path):
    async with joinable_job(tmp_path) as job:
        gate, worker = job.pool.service.gate, job.worker()
        await job.until(lambda: "no job answers" in worker.out)
        async with gate.opened(patient=False):
            await job.until_serving()
            engines = worker.tree()
        policy = await job.publish(1, scale=2.0)
        async with gate.opened(patient=False):
            await job.until_serving()
        assert worker.tree() == engines and worker.weights.read_bytes() == policy.data
        impatient = job.worker("--wait", "0")
        assert await impatient.exit_code() == 1
        assert (
            impatient.out.count("\n") == 1 and f"no job answers at {job.address}" in impatient.out
        )


@pytest.mark.parametrize(
    ("fault", "why"),
    [
        ({"die_at_start": "no such kernel"}, "no such kernel"),
        ({"cache_tokens": 81}, "its KV cache holds 81 tokens and a sample can have 80"),
    ],
)
async def test_a_machine_whose_engine_is_unfit_says_why(job, fault, why):
    worker = job.worker(env={"FAKE_SGLANG_FAULTS": json.dumps(fault)})
    assert await worker.exit_code() == 2
    assert "error: no engine works here" in worker.out and why in worker.out.partition("error:")[2]
    assert "Traceback" not in worker.out and not job.pool.seen("fault")
