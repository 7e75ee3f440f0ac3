"""TensorBoard and W&B: one line a step of the living history, whatever restarts and rewinds."""

import hashlib
import json
import os
import shutil
import time
from types import SimpleNamespace

import pytest
from shown_responses import FUNCTION, HOSTILE, SHOWN, keep
from tensorboard.backend.event_processing.event_accumulator import EventAccumulator

from torchtitan_rl_ft.base.events.log import EventList, Kind
from torchtitan_rl_ft.base.files import write_atomic
from torchtitan_rl_ft.base.run_folder import RunFolder
from torchtitan_rl_ft.config.resolve import resolve
from torchtitan_rl_ft.job.upgrade.folder import wandb_id
from torchtitan_rl_ft.reports.metric_sinks import Follower, MetricSinks, standing
from torchtitan_rl_ft.reports.sinks import evaluation_of, settings_of
from torchtitan_rl_ft.reports.tensorboard_sink import TensorBoardSink
from torchtitan_rl_ft.reports.wandb_sink import WandbSink, run_id


class Run:
    """A run's metrics.jsonl, and successive incarnations of the rollout role."""

    def __init__(self, path):
        self.path, self.metrics, self.commit = path, path / "metrics.jsonl", 0
        self.evaluations = {}

    def evaluation(self, step):
        found = self.evaluations.get(step)
        return {} if found is None else {"eval/step": step, "eval/accuracy": found}

    def commits(self, *steps, mark=0.0, more=()):
        with open(self.metrics, "a") as f:
            for step in steps:
                self.commit += 1
                line = {"step": step, "commit": self.commit, "loss": step + mark, "lr": None}
                line |= {"reward/mean": 0.5, "tokens": 100, "time/step_s": 2.0, "batch": 7}
                f.write(json.dumps(line | dict(more)) + "\n")

    def tensorboard(self, **more):
        folder = self.path / "tb"
        make = lambda: TensorBoardSink(folder)  # noqa: E731
        return Follower(self.metrics, folder / ".written.json", make, self.evaluation, **more)

    def shown(self, tag="loss_metrics/global_avg_loss"):
        read = EventAccumulator(str(self.path / "tb"), size_guidance={"scalars": 0})
        read.Reload()
        return [(s.step, s.value) for s in read.Scalars(tag)]


@pytest.fixture
def run(tmp_path):
    return Run(tmp_path)


def test_tensorboard_has_each_number_under_its_usual_name(run):
    run.commits(1, 2)
    life = run.tensorboard()
    life.follow()
    life.close()
    assert run.shown() == [(1, 1.0), (2, 2.0)]
    assert run.shown("reward/mean") == [(1, 0.5), (2, 0.5)]
    assert run.shown("throughput(tps)") == [(1, 50.0), (2, 50.0)]
    assert run.shown("time_metrics/end_to_end(s)") == [(1, 2.0), (2, 2.0)]


def test_a_restart_goes_on_and_repeats_nothing(run):
    run.commits(1, 2)
    run.tensorboard().follow()  # killed: not closed
    run.commits(3)
    life = run.tensorboard()
    life.follow()
    run.commits(4)
    life.follow()
    life.follow()
    life.close()
    assert run.shown() == [(s, float(s)) for s in (1, 2, 3, 4)]


def test_steps_written_after_the_last_saved_cursor_are_not_duplicated(run):
    run.commits(1, 2)
    run.tensorboard().follow()
    noted = (run.path / "tb/.written.json").read_bytes()
    run.commits(3, 4)
    run.tensorboard().follow()
    (run.path / "tb/.written.json").write_bytes(noted)
    life = run.tensorboard()
    life.follow()
    life.close()
    assert run.shown() == [(s, float(s)) for s in (1, 2, 3, 4)]


def test_what_a_rewind_undoes_is_not_shown(run):
    run.commits(1, 2, 3)
    life = run.tensorboard()
    life.follow()
    run.commits(2, 3, 4, mark=0.5)  # while it lives
    life.follow()
    life.close()
    assert run.shown() == [(1, 1.0), (2, 2.5), (3, 3.5), (4, 4.5)]
    run.commits(3, mark=0.25)  # and while nobody does
    life = run.tensorboard()
    life.follow()
    life.close()
    assert run.shown() == [(1, 1.0), (2, 2.5), (3, 3.25)]


