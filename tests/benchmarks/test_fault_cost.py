"""The figures of benchmarks/fault_cost."""

import pytest

from benchmarks.fault_cost.figures import aims, extra_s


def test_a_slower_machine_is_not_charged_to_the_kill():
    calm = {3: 10.0, 4: 8.0, 5: 12.0, 6: 9.0}
    killed = {step: 1.2 * seconds for step, seconds in (calm | {4: 11.0, 5: 13.0}).items()}
    assert extra_s(range(4, 6), killed, calm) == pytest.approx(4.0)


def test_aims_are_about_trainers_and_need_a_full_run():
    costs = {"trainer-0": 0.1, "trainer-1": 0.3, "engine-0": 5.0}
    figures = {
        "different_batches": 0,
        "kills": [
            {"subject": name, "steps": steps, "floor": 0.05} for name, steps in costs.items()
        ],
        "profile": {"publish and load": [5, 7], "gradient sum": [6, 6]},
    }
    assert list(aims(figures)) == ["different_batches"]
    full = aims(figures | {"restart_steps": 10})
    assert [aim.value for aim in full.values()] == pytest.approx([0, 0.15, 0.02, 12])
