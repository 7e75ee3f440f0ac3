"""How a job is expected to start in each case."""

from __future__ import annotations

from torchtitan_rl_ft.config.derived.start_state import (
    JobStart,
)

FRESH, RESUME, REATTACH, REFUSE = (
    JobStart.FRESH,
    JobStart.RESUME,
    JobStart.REATTACH,
    JobStart.REFUSE,
)
# (checkpoint, journal, session alive) -> without and with auto_continue_train; the same table is
# in docs/reference/configuration.md.
TABLE = {
    (False, False, False): (FRESH, FRESH),
    (False, False, True): (REFUSE, REATTACH),
    (False, True, False): (REFUSE, RESUME),
    (False, True, True): (REFUSE, REATTACH),
    (True, False, False): (REFUSE, REFUSE),
    (True, False, True): (REFUSE, REFUSE),
    (True, True, False): (REFUSE, RESUME),
    (True, True, True): (REFUSE, REATTACH),
}
