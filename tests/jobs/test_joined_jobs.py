"""Real jobs for which workers generate, each on a host that has only loopback and its own files."""

import asyncio
import contextlib
import os
import socket
import subprocess
import sys
from pathlib import Path

import pytest
import stretching
from gated_job import GROUPS
from image_job import STEPS as IMAGE_STEPS
from image_job import ImageJob, assert_saw_the_same_images, write_job
from job_run import COMMAND, FAKES, WAIT_S, Job
from job_warnings import warnings_of
from namespace_host import HOME, Host, why_impossible
from twin_jobs import NO_EVALUATION, UnhurriedJob, layout, run_calmly, weight_difference

from torchtitan_rl_ft.base.events.log import Kind
from torchtitan_rl_ft.base.events.vitals import engine_gaps
from torchtitan_rl_ft.base.host.ports import free_port
from torchtitan_rl_ft.job.chaos.proxy import ProxyThread, TcpProxy
from torchtitan_rl_ft.job.session import client_of
from torchtitan_rl_ft.journal.read_only import read_journal
from torchtitan_rl_ft.serving.joining.ticket import TICKET_ENV

pytestmark = [
    pytest.mark.extended,
    pytest.mark.timeout(900),
    pytest.mark.skipif(bool(why_impossible()), reason=why_impossible() or ""),
]

CHECKOUT = Path(__file__).parents[2]
UPLINK_PORT = 7700
STEPS = 8


class Machine:
    """Its only way out is a port of its loopback, which leads to the job's."""

    def __init__(self, job, port, name):
        run = job.folder.path
        Path(f"{run}.stretched").mkdir(exist_ok=True)
        env = {key: os.environ[key] for key in ("PATH", "LD_LIBRARY_PATH") if key in os.environ}
        self.host = Host(
            name,
            "127.0.0.1",
            etc_hosts=f"127.0.0.1 localhost {name}\n",
            shared=[CHECKOUT, Path(sys.prefix), Path(f"{run}.stretched")],
            cwd=Path(HOME),
            env=env | {"OMP_NUM_THREADS": "1"} | stretching.environment(run, CHECKOUT),
        )
        self.host.run("ip", "link", "set", "lo", "up")
        assert not self.host.path(run).exists()
        with self.host.network():
            listening = socket.create_server(("127.0.0.1", UPLINK_PORT))

        class Proxy(TcpProxy):
            async def start(self, *_):
                self._server = await asyncio.start_server(self._accept, sock=listening)

        uplink = type("Uplink", (ProxyThread,), {"proxy_class": Proxy})
        self.uplink = uplink(f"http://127.0.0.1:{port}")
        printed = job.command("ticket", str(run), "--address", f"127.0.0.1:{UPLINK_PORT}")
        self.ticket, self._out = printed.stdout.strip(), run.parent / f"{name}.out"
        assert printed.returncode == 0, printed.stderr
        with self._out.open("wb") as out:
            self.worker = self.host.spawn(
                *COMMAND,
                "join",
                env={TICKET_ENV: self.ticket},
                stdout=out,
                stderr=subprocess.STDOUT,
            )

    @property
    def out(self):
        return self._out.read_text()

    def assert_left_with_the_job(self):
        assert self.worker.wait(WAIT_S) == 0, self.out
        assert self.out.endswith("the job has ended\n") and "warning" not in self.out
        assert not self.host.processes()

    def close(self):
        print(self.out)
        self.host.thaw()
        self.host.power_off()
        self.uplink.close()


@pytest.fixture
def port():
    return free_port()


@pytest.fixture
def rent(port):
    with contextlib.ExitStack() as stack:

        def rent(job, name="rented"):
            job.wait_for(lambda: job.folder.role_url("serving"), "serving")
            return stack.enter_context(contextlib.closing(Machine(job, port, name)))

        yield rent


def joinable(port):
    return f"--rollout.join_address 127.0.0.1:{port}"


def installs(job):
    return job.events(Kind.INSTALL, subject="joined-0")


def wait_for_install(job, after):
    job.wait_for(lambda: len(installs(job)) > after, "an install on the joined engine")


def joined_gaps(job):
    """The trainers' verdict on the joined engine's samples, for each step that had some."""
    return [gaps["joined-0"] for row in job.metrics() if "joined-0" in (gaps := engine_gaps(row))]


