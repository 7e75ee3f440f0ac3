"""This package's configuration sections, as plain dataclasses that do not import torch.

To add a key, add a field: its annotation gives the type, the range and the other properties
(`config/markers.py`), and the string below it is its help. See CONTRIBUTING.md.
"""

from __future__ import annotations

from dataclasses import dataclass, field, replace

from torchtitan_rl_ft.config.sections.chaos import ChaosSection
from torchtitan_rl_ft.config.sections.cluster import ClusterSection
from torchtitan_rl_ft.config.sections.data import DataSection
from torchtitan_rl_ft.config.sections.environment import EnvironmentSection
from torchtitan_rl_ft.config.sections.fault_tolerance import FaultToleranceSection
from torchtitan_rl_ft.config.sections.job import ExportSection, JobSection, ModelSection
from torchtitan_rl_ft.config.sections.lora import LoraSection
from torchtitan_rl_ft.config.sections.observability import ObservabilitySection, OtelSection
from torchtitan_rl_ft.config.sections.recovery import RecoverySection
from torchtitan_rl_ft.config.sections.rl import RLSection
from torchtitan_rl_ft.config.sections.rollout import EngineGroup as EngineGroup
from torchtitan_rl_ft.config.sections.rollout import RolloutSection
from torchtitan_rl_ft.config.sections.weights import WeightsSection


@dataclass(kw_only=True, slots=True)
class Sections:
    """The values of a job, by section."""

    job: JobSection = field(default_factory=JobSection)
    model: ModelSection = field(default_factory=ModelSection)
    lora: LoraSection = field(default_factory=LoraSection)
    data: DataSection = field(default_factory=DataSection)
    environment: EnvironmentSection = field(default_factory=EnvironmentSection)
    export: ExportSection = field(default_factory=ExportSection)
    fault_tolerance: FaultToleranceSection = field(default_factory=FaultToleranceSection)
    rl: RLSection = field(default_factory=RLSection)
    rollout: RolloutSection = field(default_factory=RolloutSection)
    weights: WeightsSection = field(default_factory=WeightsSection)
    recovery: RecoverySection = field(default_factory=RecoverySection)
    cluster: ClusterSection = field(default_factory=ClusterSection)
    observability: ObservabilitySection = field(default_factory=ObservabilitySection)
    otel: OtelSection = field(default_factory=OtelSection)
    chaos: ChaosSection = field(default_factory=ChaosSection)

    def of_set(self, name: str) -> Sections:
        """The sections with the environment and the token limits of the training set `name`."""
        for table in self.data.sets:
            if table.name == name:
                changed = {
                    section: replace(getattr(self, section), **values)
                    for section, values in table.replacements.items()
                    if values
                }
                return replace(self, **changed)
        return self

    @property
    def environments(self) -> dict[str, EnvironmentSection]:
        """By the name of each training set that has one. Without `data.sets`, the name is empty."""
        found = {table.name: self.environment.of_set(table) for table in self.data.training_sets}
        return {name: section for name, section in found.items() if section.key}

    @property
    def environment_plugins(self) -> list[tuple[str, str]]:
        """The `plugins` of all `environments`, each once."""
        different = dict.fromkeys(tuple(each.plugins) for each in self.environments.values())
        return [plugin for plugins in different for plugin in plugins]
