"""With a GPU's defaults, a trainer's gradient is about as exact as transformers' in bfloat16."""

import lone_trainer
import pytest
import torch
from gpu_job import TIMEOUT_S

pytestmark = [pytest.mark.gpu, pytest.mark.timeout(TIMEOUT_S)]

PAIRS = (("dense", "moe"), ("lora", "sliding"), ("images", "recurrent"))
"""Each takes about as long as a job, and gets one worker."""

KINDS = [pytest.param(k, marks=pytest.mark.xdist_group(pair[0])) for pair in PAIRS for k in pair]

FACTOR = 2
TENSOR_FACTOR = 4
"""A small tensor hardly counts in the whole gradient, and its own error varies more."""


def distance(found, exact, names):
    error = torch.cat([(found[name] - exact[name]).flatten() for name in names])
    return float(error.norm() / torch.cat([exact[name].flatten() for name in names]).norm())


@pytest.mark.parametrize("kind", KINDS, indirect=True)
def test_the_gradient_is_within_twice_the_error_of_transformers(tmp_path, kind):
    from gradient_cases import make_case  # slow to import, and every worker collects this file

    case = make_case(tmp_path, kind)
    batch = case.batch()
    exact, theirs = (case.theirs(batch, dtype) for dtype in (torch.float32, torch.bfloat16))
    ours = case.ours(lone_trainer.compute(tmp_path, case.keys, batch).gradients)
    assert ours.keys() == exact.keys()
    found, usual = (distance(each, exact, exact) for each in (ours, theirs))
    print(f"{kind}: {found:.4f} from float32; transformers in bfloat16 {usual:.4f}")
    tensors = {n: (distance(ours, exact, [n]), distance(theirs, exact, [n])) for n in exact}
    ratios = {name: own / max(other, usual) for name, (own, other) in tensors.items()}
    for name in sorted(ratios, key=ratios.get)[-3:]:
        print(f"  {name}: {tensors[name][0]:.4f}; transformers {tensors[name][1]:.4f}")
    assert found <= FACTOR * usual < 0.5
    assert not [name for name, ratio in ratios.items() if not ratio <= TENSOR_FACTOR]
