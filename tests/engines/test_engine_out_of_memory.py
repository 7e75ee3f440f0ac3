"""An engine restarts with the memory setting that its error calls for."""

import asyncio
import signal

import pytest
from engine_commands import prepared
from policies import tiny_model
from serving_pool import open_pool

from torchtitan_rl_ft.config.derived.sglang_arguments import option
from torchtitan_rl_ft.config.sections import RolloutSection
from torchtitan_rl_ft.engines.launch import SGLangCommands
from torchtitan_rl_ft.engines.out_of_memory import Fraction, Shortage, StaticFraction, shortage_in
from torchtitan_rl_ft.engines.pool import PoolFailed
from torchtitan_rl_ft.planning.memory_changes import MemoryChanges
from torchtitan_rl_ft.run_folder import RunFolder
from torchtitan_rl_ft.supervisor.restarts import ParkingTimes

TOO_HIGH, TOO_LOW = Shortage("CUDA out of memory"), Shortage("no room for the KV cache", True)

LINES = {
    "torch.OutOfMemoryError: CUDA out of memory. Tried to allocate 20.00 MiB.": TOO_HIGH,
    "Exception: Capture cuda graph failed: CUDA out of memory.": TOO_HIGH,
    "RuntimeError: Triton Error [CUDA]: out of memory": Shortage("CUDA]: out of memory"),
    "RuntimeError: Not enough memory. Please try to increase --mem-fraction-static.": TOO_LOW,
    "RuntimeError: Not enough GPU memory for hybrid (mamba/linear-attention) state": TOO_LOW,
    "ValueError: Loaded weights leave no GPU memory for the KV cache under "
    "--mem-fraction-static=0.5. Raise --mem-fraction-static above 0.812 (minimum": Shortage(
        TOO_LOW.error, True, 0.812
    ),
    "KV pool holds 9 tokens. Lower --context-length, raise --mem-fraction-static, or": None,
    "ValueError: Not enough host memory available.": None,
    "RuntimeError: CUDA error: an illegal memory access was encountered": None,
}


@pytest.mark.parametrize("line", LINES)
def test_the_log_tells_which_way_to_go(tmp_path, line):
    (log := tmp_path / "log").write_text(f"Traceback\n{line}\n" + "Received sigquit\n" * 2000)
    assert shortage_in([tmp_path / "missing", log]) == LINES[line]


def test_an_error_that_the_engine_has_survived_is_not_the_cause_of_its_end(tmp_path):
    def found(*lines):
        (log := tmp_path / "log").write_text("\n".join(lines))
        return shortage_in([log])

    error, batch = "Failed to update weights: CUDA out of memory.", "Decode batch, #running-req: 2"
    fatal = "Scheduler hit an exception: Traceback"
    assert found(batch, error) == found(fatal, next(iter(LINES)), f"[DP1] {batch}") == TOO_HIGH
    assert found(error, batch) is None and found(error, fatal, "KeyError: 3") is None
    assert found("[W] CUDA out of memory while tuning, so this kernel is skipped") is None


def search(path, start, low, high, floor=0.01):
    """The fractions that are tried if only those from `low` to `high` work."""
    fraction = StaticFraction(MemoryChanges(RunFolder(path), Fraction, ""), start, floor)
    fraction.recall()
    tried = [fraction.value]
    while not low <= (value := fraction.value) <= high:
        if not fraction.adapt(value, TOO_LOW if value < low else TOO_HIGH, len(tried) - 1)[0]:
            break
        tried.append(fraction.value)
    return tried


@pytest.mark.parametrize(
    ("start", "low", "high"), [(0.9, 0, 0.5), (0.3, 0.6, 1), (0.9, 0.86, 0.88), (0.8, 0.82, 0.83)]
)
def test_the_search_finds_a_fraction_that_works(tmp_path, start, low, high):
    assert low <= search(tmp_path, start, low, high)[-1] <= high


def test_a_search_ends_above_its_floor_and_is_not_remembered_if_it_fails(tmp_path):
    for _resume in range(2):
        assert search(tmp_path, 0.9, 0, 0, floor=0.7) == [0.9, 0.81, 0.7]


def test_a_failed_search_leaves_the_change_of_an_earlier_session(tmp_path):
    assert search(tmp_path, 0.9, 0, 0.85) == [0.9, 0.81]
    for _resume in range(2):
        assert search(tmp_path, 0.9, 0, 0)[0] == 0.81


def test_a_failed_search_returns_to_the_fraction_with_which_engines_started(tmp_path):
    fraction = StaticFraction(MemoryChanges(RunFolder(tmp_path), Fraction, ""), 0.9, 0.01)
    assert fraction.adapt(0.9, TOO_HIGH, 0)[0]  # while it captures its graphs
    at_work, values = Shortage(TOO_HIGH.error, at_work=True), []
    for tries in (1, 2, 3, 4, 4, 0):  # the last in a later step
        values.append((fraction.adapt(fraction.value, at_work, tries)[0], fraction.value))
    lowered = [(True, 0.689), (True, 0.551), (True, 0.413)]
    assert values == [*lowered, (False, 0.81), (False, 0.81), (True, 0.729)]


def test_all_engines_and_a_resume_take_a_change_until_the_user_sets_another_value(tmp_path):
    model, folder = tiny_model(tmp_path / "model"), RunFolder(tmp_path / "run")

    def commands(given):
        rollout = RolloutSection(engines=2, engine_args=["--mem-fraction-static", given])
        return SGLangCommands(rollout, model, folder, on_cpu=True)

    def fraction(command):
        return option(command.nodes[0], ["--mem-fraction-static"])

    first = commands("0.5")
    assert [fraction(prepared(first, slot)) for slot in (0, 1)] == ["0.5", "0.5"]
    for slot in (0, 1):  # one cause, so one change
        changed, how = first.adapt(slot, TOO_HIGH, 0)
        assert changed and "--mem-fraction-static=0.45 instead of 0.5" in how
        assert fraction(prepared(first, slot)) == "0.45"
    assert first.fingerprint(0) == commands("0.5").fingerprint(0)
    resumed = prepared(commands("0.5"))
    assert fraction(resumed) == "0.45" and "0.45 instead of 0.5" in resumed.warning
    assert fraction(afresh := prepared(commands("0.6"))) == "0.6" and not afresh.warning


async def test_slow_crashes_end_the_pool_only_if_no_new_step_lies_between_them(tmp_path):
    keys = {"engines": 1, "engine_max_restarts": 1, "engine_restart_window_s": 1e-3}
    model, parking = tiny_model(tmp_path / "model"), ParkingTimes(0.01, 600)
    async with open_pool(tmp_path, model, parking=parking, **keys) as pool:
        (slot,) = pool.service.pool.slots

        async def crash():
            (engine := slot.engine).process.main.signal(signal.SIGKILL)
            await pool.until(lambda: slot.engine is not engine and pool.states() == ["serving"])

        failing = asyncio.create_task(pool.service.run_until_failed())
        for step in range(1, 5):
            await pool.publish(step)
            await crash()
        assert not pool.seen("park")
        await crash()
        assert not failing.done()
        await crash()
        with pytest.raises(PoolFailed, match="failed 3 times without .*SIGKILL"):
            await asyncio.wait_for(failing, 10)
