"""Rewards that ask a service, which is a server of the test on loopback."""

import contextlib
import http.server
import math
import threading
import time

from .program import V0_1, V0_3, V0_4, Follow, program

GRADED = """
    import requests

    def graded(prompt, response):
        if not response.text.isdigit():
            return 0.1
        reply = requests.get(f"URL/{response.text}", timeout=TIMEOUT)
        reply.raise_for_status()
        assert reply.text == "passed"
        return 1.0
    """
SHORT_WAIT = {"environment.outage_timeout_s": 2}


@contextlib.contextmanager
def grader(user, answer, keys=None, timeout_s=30):
    """Write a job whose reward asks a server about well-formed responses, which are numbers, and
    gives the others 0.1. `answer(number)` returns the HTTP status and the text."""

    class Handler(http.server.BaseHTTPRequestHandler):
        def do_GET(self):
            status, text = answer(int(self.path[1:]))
            with contextlib.suppress(OSError):
                self.send_response(status)
                self.end_headers()
                self.wfile.write(text.encode())

        def log_message(self, *_):
            pass

    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, args=(0.05,), daemon=True).start()
        user.write_job({"rl.reward": "task.py:graded", **(keys or {})})
        url = f"http://127.0.0.1:{server.server_port}"
        user.write("task.py", GRADED.replace("URL", url).replace("TIMEOUT", str(timeout_s)))
        try:
            yield
        finally:
            server.shutdown()


def outage(status, lasts_s):
    """An `answer` that fails all requests, from the first one for a number of at least 100 on."""
    began_s = math.inf

    def answer(number):
        nonlocal began_s
        now_s = time.monotonic()
        if number >= 100:
            began_s = min(began_s, now_s)
        return (status, "") if 0 <= now_s - began_s < lasts_s else (200, "passed")

    return answer


def step(first, groups=4):
    """Groups of three numbers, which count from `first`, and one malformed response."""
    return [[*map(str, range(n, n + 3)), "+"] for n in range(first, first + 3 * groups, 3)]


def other_than_right(steps, scored):
    """The rewards of well-formed responses that are not 1."""
    return {
        text: reward
        for groups, rewards in zip(steps, scored["rewards"], strict=False)
        for texts, group in zip(groups, rewards, strict=True)
        for text, reward in zip(texts, group, strict=True)
        if text.isdigit() and reward != 1
    }


@program(
    V0_3,
    Follow(
        V0_3,
        ("right answers that rank last",),
        "0.4.0 blamed the model for the service's error, which reversed the training.",
    ),
)
def judge_stays_broken(user):
    """From the second step on, the judge answers HTTP 500, for longer than the job waits."""
    steps = step(0), step(100), step(200)
    with grader(user, outage(500, math.inf), SHORT_WAIT):
        scored = user.score(*steps)
    judged = [reward for reward in other_than_right(steps, scored).values() if reward is not None]
    return {"first step": scored["rewards"][0], "right answers that rank last": len(judged)}


@program(
    V0_1,
    Follow(V0_4, ("rewards other than 1",), "Earlier releases trained on the remaining samples."),
)
def judge_is_away_for_a_while(user):
    """In the second step, the judge answers HTTP 503 for two seconds."""
    steps = step(0), step(100)
    with grader(user, outage(503, 2)):
        scored = user.score(*steps)
    return {"ended": scored["ended"], "rewards other than 1": other_than_right(steps, scored)}


@program(
    V0_1,
    Follow(
        V0_3,
        ("ended", "rewards other than 1"),
        "0.4.0 took this for an outage, and held up the step for five minutes.",
    ),
)
def sandbox_times_out_on_a_few(user):
    """Two programs of 48 loop, so their requests to a healthy sandbox time out."""

    def answer(number):
        time.sleep(3 * (number in (20, 41)))
        return 200, "passed"

    steps = [step(0, groups=16)]
    with grader(user, answer, {"rl.groups_per_step": 16}, timeout_s=1):
        scored = user.score(*steps, patience_s=60)
    return {"ended": scored["ended"], "rewards other than 1": other_than_right(steps, scored)}


@program(
    V0_1,
    Follow(V0_4, ("rewards other than 1",), "Earlier releases left a failed answer unpenalized."),
)
def reward_asserts_on_the_verdict(user):
    """A healthy sandbox rejects two programs, and the reward's `assert` fails on them."""
    steps = step(0), step(100)
    with grader(user, lambda n: (200, "failed" if n in (101, 107) else "passed")):
        scored = user.score(*steps)
    return {"ended": scored["ended"], "rewards other than 1": other_than_right(steps, scored)}


@program(V0_3)
def reward_raises_connection_error(user):
    """The reward reports a fault of its own service with ConnectionError, for one response."""
    user.write_job({"rl.reward": "task.py:graded", **SHORT_WAIT})
    user.write(
        "task.py",
        """
        def graded(prompt, response):
            if response.text == "101":
                raise ConnectionError("the grader's queue has lost this answer")
            return 1.0
        """,
    )
    steps = step(0), step(100)
    scored = user.score(*steps)
    return {"ended": scored["ended"], "rewards other than 1": other_than_right(steps, scored)}
