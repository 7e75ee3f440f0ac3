"""Starts a job of `logged_tools`, holds its episodes in flight, and counts their calls."""

import json
import shutil
import tomllib
from collections import Counter, defaultdict
from dataclasses import dataclass

from calling_model import make_calling_model
from job_run import COMMAND, CONFIG, FAKES, SUPERVISOR
from logged_tools import FREE
from sample_digests import DUMPS

from torchtitan_rl_ft.journal.read_only import read_journal

GROUPS, SAMPLES = 4, 4
GAME = {"environment.factory": "logged_tools.py:Game"}
TOOL = {
    "environment.tools": "logged_tools.py:add",
    "rl.reward": "logged_tools.py:reward",
    "data.path": "rows.jsonl",
}
KEYS = {
    "job.layout": "manual",
    "training.seq_len": 256,
    "training.local_batch_size": 1,
    "optimizer.lr": 1e-3,
    "checkpoint.interval": 3,
    "environment.max_turns": 4,
    "environment.max_reply_tokens": 48,
    "rl.groups_per_step": GROUPS,
    "rl.samples_per_prompt": SAMPLES,
    "rl.eval_prompts": 0,
    "rollout.engines": 1,
    "rollout.max_prompt_tokens": 32,
    "rollout.max_response_tokens": 224,
    "rollout.save_debug_rollout_data": DUMPS[1],
    "recovery.partial_interval_tokens": 2,
    "recovery.role_max_restarts": 10,
}


@dataclass(frozen=True)
class Episode:
    id: str
    group: int
    sample: int
    pid: int

    def call(self, turn):
        return f"{self.id}-{turn}-0"


class Episodes:
    def __init__(self, job, keys, **model):
        """The keys of [environment] go on the command line, and the others into job.toml. None
        removes a key."""
        folder = job.folder.path.parent
        self.job, self._calls = job, folder / "calls"
        self._calls.mkdir(parents=True)
        (self._calls / "log").touch()
        job.env["CALLS"] = str(self._calls)
        shutil.copy(FAKES / "logged_tools.py", folder)
        (folder / "rows.jsonl").write_text("".join(f'{{"prompt": "{n}"}}\n' for n in range(100)))
        self.model = make_calling_model(folder / "model", **model)
        paths = {"job.dump_folder": str(job.folder.path), "model.hf_assets_path": str(self.model)}
        self.keys = {
            k: v for k, v in (_debug_keys() | KEYS | paths | keys).items() if v is not None
        }
        self._flags = {k: v for k, v in keys.items() if k.startswith("environment.")}
        lines = (f"{k} = {json.dumps(v)}\n" for k, v in self.keys.items() if k not in self._flags)
        (folder / "job.toml").write_text("".join(lines))

    def start(self, *more):
        flags = (word for key, value in self._flags.items() for word in (f"--{key}", str(value)))
        self.job.spawn(SUPERVISOR, *COMMAND, "run", "job.toml", *flags, *more)
        return self

    def hold(self, groups=GROUPS):
        """Wait until this many groups are unsealed, and all their running episodes wait inside
        their second call. Returns those episodes."""
        self.job.wait_for(self._log, "the first call")
        self.job.wait_for(lambda: self._held(groups), "episodes in their second call")
        return self._held(groups)

    def allow(self, episodes, stage=FREE):
        for episode in episodes:
            (self._calls / episode.id).write_bytes(bytes(stage))

    def finish(self):
        (self._calls / "all").write_bytes(bytes(FREE))
        assert self.job.end() == 0, self.job.story()
        self.job.assert_whole()
        assert self.job.audit().problems == []
        assert self.job.step() == self.keys["training.steps"]
        return self

    def runs(self):
        """How often each call has run, by its id."""
        return Counter(call for call, _ in self._log())

    def observations(self, episode):
        """The number of its journaled results."""
        records = self._journal()[1][episode.group, episode.sample]
        return sum(record["type"] == "Observation" for record in records)

    def _log(self):
        return [line.split() for line in (self._calls / "log").read_text().split("\n")[:-1]]

    def _journal(self):
        records = defaultdict(list)
        with read_journal(self.job.folder.journal) as rows:
            states = dict(
                rows("SELECT id, state FROM groups WHERE state IN ('pending','accepted')")
            )
            for *key, record in rows("SELECT group_id, sample, record FROM turns ORDER BY id"):
                records[tuple(key)].append(json.loads(record))
        return states, records

    def _held(self, groups):
        pids, (states, records), held = dict(self._log()), self._journal(), []
        if len(states) < groups or len(records) < SAMPLES * [*states.values()].count("pending"):
            return []
        for key, own in sorted(records.items()):
            if own[-1]["type"] != "End":
                name = own[0]["id"]
                if (pid := pids.get(f"{name}-2-0")) is None or (self._calls / name).exists():
                    return []
                held.append(Episode(name, *key, int(pid)))
        playing = {group for group, state in states.items() if state == "pending"}
        return held if playing == {episode.group for episode in held} else []


def _debug_keys():
    """The debug job without its model and its task."""
    config = tomllib.loads((FAKES.parents[1] / "configs" / CONFIG).read_text())
    del config["model"], config["rl"]["data_source"], config["rl"]["reward"]
    return {f"{name}.{key}": v for name, section in config.items() for key, v in section.items()}
