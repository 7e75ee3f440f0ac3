"""A replica group that computes nothing. Every rank sends heartbeats. The first one also joins the
lighthouse's quorum, downloads the batch, commits it and publishes a manifest."""

from __future__ import annotations

import functools
import os
import secrets
import sys
import threading
import time
import urllib.request
from collections.abc import Callable
from datetime import timedelta
from typing import Any

import msgspec
import numpy as np

from benchmarks.real_size import routes
from benchmarks.real_size.load import CYCLE, current
from benchmarks.real_size.stand_in_ray import node_name

from torchtitan_rl_ft.base.events.log import Kind
from torchtitan_rl_ft.base.liveness.leases import Leases
from torchtitan_rl_ft.base.liveness.phase_file import PhaseFile
from torchtitan_rl_ft.base.rpc.client import RoleClient
from torchtitan_rl_ft.base.run_folder import RUN_ENV, RunFolder
from torchtitan_rl_ft.base.session_folder import Owner
from torchtitan_rl_ft.base.version import Version
from torchtitan_rl_ft.job.roles.lighthouse import load_extension
from torchtitan_rl_ft.job.roles.trainer import wait_for_role
from torchtitan_rl_ft.journal.client import LedgerClient, LiveBeats, Offer, Ready, Stop
from torchtitan_rl_ft.journal.protocol import PUBLISH
from torchtitan_rl_ft.journal.records import CommitRecord, SealedBatch, Share, next_token
from torchtitan_rl_ft.trainer.process.identity import event_sink, this_member
from torchtitan_rl_ft.weights.image import WEIGHTS_FILE
from torchtitan_rl_ft.weights.manifest import CHUNK_BYTES, Manifest, TensorEntry
from torchtitan_rl_ft.weights.messages import PublishRequest, ReserveRequest, Upload

GO, DONE = "go", "done"
"""Files in the run folder: the groups wait for the first, and write the second at the end."""

TENSORS, CHUNKS_PER_TENSOR = 400, 10  # 16 GB, as for 8 billion parameters in bfloat16
DEADLINE_S = 300.0


def role_client(run: RunFolder, role: str) -> RoleClient:
    """The real trainer's client would import torch."""
    return RoleClient(role, lambda: run.role_url(role), run.secret())


