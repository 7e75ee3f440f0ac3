"""Programs that need a real job. Each checks several things, because a job's start is slow.

They are recorded from 0.3.0 on, although earlier releases have some of their features.
"""

import json
import urllib.error
import urllib.request

from .program import V0_3, V0_4, Follow, program

NO_KEPT_ENGINES = {"rollout.retain_ttl": 0}


@program(
    V0_3,
    Follow(V0_3, ("share of the answers that pass",), "0.4.0 ran its copy of the old solution.py."),
    Follow(V0_4, ("last bonus",), "In 0.3.0, an edit changed the rewards of a running job."),
    Follow(V0_4, ("keeps responses",), "They are an addition, which a key turns off."),
    extended=True,
)
def job_with_own_code(user):
    """One reward writes each answer to solution.py, which an earlier job has left, and imports it
    in a child. The user edits the file of another reward, whose worker then restarts. After some
    quick steps, the loss waits for 20 s, as it might for a lock."""
    rewards = ["unit_tests.py:passes", "bonus.py:bonus"]
    user.write_job(
        {
            "rl.reward": [*rewards, "loss.py:noise"],
            "rl.reward_workers": 1,
            "rl.loss_function": "loss.py:loss",
            "training.steps": 6,
            **NO_KEPT_ENGINES,
        }
    )
    user.write(
        "loss.py",
        """
        import os, pathlib, random, time

        def noise(prompt, response):
            return random.random()

        def loss(t):
            metrics = pathlib.Path("run/metrics.jsonl")
            late = metrics.exists() and len(metrics.read_text().splitlines()) >= 4
            if late and not os.path.exists("waited"):
                time.sleep(20)
                pathlib.Path("waited").touch()
            return -t.ratio * t.advantage
        """,
    )
    user.write("solution.py", "TEXT = 'left over'\n")
    user.write(
        "unit_tests.py",
        """
        import fcntl, multiprocessing, sys

        sys.dont_write_bytecode = True

        def check(text):
            import solution
            sys.exit(solution.TEXT != text)

        def passes(prompt, response):
            with open("lock", "w") as lock:
                fcntl.flock(lock, fcntl.LOCK_EX)
                with open("solution.py", "w") as file:
                    file.write(f"TEXT = {response.text!r}")
                fork = multiprocessing.get_context("fork")
                child = fork.Process(target=check, args=(response.text,))
                child.start()
                child.join()
            return float(child.exitcode == 0)
        """,
    )
    bonus = """
        import os, pathlib, time

        def bonus(completions, trainer_state, **_):
            if trainer_state.global_step >= 1 and not os.path.exists("edited"):
                pathlib.Path("waiting").touch()
                while not os.path.exists("edited"):
                    time.sleep(0.1)
                os._exit(1)
            return [{}] * len(completions)
        """
    user.write("bonus.py", bonus.format("1.0"))
    user.start()
    user.wait_for("waiting")
    user.write("bonus.py", bonus.format("100.0"))
    user.write("edited", "")
    return {
        "exit code": user.wait(),
        "share of the answers that pass": user.metric("rewards/passes/mean"),
        "last bonus": user.metric("rewards/bonus/mean")[-1],
        "keeps responses": user.exists("run/responses/*"),
        "the loss's wait came to its end": user.exists("waited"),
    }


def http_status(url, headers):
    direct = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    try:
        with direct.open(urllib.request.Request(url, headers=headers), timeout=60) as reply:
            return reply.status
    except urllib.error.HTTPError as error:
        return error.code


