"""What a group does with an order to export. trainer/publishing/export_writer.py writes it."""

from __future__ import annotations

import logging
from collections.abc import Callable
from dataclasses import dataclass

from torchtitan_rl_ft.export.writer import ExportError
from torchtitan_rl_ft.journal.messages import ExportOrder, ExportResult
from torchtitan_rl_ft.rpc.client import RoleUnreachable
from torchtitan_rl_ft.trainer.guards.state_check import StateCheck
from torchtitan_rl_ft.trainer.process import preemption
from torchtitan_rl_ft.trainer.step.ledger import GroupLedger

logger = logging.getLogger(__name__)


@dataclass(frozen=True, kw_only=True)
class Exporter:
    write: Callable[[ExportOrder], None]
    """Raises ExportError and Preempted, on all ranks."""

    engine_dtype: Callable[[], str | None]
    state_check: StateCheck
    ledger: GroupLedger

    def export(self, order: ExportOrder) -> None:
        """Collective. Rollout uses only what is reported, and orders anything else again. So the
        report follows the last check of the weights. Raises StateCorrupt."""
        self.ledger.phases.enter("export")
        if not self.state_check.compare():
            return
        self.state_check.verify()
        try:
            result = ExportResult(engine_dtype=self.engine_dtype())
            self.write(order)
        except ExportError as e:
            result = ExportResult(error=str(e))
        except (preemption.Preempted, RoleUnreachable) as e:
            logger.warning("the export of step %d is given up: %s", self.ledger.state.step, e)
            return
        self.state_check.verify()
        self.ledger.report_export(order, result)
