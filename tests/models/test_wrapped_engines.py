"""A real engine computes each wrapped family as transformers does, also after a weight update."""

import pytest
import serving_role
import torch
from fine_tunes import save_again
from safetensors.torch import load_file, save_file
from wrapped_models import make_wrapped, released_class

from torchtitan_rl_ft.models.conversion import Conversion

pytestmark = [pytest.mark.extended, pytest.mark.cold, pytest.mark.timeout(300)]
PROMPT = [3 + i * i % 13 for i in range(70)]


def greedy(role, name, prompt, tokens, n):
    sampling = {"max_new_tokens": tokens, "ignore_eos": True, "top_k": 1}
    return role.generate(name, input_ids=prompt, n=n, sampling=sampling)[-1]


def after_a_save(folder, variant):
    source = make_wrapped(folder / "released", variant)
    Conversion.of(save_again(source, folder / "saved", "rebuilt")).write(folder / "converted")
    return folder / "converted"


@pytest.mark.parametrize(
    ("variant", "make"),
    [(name, make_wrapped) for name in ("qwen3_5", "gemma3", "qwen3_5_text", "phi3-longrope")]
    + [(name, make_wrapped) for name in ("glm4", "ministral3", "seed_oss", "smollm3")]
    + [(name, after_a_save) for name in ("gemma3", "ministral")],
)
def test_an_engine_equals_transformers_whatever_its_batch(tmp_path, monkeypatch, variant, make):
    initial, trained = (make(tmp_path / name, variant) for name in ("initial", "trained"))
    tensors = {}
    for shard in sorted(trained.glob("*.safetensors")):
        tensors |= {n: t + 0.05 * torch.randn(t.shape) for n, t in load_file(shard).items()}
        shard.unlink()
    (trained / "model.safetensors.index.json").unlink()
    save_file(tensors, trained / "model.safetensors", {"format": "pt"})
    monkeypatch.setattr(serving_role, "tiny_model", lambda _: initial)
    options = {"engine_max_restarts": 0, "engine_args": ["--chunked-prefill-size=48"]}
    with serving_role.serving_role(tmp_path, engines=1, **options) as role:
        role.until(lambda: "starting" not in role.states(), 200)
        assert not role.events("fault")
        role.model = trained
        assert role.publish(1)["installed"] == [0]
        samples = role.generate("sampled", input_ids=PROMPT, n=3)
        whole = greedy(role, "whole", PROMPT, 20, n=3)
        continued = greedy(role, "continued", PROMPT + whole["output_ids"][:9], 11, n=1)
    tokens = torch.tensor([PROMPT + sample["output_ids"] for sample in samples])
    logprobs = released_class(trained)(tokens[:, :-1]).logits.log_softmax(-1)
    expected = logprobs.gather(-1, tokens[:, 1:, None])[:, len(PROMPT) - 1 :, 0]
    served = torch.tensor([sample["logprobs"] for sample in samples])
    torch.testing.assert_close(served, expected, rtol=0, atol=1e-4)
    assert continued["logprobs"] == whole["logprobs"][9:] and any(continued["logprobs"])