def publish(serving: RoleClient, version: Version, node: str) -> int:
    checksums = ((CHUNK_BYTES, secrets.token_hex(16)),) * CHUNKS_PER_TENSOR
    shape = [CHUNKS_PER_TENSOR, CHUNK_BYTES // 2]
    entry = TensorEntry("BF16", shape, "", WEIGHTS_FILE, checksums)
    manifest = Manifest(version, {f"tensor.{i}": entry for i in range(TENSORS)})
    attempt = Owner.from_environment().attempt

    def post(route: str, request: msgspec.Struct) -> Any:
        return serving.post(route, msgspec.to_builtins(request), deadline_s=DEADLINE_S)

    nbytes = manifest.image.nbytes
    reserve = ReserveRequest(version.step, nbytes, [0], DEADLINE_S, attempt, [node])
    (upload,) = msgspec.convert(post("/v1/reserve", reserve), list[Upload])
    request = PublishRequest(
        step=version.step,
        token=version.history_id,
        deadline_s=DEADLINE_S,
        attempt=attempt,
        manifest=manifest,
        uploads=[(upload, list(range(len(manifest.chunks))))],
        wait_relays="all",
        verify_later=True,
    )
    return post("/v1/publish", request)["version"]


def fork_ranks(run: RunFolder, name: str) -> PhaseFile:
    """Returns in the first rank only. The others end with it."""
    first = os.getpid()
    rank = next((r for r in range(1, current().ranks_per_group) if not os.fork()), 0)
    phase = PhaseFile(run.phases, name, str(rank))
    if not rank:
        return phase
    while os.getppid() == first:
        phase.enter("waiting_for_batch")
        time.sleep(1.0)
    sys.exit()


def join_lighthouse(run: RunFolder, name: str, phase: PhaseFile) -> Callable[[], object]:
    """Start the group's heartbeats. Returns a function that waits for all groups."""
    deadline, url = timedelta(seconds=DEADLINE_S), wait_for_role(run, "lighthouse", DEADLINE_S)
    lighthouse, leases = load_extension().LighthouseClient(url, deadline), Leases(run)

    def beat() -> None:
        while True:
            lighthouse.heartbeat(name)
            leases.renew(name)
            phase.enter("waiting_for_batch")
            time.sleep(0.1)

    threading.Thread(target=beat, daemon=True).start()
    return lambda: lighthouse.quorum(name, deadline)


def check(batch: SealedBatch) -> int:
    """Every response must be whole, also after a fault. Returns the number of tokens."""
    tokens, offsets = batch.arrays["tokens"], batch.arrays["sample_offsets"]
    assert batch.n_samples == current().samples
    for start, end in zip(offsets[:-1] + batch.arrays["prompt_lens"], offsets[1:], strict=True):
        assert end - start == current().length
        assert (np.diff(tokens[start:end]) % (CYCLE.stop - CYCLE.start) == CYCLE.step).all()
    return batch.n_tokens


def check_routes(ledger: LedgerClient, batch: SealedBatch, group: int) -> None:
    """Download the records of the group's samples. Each token must have its own."""
    load, offsets = current(), batch.arrays["sample_offsets"]
    read = functools.partial(ledger.records, batch.batch_id)
    for sample in range(group, batch.n_samples, load.replica_groups):
        found = batch.reading_records(read).sample_records(routes.KIND.name, sample).values
        tokens = batch.arrays["tokens"][offsets[sample] + 1 : offsets[sample + 1]]
        assert np.array_equal(found[:: routes.WIDTH], routes.first_experts(tokens))


def download_and_discard(run: RunFolder, batch_id: int) -> int:
    """Returns the number of tokens. One machine has no memory for the copies of all groups."""
    url = f"{run.role_url('rollout')}/v1/batches/{batch_id}"
    request = urllib.request.Request(url, headers={"Authorization": f"Bearer {run.secret()}"})
    direct, buffer = urllib.request.build_opener(urllib.request.ProxyHandler({})), bytearray(2**20)
    with direct.open(request, timeout=DEADLINE_S) as response:
        header = msgspec.json.decode(response.read(int.from_bytes(response.read(8), "little")))
        while response.readinto(buffer):
            pass
        assert not response.length
    return header["tokens"]["shape"][0]


def equal_shares(tokens: int) -> tuple[Share, ...]:
    n, samples = current().replica_groups, current().samples
    return tuple(Share(f"trainer-{i}", (samples + i) // n, (tokens + i) // n) for i in range(n))


def main() -> None:
    run, load = RunFolder(os.environ[RUN_ENV]), current()
    group = int(sys.argv[sys.argv.index("--fault_tolerance.replica_id") + 1])
    name, groups = f"trainer-{group}", load.replica_groups
    quorum = join_lighthouse(run, name, fork_ranks(run, name))
    serving, events = role_client(run, "serving"), event_sink(run, group)
    ledger = LedgerClient(role_client(run, "rollout"), this_member(group), DEADLINE_S)
    (_, state), tail, due_s = ledger.attach(), None, 0.0
    (beats := LiveBeats(ledger)).start(state, "waiting_for_batch")

    def publish_state() -> None:
        ledger.duty_done(PUBLISH, state, {"version": publish(serving, state, node_name(group))})

    while state.step < load.finished_steps + load.steps:
        events.emit(Kind.PHASE, phase="waiting_for_batch", step=state.step + 1)
        while not (run.path / GO).exists():
            time.sleep(0.1)
        match ledger.next_batch(state.step, DEADLINE_S, state.history_id):
            case Stop():
                return
            case Offer(duties=duties) if PUBLISH in duties and ledger.duty(PUBLISH, state)[0]:
                publish_state()
            case Ready(step=step, batch=ref) if step > state.step:
                quorum()
                assert ledger.begin(state, tail, participants=groups, quorum_id=1).batch == ref
                events.emit(Kind.PHASE, phase="forward_backward", step=step)
                if group:
                    shares = equal_shares(download_and_discard(run, ref.batch_id))
                else:
                    shares = equal_shares(check(ledger.batch(ref)))
                if load.routes:
                    check_routes(ledger, ledger.batch(ref), group)
                time.sleep(max(0.0, due_s - time.monotonic()))
                due_s = time.monotonic() + load.step_s
                quorum()
                history_id = next_token(state.history_id, ref.digest, 0)
                tail = CommitRecord(
                    step, ref.batch_id, ref.digest, state.history_id, history_id, groups, 1, shares
                )
                beats.update(state := tail.version, "waiting_for_batch")
                if PUBLISH in ledger.committed(tail, {}).duties:
                    publish_state()
    quorum()
    (run.path / DONE).touch()
    threading.Event().wait()


if __name__ == "__main__":
    main()