@program(
    V0_3,
    Follow(
        V0_4,
        ("status through a proxy",),
        "The page shows responses, so it needs the secret. 0.3.0 documented no use of a proxy.",
    ),
    Follow(
        V0_4,
        ("rates after the schedule",),
        "In 0.3.0, the rate fell below lr_scheduler.min_lr_factor, and in the end below zero.",
    ),
    extended=True,
)
def preempted_job(user):
    """A scheduler's script polls a job, ends it during step 5, resumes it with an edited reward,
    and starts it once more when it is complete. The job outlasts its learning rate schedule."""
    user.env["TORCHTITAN_RL_FT_TOKEN"] = secret = "the-secret-of-a-released-program"
    user.write_job(
        {
            "data.path": None,
            "rl.data_source": "task:Numbers",
            "rl.reward": "task:reward",
            "training.steps": 8,
            "optimizer.lr": 0.001,
            "lr_scheduler.warmup_steps": 0,
            "lr_scheduler.total_steps": 4,
            "lr_scheduler.decay_ratio": 1.0,
            "lr_scheduler.min_lr_factor": 0.5,
            "checkpoint.enable": True,
            "recovery.exit_signal_handler": True,
        }
    )
    task = """
        import os, pathlib, time
        from torchtitan_rl_ft.rollout.protocols import Prompt

        class Numbers:
            def __init__(self, context):
                self.count = 0

            def next(self, n):
                self.count += n
                return [Prompt(f"{i}>", "1", index=i) for i in range(self.count - n, self.count)]

            def state_dict(self):
                return {"count": self.count}

            def load_state_dict(self, state):
                self.count = state["count"]

        def reward(prompt, response):
            while prompt.index >= 16 and not os.path.exists("go"):
                pathlib.Path("waiting").touch()
                time.sleep(0.1)
            return POINTS
        """
    user.write("task.py", task.replace("POINTS", "1.0"))
    user.start()
    user.wait_for("waiting")
    roles = json.loads(user.torchtitan("status", "run", "--json").stdout)["roles"]
    (url,) = (role["url"] for role in roles if role["name"] == "supervisor")
    proxy = {"X-Forwarded-For": "127.0.0.1"}
    results = {
        "status": http_status(f"{url}/api/status", {}),
        "status through a proxy": http_status(f"{url}/api/status", proxy),
        "status through a proxy, with the secret": http_status(
            f"{url}/api/status", proxy | {"Authorization": f"Bearer {secret}"}
        ),
        "metrics through a proxy": http_status(f"{url}/metrics", proxy),
    }
    user.job.terminate()
    user.wait(at_most_s=10)  # some releases finish the step first
    user.write("go", "")
    results |= {"exit code at SIGTERM": user.wait(), "steps at SIGTERM": len(user.metric("lr"))}
    user.write("task.py", task.replace("POINTS", "20.0"))
    results["exit code of the resume"] = user.run()
    results["exit code of the complete run"] = user.run()
    rates, rewards = [round(rate, 9) for rate in user.metric("lr")], user.metric("reward/mean")
    return results | {
        "first and last reward": [rewards[0], rewards[-1]],
        "rates of the schedule": rates[:4],
        "rates after the schedule": rates[4:],
    }


@program(
    V0_3,
    Follow(V0_3, ("exit code", "all steps are trained"), "In 0.4.0, one prompt ended the run."),
    extended=True,
)
def prompt_that_exhausts_engines(user):
    """One prompt exhausts an engine's memory, whatever its settings."""
    hook = {"target_modules": ["model.embed_tokens"], "hook_factory": "small_gpu:hook"}
    user.write_job(
        {
            "training.steps": 3,
            "rollout.engine_args": [f"--forward-hooks={json.dumps([hook])}"],
            "recovery.parked_retry_s": 5,
            **NO_KEPT_ENGINES,
        }
    )
    prompts = ["+9+9+9+9+>", *(f"{number}>" for number in range(10, 20))]
    rows = (json.dumps({"prompt": prompt, "answer": "1"}) + "\n" for prompt in prompts)
    user.write("rows.jsonl", "".join(rows))
    user.write(
        "small_gpu.py",
        """
        import pathlib, torch

        def hook(config):
            def check(module, inputs, output):
                if bytes([14, 12, 14, 12, 14, 12, 14]) in bytes(inputs[0].tolist()):  # +9+9+9+
                    pathlib.Path(__file__).with_name("exhausted").touch()
                    raise torch.OutOfMemoryError("CUDA out of memory. Tried to allocate 2.00 GiB.")
            return check
        """,
    )
    user.env["PYTHONPATH"] += f":{user.path}"
    return {
        "exit code": user.run(),
        "an engine ran out of memory": user.exists("exhausted"),
        "all steps are trained": len(user.metric("loss")) == 3,
    }
