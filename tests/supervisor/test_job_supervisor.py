"""The job supervisor with small stand-in roles: real processes, real signals, nothing heavy."""

import json
import os
import signal
import time
from pathlib import Path

import pytest
from stand_in_job import FOREVER, Job, end_all, gone_within, sh

from torchtitan_rl_ft.base.events.log import Kind
from torchtitan_rl_ft.base.exit_codes import ExitCode
from torchtitan_rl_ft.base.run_folder import ProcessId


@pytest.fixture
def start(tmp_path):
    jobs = []

    def make(roles, **options):
        jobs.append(Job(tmp_path, roles, **options))
        return jobs[-1]

    yield make
    end_all(jobs)


def test_the_drivers_exit_code_0_counts_only_if_the_run_has_ended(start, tmp_path):
    (mark := tmp_path / ".ended").touch()  # an earlier job's
    script = f"[ -e {tmp_path}/again ] && touch {mark}; touch {tmp_path}/again"
    job = start([("rollout", "driver", sh(script))], marked=["rollout"])
    assert job.outcome() == (ExitCode.DONE, "complete", []) and not mark.exists()
    ends = [(e.phase, e.data["returncode"]) for e in job.events(Kind.EXIT)]
    assert ends == [("fault", 0), ("finished", 0)]


def test_run_ends_with_the_driver_and_stops_the_services(start):
    job = start(
        [
            ("serving", "service", FOREVER),
            ("rollout", "driver", sh("sleep 0.3")),
            ("trainer-0", "worker", sh("sleep 0.5")),
        ]
    )
    assert job.outcome() == (ExitCode.DONE, "complete", [])
    ends = {e.data["subject"]: (e.phase, e.data["returncode"]) for e in job.events(Kind.EXIT)}
    assert ends["rollout"] == ("finished", 0)
    assert ends["trainer-0"] == ("finished", 0)
    assert ends["serving"] == ("stopped", -signal.SIGTERM)


@pytest.mark.alone
@pytest.mark.light
def test_killed_role_is_restarted_alone_and_at_once(start):
    job = start([("serving", "service", FOREVER), ("rollout", "driver", FOREVER)])
    other = job.wait_for(Kind.SPAWN, "rollout")
    first = job.wait_for(Kind.SPAWN, "serving")
    os.kill(first.data["pid"], signal.SIGKILL)
    killed_s = time.monotonic()
    end = job.wait_for(Kind.EXIT, "serving")
    second = job.wait_for(Kind.SPAWN, "serving", n=2)
    assert end.mono_s - killed_s < 1.0
    assert (end.phase, end.cause) == ("fault", "killed by SIGKILL")
    assert end.data["signal"] == 9
    assert second.data["attempt"] == 2 and second.data["pid"] != first.data["pid"]
    assert second.data["log"].endswith("logs/serving/attempt_2.log")
    assert ProcessId(other.data["pid"], other.data["start_time"]).alive()
    assert len(job.events(Kind.SPAWN, "rollout")) == 1
    job.process.send_signal(signal.SIGTERM)
    assert job.outcome()[0] == ExitCode.INTERRUPTED


def test_used_up_restarts_end_the_run_with_the_last_lines_of_the_log(start):
    job = start(
        [
            ("serving", "service", sh("echo loading; echo no such model >&2; exit 1")),
            ("rollout", "driver", FOREVER),
        ]
    )
    exit_code, cause, detail = job.outcome()
    assert exit_code == ExitCode.FAILED
    assert cause.startswith("serving: exit code 1 (2 restarts within 60 s are used up); log: ")
    assert cause.endswith("logs/serving/attempt_3.log")
    assert detail == ["loading", "no such model"]
    delays = [e.data["delay_s"] for e in job.events(Kind.RESTART, "serving")]
    assert delays == [0.0, 0.05]


def test_a_group_that_crashes_at_its_start_is_started_after_longer_pauses_alone(start):
    job = start(
        [
            ("trainer-0", "worker", sh("exit 1")),
            ("trainer-1", "worker", FOREVER),
            ("rollout", "driver", FOREVER),
        ],
        max_restarts=4,
        backoff_s=0.2,
    )
    job.wait_for(Kind.PARK, "trainer-0")
    job.process.send_signal(signal.SIGTERM)
    assert job.outcome()[0] == ExitCode.INTERRUPTED
    starts = [e.mono_s for e in job.events(Kind.SPAWN, "trainer-0")]
    ends = [e.mono_s for e in job.events(Kind.EXIT, "trainer-0")]
    pauses = [begin - end for end, begin in zip(ends, starts[1:], strict=False)]
    assert [p >= least for p, least in zip(pauses, (0.0, 0.2, 0.4, 0.8), strict=True)] == [True] * 4
    assert len(job.events(Kind.SPAWN, "trainer-1")) == 1


