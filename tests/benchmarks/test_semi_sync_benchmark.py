"""The jobs and figures of benchmarks/semi_sync."""

from types import SimpleNamespace

import pytest
from start_rules import check

from benchmarks.semi_sync import __main__ as command
from benchmarks.semi_sync import figures, jobs
from torchtitan_rl_ft.base.events.log import Kind
from torchtitan_rl_ft.config.resolve import resolve


def window(generate_s, exchange_s, samples=4, source="trainer-1"):
    sealed_s = 1 + generate_s
    rows = [
        (0, Kind.COMMIT, None),
        (0.5, Kind.FETCH, None),
        (1, Kind.INSTALL, None),
        (sealed_s, Kind.SEAL, None),
        (sealed_s + 3, Kind.PHASE, "reduce"),
        (sealed_s + 2, Kind.PHASE, "reduce"),  # the faster group's event arrives later
        (sealed_s + 3 + exchange_s, Kind.PHASE, "commit"),
        (sealed_s + 4 + exchange_s, Kind.COMMIT, None),
    ]
    data = {"bytes_from": {source: 70}}
    events = [
        SimpleNamespace(mono_s=at_s, kind=kind, phase=phase, step=2 if at_s else 1, data=data)
        for at_s, kind, phase in rows
    ]
    return figures.window(events, 2, exchange_s > 1, samples, 100)


def test_a_window_is_split_where_its_last_process_finishes():
    assert list(window(9, 6).parts_s.values()) == [1, 9, 3, 6, 1]
    assert (window(9, 6).weight_bytes, window(9, 6, source="relay-0").weight_bytes) == (0, 70)


def test_the_aims_compare_time_per_sample():
    fast, slow, plain = [window(10, 1)] * 2, [window(9, 6)] * 2, [window(2, 8, samples=1)] * 2
    aims = figures.soundness(slow) | figures.speed(fast, slow, plain)
    assert [aim.value for aim in aims.values()] == pytest.approx([0, 0, 0.8, 0.75, 3])
    assert figures.summary(slow)["parts_s"]["exchange"] == pytest.approx(6)


@pytest.mark.parametrize("method", jobs.METHODS)
def test_the_quick_jobs_are_accepted(method, tmp_path):
    words = ["--job.config_file", *jobs.arguments(method, None), f"--job.dump_folder={tmp_path}"]
    assert check(resolve(words)).problems == []


def test_without_root_the_bare_command_compares_the_variants(monkeypatch, capsys):
    monkeypatch.setattr(command, "why_impossible", lambda: "needs root")
    monkeypatch.setattr(command.shutil, "which", lambda program: program)
    monkeypatch.setattr(command, "compare_variants", lambda args: (args.arms, args.seeds))
    monkeypatch.setattr("sys.argv", ["semi_sync"])
    assert command.main() == (list(command.ARMS), [1])
    assert "needs root: comparing the variants" in capsys.readouterr().err

    monkeypatch.setattr("sys.argv", ["semi_sync", "--pairs=2"])
    with pytest.raises(SystemExit):
        command.main()
    assert "needs root; --seeds 1" in capsys.readouterr().err
