"""The profile of an undisturbed step."""

from types import SimpleNamespace

from benchmarks.common import step_parts

STEP = [
    (4, "install", "", 2000),
    (5, "install", "", 4000),  # the first to load, and the last to pass
    (10, "seal", "", 0),
    (10.5, "phase", "forward_backward", 0),
    (15, "phase", "reduce", 0),
    (17, "phase", "reduce", 0),
    (18, "phase", "commit", 0),
    (19, "phase", "optimizer", 0),
    (20, "commit", "", 0),
]


def test_the_proof_has_its_own_row():
    events = [
        SimpleNamespace(
            mono_s=20 * n + at_s, kind=kind, phase=phase, data={"prove_ms": ms, "load_ms": 0}
        )
        for n in range(4)
        for at_s, kind, phase, ms in STEP
    ]
    parts = step_parts.seconds(events)
    fixed = "publish and load", "gradient sum", "weight proof"
    assert [parts[name] for name in fixed] == [[2, 2], [1, 1], [3, 3]]
    assert step_parts.total(parts, parts) == [20, 20]
    assert step_parts.total(step_parts.percents(parts), fixed) == [30, 30]


def test_a_colocated_step_has_its_own_parts():
    step = [
        (1, "serving", "publish", ""),
        (2, "serving", "memory", "take"),
        (5, "serving", "install", ""),
        (10, "rollout", "phase", "waiting_for_trainers"),
        (11, "trainer-0", "memory", "take"),
        (12, "trainer-0", "phase", "forward_backward"),
        (19, "trainer-0", "phase", "report"),
        (20, "rollout", "commit", ""),
    ]
    events = [
        SimpleNamespace(
            mono_s=20 * n + s,
            name=name,
            kind=kind,
            phase=phase,
            data={"prove_ms": 2000, "load_ms": 0},
        )
        for n in range(3)
        for s, name, kind, phase in step
    ]
    parts = step_parts.seconds(events, step_parts.COLOCATED_ENDS)
    assert [s for [s] in parts.values()] == [1, 1, 1, 2, 5, 2, 7, 1]
