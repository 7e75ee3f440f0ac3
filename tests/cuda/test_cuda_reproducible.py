"""With `debug.deterministic`, faults on the CUDA path change no bit of the weights."""

import pytest
import reproducible_pair as pair
from null_gpu.job import NullGpuJob

from torchtitan_rl_ft.base.events.log import Kind

pytestmark = [pytest.mark.extended, pytest.mark.timeout(900)]

KEYS = pair.KEYS | {
    "rollout.engine_args": [],
    "rollout.stream_interval_tokens": 2,
    "rl.groups_per_step": 3,
}
LAYOUTS = {
    "colocated": ({"fault_tolerance.replica_groups": 1, "rollout.placement": "colocated"}, 1),
    "two_groups": ({"fault_tolerance.process_group": "nccl"}, 3),
}


@pytest.mark.parametrize(("keys", "gpus"), LAYOUTS.values(), ids=LAYOUTS)
def test_kills_of_every_role_and_a_preemption_change_no_bit_of_the_weights(tmp_path, keys, gpus):
    for name in ("calm", "faulted"):
        (tmp_path / name).mkdir()
    with NullGpuJob(tmp_path / "calm", KEYS | keys, gpus) as calm:
        calm.run()
    with NullGpuJob(tmp_path / "faulted", KEYS | keys, gpus) as faulted:
        faulted.launch(*pair.FAULTS)
        pair.preempt_after_the_faults(faulted, timeout_s=400)
        faulted.run()
    assert len({event.data["participants"] for event in faulted.events(Kind.COMMIT)}) == 1
    pair.assert_same_result(calm, faulted, calm.folder.model)
