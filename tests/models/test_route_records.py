"""Which jobs ask their engines for routes, and which answers they accept."""

import json

import numpy as np
import pytest
from made_up_routes import random_routes
from moe_models import make_moe

from torchtitan_rl_ft.config.derived.model_folder import check_model
from torchtitan_rl_ft.config.derived.token_records import needed_kinds
from torchtitan_rl_ft.config.planning import engine_memory
from torchtitan_rl_ft.config.planning.model_sizes import policy_size
from torchtitan_rl_ft.config.resolve import resolve
from torchtitan_rl_ft.config.sections import EngineGroup
from torchtitan_rl_ft.models.hf_config import ModelConfigError
from torchtitan_rl_ft.models.token_records.routes import EngineRoutes

KIND = EngineRoutes(layers=2, dense_layers=1, active=3, count=12)


def message(routes, kind=KIND):
    with_dense = np.pad(routes, ((0, 0), (kind.dense_layers, 0), (0, 0)))
    return {"routed_experts": with_dense.tobytes()}


@pytest.mark.parametrize(("count", "item_bytes"), [(12, 1), (256, 1), (384, 2)])
def test_the_record_has_the_layers_with_experts_in_the_smallest_type(count, item_bytes):
    kind = EngineRoutes(layers=2, dense_layers=1, active=3, count=count)
    routes = random_routes(np.random.default_rng(0), 5, kind)
    routes[0, 0] = 0, 1, count - 1
    records = kind.parse(message(routes, kind), [7] * 5)
    assert np.array_equal(records.dense(6), routes.reshape(5, 6))
    assert records.values.nbytes == 5 * kind.bytes_per_token == 30 * item_bytes


@pytest.mark.parametrize("experts", [[0, 0, 0], [1, 4, 4], [1, 2, 12], [255, 255, 255]])
@pytest.mark.parametrize(("position", "layer"), [(0, 0), (2, 1), (4, 1)])
def test_experts_that_no_router_could_have_chosen_are_refused(experts, position, layer):
    routes = random_routes(np.random.default_rng(0), 5, KIND)
    routes[position, layer] = experts
    with pytest.raises(ValueError, match="rl.routes_from") as refusal:
        KIND.parse(message(routes), [7] * 5)
    assert f"layer {layer + 1} reports the experts {experts}" in str(refusal.value)


def test_tokens_without_routes_are_refused():
    with pytest.raises(ValueError, match="without their experts.*rl.routes_from"):
        KIND.parse({}, [7])


@pytest.fixture(scope="module")
def model(tmp_path_factory):
    return make_moe(tmp_path_factory.mktemp("model"))


def job_of(model, *keys):
    return resolve([f"--model.hf_assets_path={model}", *keys])


def engine_args(*words):
    return f"--rollout.engine_args={json.dumps(words)}"


@pytest.mark.parametrize("key", ["--rl.seed=0", "--rl.routes_from=engine", engine_args("--tp=2")])
def test_a_model_with_experts_asks_for_routes(model, key):
    assert needed_kinds(job_of(model, key)) == [EngineRoutes(2, 0, 3, 12)]


@pytest.mark.parametrize("key", ["--rl.routing_replay=false", "--rl.routes_from=trainer"])
def test_the_user_can_do_without_them(model, key):
    assert needed_kinds(job_of(model, key)) == []


@pytest.mark.parametrize(
    ("key", "named"),
    [
        ('--rollout.external_urls=["http://127.0.0.1:30000"]', "rollout.external_urls"),
        (engine_args("--enable-hierarchical-cache"), "--enable-hierarchical-cache"),
        (engine_args("--speculative-algorithm", "NGRAM"), "--speculative-algorithm"),
        (engine_args("--tp-size=2", "--attn-cp-size=2"), "--attn-cp-size"),
    ],
)
def test_engines_whose_routes_may_be_wrong_are_not_asked(model, key, named):
    job = job_of(model, key, "--rl.routing_replay")
    check_model(job, model)
    assert needed_kinds(job) == []
    with pytest.raises(ModelConfigError, match=f"{named}.*remove rl.routes_from"):
        check_model(job_of(model, key, "--rl.routes_from=engine"), model)


def test_routes_of_a_single_expert_cannot_be_checked(tmp_path):
    assert needed_kinds(job_of(make_moe(tmp_path, num_experts_per_tok=1))) == []


def test_the_plan_counts_the_routes_of_every_token_in_an_engines_cache(model):
    def memory(*keys):
        job, group = job_of(model, *keys), EngineGroup(name="policy", engines=1)
        return engine_memory.engine(job, group, policy_size(job), on_gpu=True).on_gpus_of(80 << 30)

    plain, routed = memory("--rl.routing_replay=false"), memory()
    assert routed.host_bytes - plain.host_bytes == routed.cache_tokens(80 << 30) * 2 * 3 * 4 > 0
    assert routed.device_bytes > plain.device_bytes
