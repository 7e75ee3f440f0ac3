"""Rank 0 downloads a batch for its replica group."""

import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.extended

RANKS = """
import os, signal, sys
sys.path.insert(0, sys.argv[2])
from unittest.mock import Mock
import pytest
import torch.distributed as dist
from journal_cases import SealedBatch, make_batch
from torchtitan_rl_ft.trainer import group_link
from torchtitan_rl_ft.trainer.step.ledger import GroupLedger

rank = next((r for r in (0, 1) if not os.fork()), 2)
os.environ["GLOO_SOCKET_IFNAME"] = "lo"
dist.init_process_group("gloo", f"file://{sys.argv[1]}", rank=rank, world_size=3)
group_link.SLICE_BYTES = 50
data, client = make_batch([1, 2, 3]).to_bytes(), Mock()
batch = SealedBatch.from_bytes(memoryview(bytearray(data)))
client.batch.side_effect = [batch, OSError("no answer"), batch]
unused = dict.fromkeys(["state", "phases", "events", "batch_wait_timeout_s"], Mock())
ledger = GroupLedger(client=client, link=group_link.GroupLink(), **unused)

assert ledger.batch(None).to_bytes() == data and client.batch.call_count == (rank == 0)
with pytest.raises(group_link.PeerRankFailed if rank else OSError, match="no answer"):
    ledger.batch(None)
if rank == 0:  # dies after the first slice
    group_link.progress.advance = lambda: os.kill(os.getpid(), signal.SIGKILL)
with pytest.raises(RuntimeError):
    ledger.batch(None)
os.write(1, str(rank).encode())
os._exit(0)
"""


def test_the_other_ranks_get_its_batch_or_its_failure(tmp_path):
    command = [
        sys.executable,
        "-c",
        RANKS,
        tmp_path / "store",
        Path(__file__).parents[1] / "support",
    ]
    done = subprocess.run(command, capture_output=True, text=True, timeout=100)
    assert sorted(done.stdout) == ["1", "2"], done.stderr


PEERS = """
import os, sys
sys.path.insert(0, sys.argv[2])
from unittest.mock import Mock
import numpy as np
import torch.distributed as dist
from batches_with_records import with_records
from journal_cases import make_batch
from torchtitan_rl_ft.base.rpc.client import RoleUnreachable
from torchtitan_rl_ft.journal import batch_records
from torchtitan_rl_ft.models.token_records.rows import Records
from torchtitan_rl_ft.trainer.group_link import GroupLink, PeerRankFailed

rank = next((r for r in (0, 1, 2) if not os.fork()), 3)
os.environ["GLOO_SOCKET_IFNAME"] = "lo"
dist.init_process_group("gloo", f"file://{sys.argv[1]}", rank=rank, world_size=4)
batch_records.READ_BYTES = 1
plain = make_batch([1, 2, 3])
rows = [Records.fixed(np.full((tokens, 2), i)) for i, tokens in enumerate(plain.lengths())]
whole = with_records(plain, [{"kind": own} for own in rows])
read = Mock(wraps=whole.stored_records.read)
batch, own = whole.reading_records(read, GroupLink().peers(2)), range(rank // 2, 6, 2)
for _ in range(2):
    batch.load_records(own)
assert all(batch.sample_records("kind", i) == rows[i] for i in own)
calls = read.call_count

# Rank 0 cannot download, while the second half of the ranks has no samples.
read.side_effect = RoleUnreachable("down") if rank == 0 else None
for degree in (2, 4):
    batch = whole.reading_records(read, GroupLink().peers(degree))
    try:
        batch.load_records(own if rank < 2 else [])
    except Exception as error:
        assert type(error) is (PeerRankFailed if rank else RoleUnreachable), error
        assert str(error).endswith("down")
    else:
        raise AssertionError("this rank would enter the next collective without rank 0")
dist.barrier()
os.write(1, f"{rank}:{calls} ".encode())
os._exit(0)
"""


def test_ranks_that_split_samples_download_their_records_once_or_fail_together(tmp_path):
    command = [
        sys.executable,
        "-c",
        PEERS,
        tmp_path / "store",
        Path(__file__).parents[1] / "support",
    ]
    done = subprocess.run(command, capture_output=True, text=True, timeout=100)
    assert sorted(done.stdout.split()) == ["0:2", "1:1", "2:2", "3:1"], done.stderr
