"""Reads from trainers' logs when they compiled."""

import re

LOGGED = {"TORCH_LOGS": "dynamo,recompiles"}


def assert_compiled_in_the_warm_up_alone(logs):
    """Later, other groups would wait for the compiler. The trainers ran with `LOGGED`."""
    trained = [p for log in logs if (p := log.read_text().partition("Training starts at"))[1]]
    assert trained
    for before, _, after in trained:
        assert "start tracing" in before
        assert "start tracing" not in after, "\n".join(re.findall("__recompiles.*", after))