def test_the_cursor_of_an_earlier_run_in_the_folder_is_ignored(run):
    run.commits(1, 2, 3)
    run.tensorboard().follow()
    run.metrics.unlink()
    run.commits(1, mark=0.5)
    life = run.tensorboard()
    life.follow()
    life.close()
    assert run.shown() == [(1, 1.5)]


def test_log_freq_is_titans(run):
    run.commits(1, 2, 3, 4, 5, 6)
    life = run.tensorboard(log_freq=3)
    life.follow()
    life.close()
    assert [step for step, _ in run.shown()] == [1, 3, 6]


def test_the_last_step_and_each_evaluation_are_written_whatever_log_freq(run):
    run.evaluations = {0: 0.25}
    run.commits(1, 2, more={"eval/step": 0, "eval/accuracy": 0.25})
    run.commits(3, 4, 5, more={"eval/step": 3, "eval/accuracy": 0.75})
    life = run.tensorboard(log_freq=4)
    life.follow()
    run.evaluations[5] = 0.5  # after the step's row
    run.commits(6, 7)
    life.follow()
    life.close()
    assert [step for step, _ in run.shown()] == [1, 3, 4, 5, 7]
    run.evaluations[7] = 0.0
    run.tensorboard(log_freq=4).close()  # a job that only evaluates
    assert [step for step, _ in run.shown()] == [1, 3, 4, 5, 7]
    assert run.shown("eval/accuracy") == [(0, 0.25), (3, 0.75), (5, 0.5), (7, 0.0)]


def test_a_step_that_a_new_stage_evaluates_again_keeps_both_results(run):
    run.commits(1, more={"eval/step": 1, "eval/accuracy": 0.75})
    run.tensorboard().follow()
    run.evaluations[1] = 0.25
    run.commits(2)
    run.tensorboard().follow()
    assert run.shown("eval/accuracy") == [(1, 0.75), (1, 0.25)]
    assert run.shown() == [(1, 1.0), (2, 2.0)]
    shutil.rmtree(run.path / "tb")  # as after a download from the mirror
    run.tensorboard().follow()
    assert run.shown("eval/accuracy") == [(1, 0.75), (1, 0.25)]


def test_a_cursor_without_its_row_keeps_the_last_step(run):
    run.commits(1, 2)
    run.tensorboard().follow()
    cursor = {"offset": run.metrics.stat().st_size, "step": 2, "rewinds": 0}
    (run.path / "tb/.written.json").write_text(json.dumps(cursor))
    run.commits(3)
    run.tensorboard().follow()
    assert [step for step, _ in run.shown()] == [1, 2, 3]


def test_an_evaluation_that_a_rewind_has_undone_is_not_written(tmp_path):
    folder, journal = RunFolder(tmp_path), SimpleNamespace(history_ids=["a", "b"])
    record = {"history": "u:b", "step": 1, "sets": {"x": {"error": "", "k": 2}}, "answers": []}
    write_atomic(folder.evaluation(1), json.dumps(record).encode())
    assert evaluation_of(folder, journal, 1) == {"eval/step": 1, "eval/sets/x/k": 2}
    for journal.history_ids in (["a", "c"], ["a"]):
        assert evaluation_of(folder, journal, 1) == {}


def test_a_sink_that_fails_is_one_warning_and_catches_up(run):
    events, failures = EventList(), [OSError(28, "No space left on device")] * 2

    class Full(TensorBoardSink):
        def flush(self):
            if failures:
                raise failures.pop()
            super().flush()

    folder = run.path / "tb"
    follower = Follower(run.metrics, folder / ".written.json", lambda: Full(folder), run.evaluation)
    sinks = MetricSinks({"TensorBoard": follower}, events)
    sinks.start()
    run.commits(1)
    end = time.monotonic() + 20
    while failures and time.monotonic() < end:
        time.sleep(0.01)
    run.commits(2)
    sinks.close()
    assert [e["kind"] for e in events.events] == [Kind.WARN]
    assert "No space left" in events.events[0]["cause"]
    assert run.shown() == [(1, 1.0), (2, 2.0)]


def test_what_stands_of_a_history(run):
    run.commits(1, 2, 3, 2, 3, 1, 2)
    assert [line["commit"] for line in standing(run.metrics, 3)] == [6, 7]


