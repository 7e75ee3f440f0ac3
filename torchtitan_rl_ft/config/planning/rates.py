"""The speeds that the estimates of time assume. They are allowances for nodes of H100s with one
RDMA port for each GPU, not measurements."""

from __future__ import annotations

from typing import NamedTuple

BYTES_PER_S = 2.5e12
FLOPS = 4e14
INSTALL_BYTES_PER_S = 4e9
"""To load weights from host memory into one GPU, and to hash them."""

HOST_BYTES_PER_S = 2.5e10
"""Between a GPU and pinned host memory."""

WAKE_S = 0.5
"""For a colocated engine to release its memory and to take it back."""

LAYER_LAUNCH_S = 1e-3
"""For Python to launch the kernels of one layer in one pass, however few tokens they get."""

TCP_BYTES_PER_S, RDMA_BYTES_PER_S = 25e9 / 8, 200e9 / 8
NVLINK_BYTES_PER_S = 2e11

PATCH_SHARE = 1 / 35
"""Of a 16-bit version. SmolLM2-135M had this after four updates at a rate of 1e-5."""

ENCODE_BYTES_PER_S, APPLY_BYTES_PER_S = 32 * 0.8e9, 32 * 3.3e9
"""The bytes of weights for which a node with 32 free cores encodes such patches, or applies and
verifies them. Only the rates of one core were measured."""

NVLINK_LATENCY_S, RDMA_LATENCY_S = 5e-6, 5e-5
"""Of one collective, however small. They matter only in decoding."""


class Ranks(NamedTuple):
    """The ranks of a collective, in a role that has `per_node` ranks on each of its nodes."""

    count: int
    per_node: int
    stride: int = 1
    """The distance between two of them. So many such collectives run side by side."""

    @property
    def _span_nodes(self) -> bool:
        return self.count * self.stride > self.per_node

    @property
    def byte_s(self) -> float:
        """The time for each byte that is gathered, reduced or exchanged. Between nodes, the bytes
        take the ports of all these ranks of a node."""
        rate = NVLINK_BYTES_PER_S
        if self._span_nodes:
            rate = min(rate, RDMA_BYTES_PER_S * max(1, self.per_node / self.stride))
        return (1 - 1 / self.count) / rate

    @property
    def scattered_byte_s(self) -> float:
        """The same for an all-to-all, in which each rank sends its own bytes through its port."""
        remote = max(0, 1 - max(1, self.per_node / self.stride) / self.count)
        return max((1 - 1 / self.count) / NVLINK_BYTES_PER_S, remote / RDMA_BYTES_PER_S)

    @property
    def latency_s(self) -> float:
        return (self.count > 1) * (RDMA_LATENCY_S if self._span_nodes else NVLINK_LATENCY_S)