@contextlib.contextmanager
def in_a_joined_answer(job, step):
    """Run into `step`, and enter the block once the joined engine has sent some of its tokens."""

    def has_tokens():
        """More samples have begun than the job's own engine holds."""
        with contextlib.closing(client_of(job.session, job.session_record().serving)) as serving:
            own, *joined = serving.get("/v1/status", deadline_s=WAIT_S)["engines"]
        with read_journal(job.folder.journal) as rows:
            begun = rows(
                f"SELECT 1 FROM partials WHERE group_id > {(step - 1) * GROUPS}"
                " GROUP BY group_id, sample HAVING count(finish_reason) = 0"
            )
        return joined and joined[0]["in_flight"] > 1 and len(begun) > own["in_flight"] + 1

    job.run_to_half_of(step - 1)
    with stretching.stretched(job.folder.path, generate=0.15):
        job.allow_half_of(step)
        job.wait_for(has_tokens, "tokens of the joined engine")
        moves = len(job.events(Kind.MOVE, subject="joined-0"))
        yield
    job.wait_for(
        lambda: any(m.data["tokens"] for m in job.events(Kind.MOVE, subject="joined-0")[moves:]),
        "an answer that continues from its tokens",
    )
    job.run_to_half_of(step)


def test_workers_that_come_and_go_change_no_bit_of_the_weights(tmp_path, port, rent):
    keys = f"{layout(seed=0, groups=1, minimum=1)} --rl.samples_per_prompt 4 {NO_EVALUATION}"
    keys += " --rollout.stream_interval_tokens 4 --rollout.top_p 0.95"  # tokens have records
    calm = run_calmly(tmp_path / "calm", keys, STEPS)
    with UnhurriedJob(tmp_path / "joined", f"{keys} {joinable(port)}", STEPS) as job:
        job.allow_half_of(1)
        first = rent(job.start(*job.keys), "first")
        wait_for_install(job, after=0)
        status = job.command("status", str(job.folder.path)).stdout
        assert "engines 2/2" in status and "joined-0  on first  serving" in status
        with in_a_joined_answer(job, 2):
            first.host.power_off()
        before, second = len(installs(job)), rent(job, "second")
        wait_for_install(job, after=before)

        for step, strike, mend in (
            (4, second.host.freeze, second.host.thaw),
            (6, second.uplink.blackhole, second.uplink.lift),
        ):
            with in_a_joined_answer(job, step):
                strike()
            before = len(installs(job))
            mend()
            wait_for_install(job, after=before)

        job.run_to_half_of(7)
        job.wait_for(lambda: installs(job)[-1].step == 6, "the weights of step 6")
        before = len(installs(job))
        job.strike("serving")
        wait_for_install(job, after=before)
        job.finish()
        second.assert_left_with_the_job()

    assert weight_difference(calm, job, STEPS) == 0
    assert {install.data["proof"] for install in installs(job)} == {"exact"}
    assert len(job.events(Kind.FAULT, subject="joined-0")) == 3 and max(joined_gaps(job)) < 1e-4
    assert second.out.count("starting the engines") == 1 and "restarting" not in second.out
    assert first.ticket == second.ticket and "engines 2/2" in job.out()
    secret = first.ticket.rpartition("/")[2].encode()
    files = [path for path in tmp_path.rglob("*") if path.is_file()]
    assert not [path for path in files if secret in path.read_bytes()]


def test_a_worker_plays_episodes_for_an_async_lora_job_across_a_resume(tmp_path, port, rent):
    keys = f"""--rl.mode async --rl.max_policy_age 2 --lora.rank 4 --training.steps 10000
        --environment.factory gated_task:Sums --environment.workers 2 --training.seq_len 64
        --rollout.max_response_tokens 20 --rollout.stop_token_ids [4,5,6,7] --rollout.engines 1
        --fault_tolerance.replica_groups 1 --rollout.retain_ttl 0 {NO_EVALUATION} {joinable(port)}
    """.split()
    with Job(tmp_path / "run") as job:
        job.import_from(FAKES)
        stretching.prepare(job)
        stretching.stretch(job.folder.path, generate=0.01, compute=0.5)
        machine = rent(job.start(*keys))
        job.wait_for(lambda: len(joined_gaps(job)) >= 3, "steps with the worker's samples")
        assert not warnings_of(job)
        job.kill()
        job.kill_the_rest()
        before = len(joined_gaps(job))
        job.start(*keys)
        job.wait_for(lambda: len(joined_gaps(job)) >= before + 6, "more such steps")
        assert job.command("stop", str(job.folder.path)).returncode == 0
        machine.assert_left_with_the_job()
    assert job.audit().problems == [] and machine.out.count("starting the engines") == 1
    assert {install.data["proof"] for install in installs(job)} == {"exact"}
    assert not job.events(Kind.FAULT, subject="joined-0")


def test_a_worker_sees_the_images(tmp_path, port, rent):
    config = write_job(tmp_path, "idefics3")
    with ImageJob(tmp_path / "job", config, joinable(port)) as job:
        stretching.prepare(job)
        stretching.stretch(job.folder.path, generate=0.02)
        machine = rent(job.begin(until_step=1))
        wait_for_install(job, after=0)
        job.finish()
        machine.assert_left_with_the_job()
    assert_saw_the_same_images(job)
    assert len(joined_gaps(job)) >= IMAGE_STEPS // 2 and max(joined_gaps(job)) < 1e-4
    assert not job.events(Kind.FAULT)