class FakeWandb:
    """What of W&B the sink uses; each run as (id, mode, [(step, loss)])."""

    def __init__(self):
        self.runs = []
        self.Settings, self.Error = dict, OSError

    def setup(self, settings):
        return SimpleNamespace(settings=SimpleNamespace(mode=os.getenv("WANDB_MODE", "online")))

    def login(self, **_):
        return False

    def init(self, **given):
        lines = []
        self.runs.append((given["id"], given["mode"], lines))
        fake = SimpleNamespace(offline=given["mode"] == "offline", disabled=False, step=2)
        fake.url, fake.settings = "url", SimpleNamespace(sync_dir="files")
        loss = "loss_metrics/global_avg_loss"
        fake.log = lambda values, step=0, commit=None: values and lines.append((step, values[loss]))
        fake.finish, fake.define_metric, fake.summary = lambda: None, lambda *_, **__: None, {}
        return fake


@pytest.fixture
def wandb(monkeypatch):
    fake = FakeWandb()
    monkeypatch.setitem(__import__("sys").modules, "wandb", fake)
    for name in ("WANDB_MODE", "WANDB_RUN_ID"):
        monkeypatch.delenv(name, raising=False)
    return fake


def test_wandb_runs_hold_one_history_each(run, wandb, monkeypatch):
    def life():
        make = lambda: WandbSink(RunFolder(run.path), {}, "id", EventList(), True)  # noqa: E731
        return Follower(run.metrics, run.path / "wandb/.written.json", make, run.evaluation)

    first = life()
    run.commits(1, 2, 3)
    first.follow()
    run.commits(2, mark=0.5)
    first.follow()
    monkeypatch.setenv("WANDB_MODE", "online")
    run.commits(3, mark=0.5)
    life().follow()
    (one, mode, lines), (two, _, after), (again, their, more) = wandb.runs
    assert mode == "offline" and lines == [(1, 1.0), (2, 2.0), (3, 3.0)]
    assert two == f"{one}-1" and after == [(1, 1.0), (2, 2.5)]
    assert again == two and their == "online" and more == [(2, 2.5), (3, 3.5)]


def offline_lines(folder):
    """(run id, step, loss) of each line in W&B's own files, in the order of writing."""
    from wandb.proto import wandb_internal_pb2

    found = []
    for file in sorted(folder.glob("wandb/offline-run-*/run-*.wandb")):
        run_id, data, at = "", file.read_bytes(), 7
        assert len(data) < 32768  # one block of a LevelDB log, perhaps still being written
        while at + 7 <= len(data):  # checksum, length, type 1 (whole)
            length = int.from_bytes(data[at + 4 : at + 6], "little")
            if at + 7 + length > len(data):
                break
            record = wandb_internal_pb2.Record()
            record.ParseFromString(data[at + 7 : at + 7 + length])
            at += 7 + length
            if record.WhichOneof("record_type") == "run":
                run_id = record.run.run_id
            for item in [record.history.item] if record.HasField("history") else []:
                values = {i.key or "/".join(i.nested_key): json.loads(i.value_json) for i in item}
                assert f"responses_{values['_step']}_" in values["responses/path"]
                found.append((run_id, values["_step"], values["loss_metrics/global_avg_loss"]))
    return found


@pytest.mark.timeout(120)
def test_wandb_writes_its_offline_file(run, monkeypatch):
    monkeypatch.delenv("WANDB_MODE", raising=False)
    monkeypatch.setenv("WANDB_RUN_ID", "mine")
    monkeypatch.setenv("WANDB_DATA_DIR", str(run.path / "wandb"))
    folder, events = RunFolder(run.path), EventList()
    monkeypatch.setattr("sys.argv", ["torchtitan", "--rl.reward=f?x=PRIVATE"])
    monkeypatch.setenv("JUDGE", "PRIVATE")
    keep(folder, 1, HOSTILE + "x" * 100_000)
    keep(folder, 2, "42")
    sink = WandbSink(folder, {"rl": {"seed": 1}}, "id", events, True)
    follower = Follower(run.metrics, run.path / "wandb/.written.json", lambda: sink, run.evaluation)
    run.commits(1, 2)
    follower.follow()
    print("PRIVATE")
    run.commits(2, mark=0.5)
    follower.follow()
    follower.close()
    wanted = [("mine", 1, 1.0), ("mine", 2, 2.0), ("mine-1", 1, 1.0), ("mine-1", 2, 2.5)]
    end_s = time.monotonic() + 60.0  # W&B's own process writes, a moment after the run is finished
    while offline_lines(run.path) != wanted and time.monotonic() < end_s:
        time.sleep(0.05)
    assert offline_lines(run.path) == wanted
    files = [file for file in run.path.glob("wandb/offline-*/**/*") if file.is_file()]
    assert not [file for file in files if b"PRIVATE" in file.read_bytes()]
    assert not [file for file in files if file.parent.name == "files"]  # such as requirements.txt
    assert [e["kind"] for e in events.events] == [Kind.NOTE] * 2
    file = min(run.path.glob("wandb/offline-*-mine/files/media/table/responses_1_*"))
    table = json.loads(file.read_text())
    best, worst = (dict(zip(table["columns"], row, strict=True)) for row in table["data"])
    assert (best["reward"], best[f"rewards/{FUNCTION}"], worst["reward"]) == (1, None, 0)
    assert best["response"].startswith(SHOWN) and len(best["response"]) < 9000


