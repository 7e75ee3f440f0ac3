"""The policy of `environment.lenient`: how releases up to 0.6.0 answered an agent."""

from torchtitan_rl_ft.config.policies import AgentPolicy
from torchtitan_rl_ft.config.sections.environment import LOWEST

POLICY = AgentPolicy(serves=False, reads_parameters=False, limit_reward=LOWEST)
