"""What a user's registry function sets is used or refused."""

import dataclasses

import pytest
import torch

from torchtitan_rl_ft.config.errors import ConfigError
from torchtitan_rl_ft.config.registry_dump import own_function_values
from torchtitan_rl_ft.config.resolve import resolve
from torchtitan_rl_ft.config_registry import base, finished
from torchtitan_rl_ft.models.float32_head import Float32Head
from torchtitan_rl_ft.models.tiny import make_tiny_model
from torchtitan_rl_ft.trainer.model_spec import ModelConfigError, build_model_spec


class Head(Float32Head):
    @dataclasses.dataclass(kw_only=True, slots=True)
    class Config(Float32Head.Config):
        adapter: bool = False

    def __init__(self, config):
        super().__init__(config)
        if config.adapter:
            self.adapter = torch.nn.Parameter(torch.zeros(2))


def convert_head(model, **more):
    model.lm_head = Head.Config(in_features=model.dim, out_features=model.vocab_size, **more)


def trained_model(folder, change):
    job, config = resolve([f"--job.dump_folder={folder}"]), base()
    config.model_spec = build_model_spec("qwen3", "hf", str(make_tiny_model(folder / "model", 0)))
    change(config.model_spec.model)
    return finished(config, job, random_init=False).model_spec.model.build()


def test_a_model_with_the_same_parameters_is_trained(tmp_path):
    assert isinstance(trained_model(tmp_path, convert_head).lm_head, Head)


@pytest.mark.parametrize(
    ("change", "message"),
    [
        (lambda model: convert_head(model, adapter=True), "reshapes lm_head.adapter"),
        (lambda model: model.layers.pop(), "model.layers has"),
        (lambda model: setattr(model.norm, "eps", 0.5), "model.norm.eps is 0.5"),
    ],
)
def test_a_model_that_engines_cannot_serve_is_refused(tmp_path, change, message):
    with pytest.raises(ModelConfigError, match=message):
        trained_model(tmp_path, change)


def test_fields_set_the_keys_that_they_stand_for():
    config = base()
    config.loss.kind, config.hf_assets_path, config.dump_folder = "tis", "/model", "/run"
    values = own_function_values(config, base())
    assert values["rl"] == {"loss": "tis"}
    assert values["model"] | values["job"] == {"hf_assets_path": "/model", "dump_folder": "/run"}


@pytest.mark.parametrize(
    ("field", "value"), [("temperature", 0.5), ("kind", "x"), ("kl_coef", 1.0)]
)
def test_a_field_that_cannot_apply_is_refused(field, value):
    config = base()
    config.rl.kl_coef = 0.5
    setattr(config.loss, field, value)
    with pytest.raises(ConfigError, match=f"loss.{field}"):
        own_function_values(config, base())