def test_wandb_gets_only_numbers_and_fixed_choices_of_the_configuration():
    resolved = resolve(
        [
            *("--rl.reward=mine.py:score?x=PRIVATE", "--rl.reward_weights=[0.5]"),
            *("--data.system_prompt=PRIVATE", '--environment.options={"PRIVATE": 1}'),
            *('--observability.on_event=["post", "PRIVATE"]', "--optimizer.lr=0.25"),
        ]
    )
    sent = settings_of(resolved)
    assert "PRIVATE" not in json.dumps(sent)
    assert (sent["optimizer"]["lr"], sent["rl"]["reward_weights"]) == (0.25, [0.5])
    assert sent["rollout"]["pause_mode"] == resolved.get("rollout.pause_mode")
    assert sent["observability"]["wandb_responses"] is False


def test_a_long_run_gets_few_tables_and_one_of_its_last_step(run, wandb, monkeypatch):
    monkeypatch.setattr(f"{WandbSink.__module__}._table_rows", lambda _, step: [{"step": step}])
    wandb.Table, logged = lambda columns, rows: rows[0][0], []
    sink = WandbSink(RunFolder(run.path), {}, "id", EventList(), True)
    sink.begin(1, 0, list, False)
    sink._run.log = lambda values, step: logged.append((step, values.get("responses")))
    for step in range(1, 100_001):
        sink.write(step, {})
    sink.close()
    tables = [step for step, table in logged if table == step]
    assert tables[:20] == list(range(1, 21)) and tables[-1] == 100_000 and len(tables) < 200
    assert logged == sorted(logged, key=lambda line: line[0])


@pytest.mark.parametrize("tables", [True, False])
def test_tables_that_always_fail_cost_one_warning_and_no_metric(run, wandb, tables):
    folder, events = RunFolder(run.path), EventList()  # the fake has no `Table`
    sink = WandbSink(folder, {}, "id", events, tables)
    for step in (1, 2, 3):
        keep(folder, step, "42")
        run.commits(step)
    Follower(run.metrics, run.path / "wandb/.written.json", lambda: sink, run.evaluation).follow()
    assert wandb.runs[0][2] == [(1, 1.0), (2, 2.0), (3, 3.0)] and len(events.events) == 1 + tables


def test_the_wandb_id_belongs_to_the_run(tmp_path):
    folder, copy = RunFolder(tmp_path / "run"), RunFolder(tmp_path / "copy/run")
    first = run_id(folder, "a", 0, resumed=False)
    (folder.path / "wandb/.written.json").touch()
    assert run_id(folder, "a", 1, resumed=True) == first
    shutil.copytree(folder.path, copy.path)
    assert run_id(copy, "a", 0, resumed=True) != first
    assert run_id(folder, "b", 0, resumed=False) != first
    for rollbacks in (0, 1):  # restored from a mirror
        shutil.rmtree(folder.path)
        assert (run_id(folder, "a", rollbacks, resumed=True) == first) == (not rollbacks)


def test_a_run_of_an_earlier_release_keeps_its_wandb_id(tmp_path):
    folder = RunFolder(tmp_path / "run")
    (folder.path / "wandb").mkdir(parents=True)
    (folder.path / "wandb/.written.json").touch()
    wandb_id(resolve([f"--job.dump_folder={folder.path}"]))
    released = f"run-{hashlib.sha256(str(folder.path).encode()).hexdigest()[:8]}"
    assert [run_id(folder, "a", 0, resumed=True) for _ in range(2)] == [released] * 2
    assert run_id(folder, "b", 0, resumed=False) != released
