"""A trainer that computes nothing: it commits a batch every `STEP_S`, and publishes a manifest."""

from __future__ import annotations

import os
import secrets
import time
from typing import Any

import msgspec

from benchmarks.control_plane.stand_in_ray import node_name
from torchtitan_rl_ft.events.log import Kind
from torchtitan_rl_ft.journal.client import LedgerClient, LiveBeats, Offer, Ready, Stop
from torchtitan_rl_ft.journal.protocol import PUBLISH
from torchtitan_rl_ft.journal.records import INITIAL, CommitRecord, next_token
from torchtitan_rl_ft.rpc.client import RoleClient
from torchtitan_rl_ft.run_folder import RUN_ENV, RunFolder
from torchtitan_rl_ft.session_folder import Owner
from torchtitan_rl_ft.trainer.process.addresses import role_client
from torchtitan_rl_ft.trainer.process.identity import event_sink, this_member
from torchtitan_rl_ft.version import Version
from torchtitan_rl_ft.weights.image import WEIGHTS_FILE
from torchtitan_rl_ft.weights.manifest import CHUNK_BYTES, Manifest, TensorEntry
from torchtitan_rl_ft.weights.messages import PublishRequest, ReserveRequest, Upload

STEP_S = 6.0
"""The same for all numbers of engines, so that each step has the same polls per engine."""

TENSORS, CHUNKS_PER_TENSOR = 400, 10  # 16 GB, as for 8 billion parameters in bfloat16
DEADLINE_S = 300.0


def publish(serving: RoleClient, version: Version) -> int:
    checksums = ((CHUNK_BYTES, secrets.token_hex(16)),) * CHUNKS_PER_TENSOR
    shape = [CHUNKS_PER_TENSOR, CHUNK_BYTES // 2]
    entry = TensorEntry("BF16", shape, "", WEIGHTS_FILE, checksums)
    manifest = Manifest(version, {f"tensor.{i}": entry for i in range(TENSORS)})
    attempt = Owner.from_environment().attempt

    def post(route: str, request: msgspec.Struct) -> Any:
        return serving.post(route, msgspec.to_builtins(request), deadline_s=DEADLINE_S)

    nbytes = manifest.image.nbytes
    reserve = ReserveRequest(version.step, nbytes, [0], DEADLINE_S, attempt, [node_name(0)])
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


def main() -> None:
    run = RunFolder(os.environ[RUN_ENV])
    serving, events = role_client(run, "serving"), event_sink(run, 0)
    ledger = LedgerClient(role_client(run, "rollout"), this_member(0), DEADLINE_S)
    state, tail, due_s = INITIAL, None, 0.0
    ledger.attach()
    (beats := LiveBeats(ledger)).start(state, "waiting_for_batch")
    while True:
        events.emit(Kind.PHASE, phase="waiting_for_batch", step=state.step + 1)
        match ledger.next_batch(state.step, DEADLINE_S, state.history_id):
            case Stop():
                return
            case Offer(duties=duties) if PUBLISH in duties and ledger.duty(PUBLISH, state)[0]:
                ledger.duty_done(PUBLISH, state, {"version": publish(serving, state)})
            case Ready(step=step, batch=ref):
                ledger.begin(state, tail, participants=1, quorum_id=1)
                events.emit(Kind.PHASE, phase="forward_backward", step=step)
                ledger.batch(ref)
                time.sleep(max(0.0, due_s - time.monotonic()))
                due_s = time.monotonic() + STEP_S
                history_id = next_token(state.history_id, ref.digest, 0)
                tail = CommitRecord(
                    step, ref.batch_id, ref.digest, state.history_id, history_id, 1, 1
                )
                beats.update(state := tail.version, "publish")
                if PUBLISH in ledger.committed(tail, {}).duties:
                    ledger.duty_done(PUBLISH, state, {"version": publish(serving, state)})


if __name__ == "__main__":
    main()
