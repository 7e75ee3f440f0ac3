"""What the parts of the rollout loop share."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from torchtitan_rl_ft.base.events.episodes import EpisodeSums
from torchtitan_rl_ft.base.events.log import EventSink
from torchtitan_rl_ft.base.rpc.serving import Usage
from torchtitan_rl_ft.base.run_folder import RunFolder
from torchtitan_rl_ft.config.planning.concurrency import group_limit
from torchtitan_rl_ft.config.planning.job_plan import JobPlan
from torchtitan_rl_ft.config.sections import Sections
from torchtitan_rl_ft.journal.ledger import Ledger
from torchtitan_rl_ft.models.token_records.kind import RecordKind
from torchtitan_rl_ft.rollout.background import Background
from torchtitan_rl_ft.rollout.frozen_groups import FrozenGroups
from torchtitan_rl_ft.rollout.pipeline_metrics import PipelineMetrics
from torchtitan_rl_ft.rollout.policy_watch import PolicyWatch
from torchtitan_rl_ft.rollout.serving_client import ServedPolicy, ServingClient
from torchtitan_rl_ft.rollout.starvation import Starvation
from torchtitan_rl_ft.task.chat.codec import Codec
from torchtitan_rl_ft.task.data.stages import FIRST_STAGE, Stage
from torchtitan_rl_ft.task.plugins.history import Losses
from torchtitan_rl_ft.task.plugins.retries import TrainingWaits


class RolloutContext:
    def __init__(
        self,
        config: Sections,
        ledger: Ledger,
        serving: ServingClient,
        codec: Codec,
        events: EventSink,
        run: RunFolder,
        limit_is_set: bool = True,
        stage: Stage = FIRST_STAGE,
        *,
        record_kinds: Sequence[RecordKind],
    ) -> None:
        """Without `limit_is_set`, `rollout.max_concurrent_groups` grows with the engines."""
        self._limit_is_set = limit_is_set
        self.max_groups = group_limit(config.rollout, limit_is_set)
        self.config, self.ledger, self.journal = config, ledger, ledger.journal
        self.serving, self.codec, self.events, self.run = serving, codec, events, run
        self.trains = JobPlan.of(config).trains
        """If False, the policy never changes, and the run ends once every batch is dumped."""
        self.background = Background()
        self.policy = PolicyWatch(serving, self._served)
        self.starvation = Starvation(config, events)
        self.losses = Losses(run.plugin_history, config, len(self.journal.plan))
        self.waits = TrainingWaits(config.environment, events, self.losses)
        self.frozen = FrozenGroups(config, serving, events)
        self.stage = stage
        self.record_kinds = record_kinds
        """What engines must report for each token that is trained on."""
        self.metrics = PipelineMetrics(stage=stage.number)
        ledger.on_published(self.metrics.published)
        self.journal.on_change(self.background.wake)

    def _served(self, policy: ServedPolicy) -> None:
        """Samples name their policy by number, and their age needs its step. The trainer reports
        that too, but may die first."""
        if self.trains:
            self.journal.add_published(policy.number, policy.version)
        self.background.wake()

    def note_usage(self, usage: Usage) -> None:
        self.metrics.used(usage)
        self.max_groups = group_limit(self.config.rollout, self._limit_is_set, usage.added_ranks)

    def drop_group(
        self,
        group_id: int,
        reason: str,
        episodes: EpisodeSums | None = None,
        meta: dict[str, Any] | None = None,
    ) -> None:
        self.journal.drop(group_id, reason, meta, **({"episodes": episodes} if episodes else {}))
        self.metrics.dropped(episodes or {})
        self.starvation.dropped(reason)
