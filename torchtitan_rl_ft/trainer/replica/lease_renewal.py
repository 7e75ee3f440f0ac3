"""Keeps a replica group's lease (base/liveness/leases.py) for as long as it is a member."""

from __future__ import annotations

import logging
import threading
from datetime import timedelta

from torchft.coordination import LighthouseClient

from torchtitan_rl_ft.base.liveness import pulse
from torchtitan_rl_ft.base.liveness.leases import Leases

logger = logging.getLogger(__name__)

HEARTBEAT_DEADLINE = timedelta(seconds=1)


class LeaseRenewal:
    """Renews the lease after each heartbeat that the lighthouse acknowledges, so a group that
    cannot reach the lighthouse counts as silent. A group that is set aside sends none."""

    def __init__(
        self, leases: Leases, member: str, lighthouse: LighthouseClient, interval_s: float
    ) -> None:
        self._leases, self._member = leases, member
        self._lighthouse, self._interval_s = lighthouse, interval_s
        self._released = threading.Event()
        leases.acquire(member)
        self._thread = threading.Thread(target=self._run, name="lease-renewal", daemon=True)
        self._thread.start()

    def release(self) -> None:
        self._released.set()
        self._thread.join(2 * HEARTBEAT_DEADLINE.total_seconds())
        try:
            self._leases.release(self._member)
        except OSError as e:
            logger.info("could not release the lease; it will expire instead: %s", e)

    def _run(self) -> None:
        pulse.keep_house()
        while not self._released.wait(self._interval_s):
            if self._leases.is_set_aside(self._member):
                continue
            try:
                self._lighthouse.heartbeat(self._member, HEARTBEAT_DEADLINE)
                self._leases.renew(self._member)
            except (OSError, RuntimeError) as e:  # the lighthouse may be restarting
                logger.debug("lease not renewed: %s", e)
