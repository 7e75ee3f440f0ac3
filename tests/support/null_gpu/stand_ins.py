"""All that a traced rank replaces. The patches cannot be undone."""

import itertools
import math
import mmap
import os
from types import SimpleNamespace

import numpy as np
import torch
import torch.distributed as dist
from torchtitan.distributed.activation_checkpoint import SelectiveAC
from torchtitan.models.common.attention import FlexAttention

from torchtitan_rl_ft.base.host import syscalls
from torchtitan_rl_ft.base.liveness.leases import replica_name
from torchtitan_rl_ft.config.planning.passes import EXPERT_IMBALANCE
from torchtitan_rl_ft.journal.client import LedgerClient
from torchtitan_rl_ft.journal.specimens import Origins, Span
from torchtitan_rl_ft.models.packed_layers import KEPT_MICRO_BATCHES, Paths
from torchtitan_rl_ft.models.platform.patching import patch
from torchtitan_rl_ft.models.titan_moe import RepeatableDispatcher
from torchtitan_rl_ft.trainer.checkpoint import memory_snapshot
from torchtitan_rl_ft.trainer.group_link import GroupLink
from torchtitan_rl_ft.trainer.guards import state_hashes
from torchtitan_rl_ft.trainer.guards.rerun import Rerun, Ruling
from torchtitan_rl_ft.trainer.losses import reference
from torchtitan_rl_ft.trainer.publishing import uploads
from torchtitan_rl_ft.trainer.publishing.announcer import Announcer
from torchtitan_rl_ft.trainer.replica.group import Quorum, ReplicaGroup
from torchtitan_rl_ft.trainer.semi_sync import fragment_stream, inner_screen, windows
from torchtitan_rl_ft.trainer.step import coverage
from torchtitan_rl_ft.weights import carried, manifest, shard_writer, shards
from torchtitan_rl_ft.weights.messages import Upload
from torchtitan_rl_ft.weights.server import memory as server_memory

MAP_NORESERVE, PLENTY = 0x4000, 1 << 50


def other_ranks(ranks):
    """They say on gloo whatever this one says. NCCL's groups are real."""
    init, new_group = dist.init_process_group, dist.new_group

    def without_rendezvous(*args, **kwargs):
        init(*args, **kwargs | {"store": dist.HashStore(), "rank": 0, "world_size": ranks})
        # Otherwise torch splits the communicator, and only the other ranks know a part's size.
        dist.group.WORLD.bound_device_id = None

    def alone_on_gloo(*args, **kwargs):
        return new_group(*args, **kwargs | ({"ranks": [0]} if "gloo" in kwargs.values() else {}))

    patch(dist, "init_process_group", without_rendezvous)
    patch(dist, "new_group", alone_on_gloo)
    patch(GroupLink, "gather", lambda _, value: [value] * ranks)
    patch(shards, "check_cover", lambda *_: None)


def other_groups(groups):
    """They are in every quorum, and train their shares."""
    quorum = Quorum(groups, 0, 0, [replica_name(i) for i in range(groups)])
    check = coverage.check

    def check_whole(total, claim, participants):
        vector = np.zeros(len(total))
        coverage.write_claim(vector, claim)
        vector *= participants
        vector[coverage.HEAD + claim.samples] = 1
        return check(torch.from_numpy(vector), claim, participants)

    def compare(rerun, *_):
        rerun.case.norms[0] = [0.0] * groups
        return Ruling()

    patch(ReplicaGroup, "join", lambda *_: None)
    patch(ReplicaGroup, "start_quorum", lambda _: quorum)
    patch(coverage, "check", check_whole)
    patch(coverage, "require_same_claim", lambda *_: None)  # semi-sync's plan of a window
    patch(Rerun, "compare", compare)


def engines(folder, group_ids):
    """They take each version unread. `group_ids` has a group of each batch for their guard."""
    numbers, file = itertools.count(1), folder / "version"

    def reserve(_, step, nbytes, ranks, copy=False):
        file.touch()
        os.truncate(file, nbytes)
        return [Upload("server", "upload", str(file))] * len(ranks)

    def origins(_, batch_id):
        return Origins([Span(group_ids[batch_id], 0, 0, 99, "engine-0@1", 0)], [0], 0.0)

    patch(Announcer, "reserve", reserve)
    patch(Announcer, "announce", lambda *_, **__: next(numbers))
    patch(uploads, "describe_uploads", lambda *_: (None, []))  # other ranks' chunks are missing
    patch(LedgerClient, "origins", origins)


def host_memory():
    """Host copies are address space, which nothing fills, hashes or loads."""

    def extend(file, start, nbytes):
        os.ftruncate(file, max(os.fstat(file).st_size, start + nbytes))

    patch(os, "posix_fallocate", extend)
    patch(mmap, "MAP_POPULATE", 0)
    patch(mmap, "MAP_PRIVATE", mmap.MAP_PRIVATE | MAP_NORESERVE)
    patch(memory_snapshot, "open_held_memory", lambda: syscalls.memfd_create("snapshots"))
    patch(memory_snapshot, "available_bytes", lambda: PLENTY)
    patch(server_memory, "free_bytes", lambda _: PLENTY)
    patch(shard_writer, "_copy", lambda *_: None)
    patch(state_hashes, "_kernel_works", lambda _: True)  # no kernel has a result here
    patch(state_hashes, "_digest", lambda data: data.nbytes)  # a large download is stale memory
    patch(manifest, "xxh3_128_hexdigest", lambda _: "0" * 32)
    patch(reference, "dcp", SimpleNamespace(load=lambda *_, **__: None))
    patch(carried, "weight_files", lambda folder: [f.name for f in folder.glob("*.safetensors")])