@pytest.mark.parametrize("code", [int(ExitCode.CONFIG), int(ExitCode.NUMERIC)])
def test_exit_that_no_restart_mends_ends_the_run_with_that_code(start, code):
    job = start([("trainer-0", "worker", sh(f"exit {code}")), ("rollout", "driver", FOREVER)])
    assert job.outcome()[0] == code
    assert job.events(Kind.RESTART) == []


@pytest.mark.extended
def test_an_optional_role_is_retried_with_growing_pauses_until_it_stays_up(start):
    inspector = sh("test $TORCHTITAN_RL_FT_ATTEMPT -gt 3 && exec sleep 600")
    roles = [("inspector", "helper", inspector), ("rollout", "driver", FOREVER)]
    job = start(roles, max_restarts=1, parked_retry_s=1.0)
    job.wait_for(Kind.PARK, "inspector", n=3, timeout_s=30)
    told = [(e.phase, e.data.get("delay_s")) for e in job.events(Kind.PARK)]
    assert told == [("parked", 1.0), ("parked", 2.0), ("recovered", None)]


def test_one_misconfigured_group_is_parked_without_a_retry(start):
    job = start([("trainer-0", "worker", FOREVER), ("trainer-1", "worker", sh("exit 2"))])
    assert job.wait_for(Kind.PARK, "trainer-1").data["delay_s"] is None
    job.process.send_signal(signal.SIGTERM)
    assert job.outcome()[0] == ExitCode.INTERRUPTED


def test_a_group_with_wrong_results_is_replaced_once_and_the_last_one_ends_the_run(start):
    wrong = int(ExitCode.WRONG_RESULT)
    job = start(
        [
            ("trainer-0", "worker", sh(f"exit {wrong}")),
            ("trainer-1", "worker", sh(f"sleep 1; exit {wrong}")),
            ("rollout", "driver", FOREVER),
        ]
    )
    exit_code, cause, _ = job.outcome()
    assert exit_code == wrong and cause.startswith("trainer-1: exit code 4")
    assert [len(job.events(Kind.SPAWN, f"trainer-{i}")) for i in (0, 1)] == [2, 2]


def test_wrong_results_count_across_a_resume(start):
    roles = [("trainer-0", "worker", sh("exit 4")), ("rollout", "driver", FOREVER)]
    for starts in (2, 3):
        job = start(roles)
        assert job.outcome()[0] == ExitCode.WRONG_RESULT
        assert len(job.events(Kind.SPAWN, "trainer-0")) == starts


def test_role_that_waits_for_its_restart_is_not_started_once_the_run_ends(start):
    job = start(
        [
            ("serving", "service", sh("exit 1")),
            ("trainer-0", "worker", sh("trap '' TERM; sleep 2")),
        ],
        max_restarts=3,
        backoff_s=1.0,
        cleanup_timeout_s=6.0,
    )
    job.wait_for(Kind.RESTART, "serving", n=2)
    job.process.send_signal(signal.SIGTERM)
    assert job.outcome()[0] == ExitCode.INTERRUPTED
    assert len(job.events(Kind.SPAWN, "serving")) == 2


def test_command_that_cannot_run_is_named(start):
    job = start([("serving", "service", ["/no/such/program"])], max_restarts=0)
    exit_code, cause, detail = job.outcome()
    assert exit_code == ExitCode.FAILED and cause.startswith("serving: ")
    assert detail == ["cannot run /no/such/program: No such file or directory"]


@pytest.mark.parametrize("signum", [signal.SIGINT, signal.SIGTERM, signal.SIGHUP])
def test_signal_stops_everything(start, signum):
    tree = sh("sleep 600 & sh -c 'sleep 601' & wait")
    job = start([("serving", "service", tree), ("rollout", "driver", FOREVER)])
    job.wait_for(Kind.SPAWN, "rollout")
    job.process.send_signal(signum)
    assert job.outcome() == (ExitCode.INTERRUPTED, f"stopped by {signum.name}", [])


@pytest.mark.parametrize("delay_s", [0.0, 0.1, 0.2, 0.3, 0.4])
def test_signal_at_any_moment_of_the_start(start, delay_s):
    job = start([(f"trainer-{i}", "worker", FOREVER) for i in range(3)])
    time.sleep(0.25 + delay_s)
    job.process.send_signal(signal.SIGTERM)
    out, _ = job.process.communicate(timeout=20)
    if out:
        assert json.loads(out)[0] == ExitCode.INTERRUPTED
    assert gone_within(job.all_processes(), 5.0)


