"""A heal outside of the quorum, from a group that is waiting for its batch (journal/joiners.py)."""

from __future__ import annotations

import contextlib
import logging
from collections.abc import Callable, Generator
from concurrent.futures import ThreadPoolExecutor, wait
from dataclasses import dataclass
from datetime import timedelta

from torch.distributed.checkpoint.stateful import Stateful

from torchtitan_rl_ft.base.liveness import progress
from torchtitan_rl_ft.journal.messages import Donor
from torchtitan_rl_ft.trainer.errors import HealFailed
from torchtitan_rl_ft.trainer.group_link import GroupLink
from torchtitan_rl_ft.trainer.replica.manager import CHECK_INTERVAL_S
from torchtitan_rl_ft.trainer.replica.process_group import keep_device
from torchtitan_rl_ft.trainer.replica.state_transport import StateTransfer, StateTransport

logger = logging.getLogger(__name__)


@dataclass(frozen=True)
class IdleHeal:
    transport: StateTransport
    state: Stateful
    timeout: timedelta

    @contextlib.contextmanager
    def offering(self, step: int) -> Generator[None]:
        self.transport.offer_on_request(step, self.state.state_dict)
        try:
            yield
        finally:
            self.transport.disallow_checkpoint()

    def fetch(
        self, donor: Donor, link: GroupLink, is_lost: Callable[[], bool]
    ) -> StateTransfer | None:
        """Collective over the group. Returns None if a transfer failed, which leaves the tensors
        undefined. Raises HealFailed if a transfer waits for a donor whose host is lost."""
        executor = ThreadPoolExecutor(1, "heal", initializer=keep_device())
        source = donor.addresses[link.rank], donor.step, self.timeout
        fetched = executor.submit(
            self.transport.fetch, *source, self.state.state_dict, progress.advance
        )
        executor.shutdown(wait=False)
        lost = False  # a connection that was closed gets one more interval to fail by itself
        while wait([fetched], CHECK_INTERVAL_S).not_done:
            if lost:
                raise HealFailed(
                    f"trainer-{donor.replica_id} ended while this group fetched its state"
                )
            lost = is_lost()
        error = fetched.exception()
        if error is not None:
            logger.warning("could not fetch the state of trainer-%d: %s", donor.replica_id, error)
        if not link.all_agree(error is None):
            return None
        self.state.load_state_dict(fetched.result())
        return self.transport.transfer