def longest_paths():
    """Shared prompts and padding lengthen the paths of a recurrent layer. Repeat them until they
    are as long as the layer allows."""
    init = Paths.__init__

    def repeated(self, ends_S, *arguments):
        init(self, ends_S, *arguments)
        room = KEPT_MICRO_BATCHES * len(ends_S) - sum(batch.numel() for batch in self._batches)
        last_PL = self._batches[-1]
        added_PL = last_PL[:1].expand(max(0, room) // last_PL.shape[1], -1)
        self._batches[-1] = torch.cat([last_PL, added_PL])

    patch(Paths, "__init__", repeated)


def no_cudnn():
    """The null GPU has none. A vision tower's convolution is one product for each patch."""

    def embed(conv, patches):
        return torch.nn.functional.linear(patches.flatten(1), conv.weight.flatten(1), conv.bias)

    patch(torch.nn.Conv3d, "forward", embed)
    torch.backends.cuda.enable_cudnn_sdp(False)


def healthy_windows():
    """Semi-sync reads a verdict from the device, where all is zero. Its tensors are still made."""

    def passes(*arguments):
        inner_screen.within_reach(*arguments)
        return True

    for module in (windows, fragment_stream):
        patch(module, "within_reach", passes)


def routing():
    """The counts of tokens come from a kernel. This rank is as busy as the planner assumes."""
    reorder = RepeatableDispatcher._local_reorder
    exchange = RepeatableDispatcher._sync_token_count_exchange

    def counting(self, x_TD, scores_TK, experts_TK):
        self.copies = experts_TK.numel()
        return reorder(self, x_TD, scores_TK, experts_TK)

    def with_counts(self, own_E, received_E, ranks):
        sent = [len(range(rank, self.copies, ranks)) for rank in range(ranks)]
        received = [math.ceil(EXPERT_IMBALANCE * n) for n in sent]
        return exchange(self, own_E, received_E, ranks)[0], sent, received

    patch(RepeatableDispatcher, "_local_reorder", counting)
    patch(RepeatableDispatcher, "_sync_token_count_exchange", with_counts)


@torch.library.custom_op("null_gpu::attention", mutates_args=())
def _attend(q: torch.Tensor, k: torch.Tensor, v: torch.Tensor) -> tuple[torch.Tensor, torch.Tensor]:
    """The output has the queries' order of dimensions in memory."""
    order = sorted(range(q.dim()), key=q.stride, reverse=True)
    shape = (*q.shape[:-1], v.shape[-1])
    output = torch.empty_permuted(shape, order, dtype=q.dtype, device=q.device)
    return output.zero_(), q.new_empty(q.shape[:-1], dtype=torch.float32)


@torch.library.custom_op("null_gpu::attention_backward", mutates_args=())
def _attend_backward(tensors: list[torch.Tensor]) -> list[torch.Tensor]:
    """It takes all that the real kernel reads, or a compiled layer would not keep that."""
    return [torch.zeros_like(x) for x in tensors[:3]]


_attend.register_fake(_attend._init_fn)
_attend_backward.register_fake(_attend_backward._init_fn)


class _Attention(torch.autograd.Function):
    @staticmethod
    def forward(ctx, q, k, v):
        output, logsumexp = _attend(q, k, v)
        ctx.save_for_backward(q, k, v, output, logsumexp)
        return output

    @staticmethod
    def backward(ctx, gradient):
        return tuple(_attend_backward([*ctx.saved_tensors, gradient]))


def attention():
    """Allocate FlexAttention's tensors. Compiling it takes longer than the rest of a trace."""
    patch(FlexAttention, "_compiled_flex_attn", lambda *qkv, **_: (_Attention.apply(*qkv), None))
    saved = SelectiveAC.get_save_ops  # it keeps the results of the compiled kernel
    patch(SelectiveAC, "get_save_ops", lambda ac: saved(ac) | {_attend._opoverload})


def tuning():
    """Inductor gets few candidates for a kernel, because building them all takes minutes."""
    from torch._inductor.choices import InductorChoices
    from torch._inductor.runtime.coordinate_descent_tuner import CoordescTuner

    def keep(name, some):
        configs = getattr(InductorChoices, name)
        patch(InductorChoices, name, lambda *args, **kwargs: some(configs(*args, **kwargs)))

    # The default is usually the last. The first of the backward pass has the smallest blocks.
    keep("get_flex_attention_fwd_configs", lambda configs: configs[-2:])
    keep("get_flex_attention_bwd_configs", lambda configs: configs[:1] + configs[1:][-1:])
    torch._inductor.config.triton.autotune_pointwise = False
    patch(CoordescTuner, "get_neighbour_values", lambda *_, **__: [])
    torch._inductor.config.compile_threads = 1


def unbuilt_kernels():
    """Inductor's graphs allocate and launch as usual, but Triton builds none of their kernels."""
    from torch._inductor.async_compile import AsyncCompile

    def run(first, *_, **__):
        first.new_empty(1).zero_()

    patch(AsyncCompile, "triton", lambda *_, **__: SimpleNamespace(run=run))
    torch._inductor.config.compile_threads = 1
    torch._inductor.config.fx_graph_cache = False
    torch._functorch.config.enable_autograd_cache = False
