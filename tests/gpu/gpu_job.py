"""A real job on parts of the card, which reports its figures and fails early."""

import time
from collections import Counter

import card_parts
from job_run import Job

from torchtitan_rl_ft.base.events import types as ev
from torchtitan_rl_ft.base.events.log import Kind
from torchtitan_rl_ft.base.files import write_atomic
from torchtitan_rl_ft.base.host.log_tail import last_lines
from torchtitan_rl_ft.config.resolve import Resolved

LIMIT_S = 440.0
"""For a whole test. It only guards against a hang."""

TIMEOUT_S = LIMIT_S + 30
"""pytest's, which shows no logs."""


class GpuJob(Job):
    watch_interval_s = 2.0

    def __init__(self, folder, part_bytes=card_parts.SMALL_PART, parts=1):
        super().__init__(folder / "run")
        self.env |= card_parts.environment(folder, part_bytes, parts)
        self._orders, self._started_s, self._ordered = folder, time.monotonic(), Counter()

    def __exit__(self, error=None, *details):
        super().__exit__(error, *details)
        for name in self.processes:
            print(self.out(name), self.err(name), sep="")
        first = {}
        for event in self.events():
            first.setdefault(event.kind, event.mono_s - self._started_s)
        for kind in (Kind.INSTALL, Kind.COMMIT):
            print(f"first {kind}: after {first.get(kind, float('nan')):.0f} s")
        for kind in (Kind.WARN, Kind.REFUSE, Kind.STALL, Kind.FAULT):
            for cause, count in Counter(e.cause for e in self.events(kind)).most_common(8):
                print(f"{count} x {kind}: {cause}")
        print(f"{time.monotonic() - self._started_s:.0f} s in all; logs in {self.folder.path}")
        if error is not None:
            print(self.log_tails())

    def wait_for(self, condition, what, timeout_s=None):
        """All waits share one limit. They also end once roles keep crashing."""

        def holds():
            crashes = self.crashes()
            assert crashes.total() < 2, f"waiting for {what}: crashed {crashes}\n{self.story()}"
            return condition()

        super().wait_for(holds, what, round(self._started_s + LIMIT_S - time.monotonic()))

    def wait_exit(self, name, meanwhile=lambda: None):
        def has_ended():
            meanwhile()
            return self.processes[name].poll() is not None

        self.wait_for(has_ended, f"the end of {name}")
        return self.processes[name].returncode

    def signal_in_all_reduce(self, group, signum):
        """Returns when the group has signalled itself, on the monotonic clock."""
        self._ordered[group] += 1
        write_atomic(order := self._orders / group, signum.name.encode())
        self.wait_for(lambda: not order.exists(), f"{group} to enter the all-reduce")
        return float(order.with_suffix(".sent").read_text())

    def typed(self, struct, after_s=0.0):
        found = ev.decode_all(self.events(ev.kind_of(struct)))
        return [event for event in found if event.mono_s > after_s]

    def crashes(self):
        """How often each part has ended without an injected fault."""
        ended = Counter(e.subject for e in self.typed(ev.Exit) if e.phase == "fault")
        return ended - Counter(e.subject for e in self.typed(ev.Chaos)) - self._ordered

    def assert_unharmed(self):
        """No part has crashed, and no guard has acted, but for the injected faults. A part that
        shares its card may well be slow."""
        assert not self.crashes(), self.story()
        verdicts = [
            fault.cause
            for fault in self.typed(ev.Fault)
            if fault.phase != ev.Symptom.SLOW
            and (fault.has_symptom or fault.subject not in self._ordered)
        ]
        assert not verdicts
        assert not self.audit().problems

    def assert_logprobs_agree(self):
        """Half of the limit is a margin for other models."""
        from torchtitan_rl_ft.trainer.model_check import logprob_limit  # slow to import

        temperature = Resolved.read(self.folder.path).sections.rollout.temperature
        limit = logprob_limit(["bfloat16"], temperature, 0.0)
        gaps = [row["logprob_diff/mean"] for row in self.metrics()]
        print(f"log-prob gap: {gaps[0]:.4f} at first, up to {max(gaps):.4f}; limit {limit:g}")
        assert 0 < max(gaps) < limit / 2

    def log_tails(self):
        """A long one for each start that crashed or that may be stuck."""
        logs = [e.log for e in self.typed(ev.Exit) if e.log and e.subject in self.crashes()][:3]
        for folder in sorted(self.folder.path.glob("logs/*")):
            logs += sorted(folder.glob("attempt_*.log"), key=lambda log: log.stat().st_mtime)[-1:]
        paths = dict.fromkeys(self.folder.path / log for log in logs)
        return "\n".join(line for path in paths for line in (f"--- {path}", *last_lines(path, 80)))