def test_role_that_ignores_sigterm_and_its_detached_children_are_killed(start, tmp_path):
    pids = tmp_path / "pids"
    stubborn = sh(
        f"trap '' TERM; setsid sh -c 'trap \"\" TERM; echo $$ >> {pids}; exec sleep 600' & "
        f"echo $$ >> {pids}; while :; do sleep 1; done"
    )
    job = start([("serving", "service", stubborn)], cleanup_timeout_s=2.0)
    while not pids.exists() or len(pids.read_text().split()) < 2:
        time.sleep(0.02)
    tree = [ProcessId.of(int(p)) for p in pids.read_text().split()]
    stopped_s = time.monotonic()
    job.process.send_signal(signal.SIGTERM)
    exit_code, _, detail = job.outcome()
    assert (exit_code, detail) == (ExitCode.INTERRUPTED, [])
    assert time.monotonic() - stopped_s < 3.0
    assert not any(p.alive() for p in tree)


def test_second_signal_ends_the_grace(start):
    stubborn = sh("trap '' TERM; echo up; while :; do sleep 1; done")
    job = start([("serving", "service", stubborn)], cleanup_timeout_s=60.0)
    log = Path(job.wait_for(Kind.SPAWN, "serving").data["log"])
    while "up" not in log.read_text():
        time.sleep(0.02)
    job.process.send_signal(signal.SIGINT)
    time.sleep(0.5)
    stopped_s = time.monotonic()
    job.process.send_signal(signal.SIGINT)
    assert job.outcome()[0] == ExitCode.INTERRUPTED
    assert time.monotonic() - stopped_s < 5.0


def test_nothing_outlives_a_killed_supervisor(start):
    job = start([("serving", "service", FOREVER), ("rollout", "driver", FOREVER)])
    job.wait_for(Kind.SPAWN, "serving")
    job.wait_for(Kind.SPAWN, "rollout")
    processes = job.all_processes()
    assert len(processes) == 2 and all(p.alive() for p in processes)
    job.process.kill()
    job.process.wait()
    assert gone_within(processes, 5.0)


def test_what_a_dead_role_left_running_does_not_meet_its_successor(start, tmp_path):
    pid_file = tmp_path / "orphan"
    script = sh(f"sleep 600 & echo $! > {pid_file}.$$; mv {pid_file}.$$ {pid_file}; exec sleep 600")
    job = start([("serving", "service", script)])
    first = job.wait_for(Kind.SPAWN, "serving")
    while not pid_file.exists():
        time.sleep(0.02)
    orphan = ProcessId.of(int(pid_file.read_text()))
    os.kill(first.data["pid"], signal.SIGKILL)
    job.wait_for(Kind.SPAWN, "serving", n=2)
    assert not orphan.alive()
    job.process.send_signal(signal.SIGTERM)
    assert job.outcome()[0] == ExitCode.INTERRUPTED


def test_worker_that_fails_after_the_end_of_the_run_fails_the_run(start):
    job = start(
        [("rollout", "driver", sh("sleep 0.1")), ("trainer-0", "worker", sh("sleep 0.5; exit 1"))]
    )
    exit_code, cause, _ = job.outcome()
    assert exit_code == ExitCode.FAILED
    assert cause.startswith("the run is done, but no trainer ended with exit code 0")


def test_one_finished_worker_is_enough_at_the_end(start):
    job = start(
        [
            ("rollout", "driver", sh("sleep 0.1")),
            ("trainer-0", "worker", sh("sleep 0.2")),
            ("trainer-1", "worker", FOREVER),
        ],
        cleanup_timeout_s=2.0,
    )
    assert job.outcome()[:2] == (ExitCode.DONE, "complete")
    assert job.events(Kind.WARN) == []


def test_run_that_does_not_end_after_its_workers_fails(start):
    job = start(
        [("rollout", "driver", FOREVER), ("trainer-0", "worker", sh("exit 0"))],
        worker_end_timeout_s=0.1,
    )
    exit_code, cause, _ = job.outcome()
    assert exit_code == ExitCode.FAILED
    assert "all trainers have finished but the run did not end within 0.1 s" in cause


def test_full_disk_stops_the_run_cleanly(start, tmp_path):
    (tmp_path / "events.jsonl").symlink_to("/dev/full")
    job = start([("serving", "service", FOREVER)])
    exit_code, cause, _ = job.outcome()
    assert exit_code == ExitCode.FAILED
    assert "No space left on device" in cause


def test_attempts_are_counted_over_all_segments_of_the_run(start, tmp_path):
    old = tmp_path / "logs" / "rollout" / "attempt_4.log"
    old.parent.mkdir(parents=True)
    old.write_text("earlier\n")
    job = start([("rollout", "driver", sh("echo attempt $TORCHTITAN_RL_FT_ATTEMPT"))])
    assert job.outcome()[0] == ExitCode.DONE
    assert old.read_text() == "earlier\n"
    assert (old.parent / "attempt_5.log").read_text() == "attempt 5\n"
