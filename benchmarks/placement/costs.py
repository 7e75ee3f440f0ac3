"""How long a modelled engine computes, and how much its cache holds."""

from dataclasses import dataclass

# What one H100 is assumed to sustain.
BYTES_PER_S, FLOPS, USABLE_BYTES = 2.5e12, 4e14, 0.84 * 85e9
LAUNCH_S = 0.002

ATTENTION_TOKENS = 55_000
"""At this length, attention doubles the cost of a prefill."""


@dataclass(frozen=True)
class Costs:
    cache_tokens: int
    pass_s: float
    """A decode pass reads the weights, whatever its batch."""
    read_token_s: float
    """It also reads every token of every running sample, shared or not."""
    prefill_token_s: float
    reserve_tokens: int = 500
    """A queued sample starts only if each running one can still grow by this much."""

    def decode_s(self, passes: int, samples: int, tokens: int) -> float:
        """The time of `passes` over `samples`, which begin with `tokens` in all."""
        return passes * (self.pass_s + (tokens + samples * (passes - 1) / 2) * self.read_token_s)

    def prefill_s(self, cached: int, length: int) -> float:
        return (length - cached) * (1 + (length + cached) / ATTENTION_TOKENS) * self.prefill_token_s


def on_h100(parameters: float, bytes_per_token: int, gpus: int) -> Costs:
    """An engine with a dense model in bfloat16."""
    return Costs(
        cache_tokens=int((gpus * USABLE_BYTES - 2 * parameters) / bytes_per_token),
        pass_s=LAUNCH_S + 2 * parameters / (gpus * BYTES_PER_S),
        read_token_s=bytes_per_token / (gpus * BYTES_PER_S),
        prefill_token_s=2 * parameters / (gpus * FLOPS),
    )
