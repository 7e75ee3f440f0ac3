"""A key that concerns learning changes the job when it is set alone, or the job names it in a
warning or an error. A new key needs a row in EFFECTS, NAMED or NOT_LEARNING."""

import contextlib
import functools
import json
from typing import Any, NamedTuple

import pytest
import start_rules
from key_effects import (
    episode,
    job_of,
    lead,
    overtaken,
    programs,
    records,
    samples,
    starts,
    weights,
    window,
    write_inputs,
)

from torchtitan_rl_ft.config.errors import ConfigError
from torchtitan_rl_ft.config.schema.keys import load_schema
from torchtitan_rl_ft.job.preflight.input_checks import applying
from torchtitan_rl_ft.job.preflight.inputs import opened
from torchtitan_rl_ft.job.preflight.table import SETTINGS, WARNINGS
from torchtitan_rl_ft.task.plugins.protocols import Prompt


class Effect(NamedTuple):
    observer: Any
    value: Any
    needs: dict = {}
    """Keys without which the key has no effect. Set alone, it must then be named."""

    inputs: dict = {}
    """Keys that only provide an occasion, such as a reward that fails."""


FT = "fault_tolerance"
CLIPS = {"rl.updates_per_batch": 2}
EXPERTS = {"model.hf_assets_path": "./experts"}
LORA = {"lora.rank": 2}
TEACHER = {"rl.teacher": "teacher"}
ASYNC = {"rl.mode": "async", "rl.max_policy_age": 1}
SAMPLED = {"rl.eval_temperature": 0.5}
SETS = {"data.path": "sets", "data.subset": "a"}
INSTRUCTED = {"data.path": "instructed.jsonl"}
IMAGES = {"model.hf_assets_path": "./seeing", "data.path": "images.jsonl"}
PAIRS = {
    "data.path": "",
    "rl.data_source": f"{__name__}:Counting",
    "rl.reward": "scores.py:listed",
}
CODE = {"rl.reward": "code"}
TOOLS = {"environment.tools": "game.py:echo"}
GAME = {"environment.factory": "game.py:Game"}
AGENT = {"environment.agent": "game.py:agent"}
STALLS = GAME | {"environment.options": {"stall_s": 60}, "environment.timeout_s": 1}
QUORUM = {f"{FT}.enable": True}  # the default, which the observer turns off
DILOCO = QUORUM | {f"{FT}.semi_sync_method": "diloco", f"{FT}.sync_steps": 4}
STREAMS = DILOCO | {f"{FT}.fragment_update_alpha": 0.5}
FRAGMENTS = [["tok_embeddings", "layers.0"], ["norm", "lm_head"]]
TEMPLATE = "{{ messages[-1].content }}{{ mood }}:"
GROUP = {"pattern": ".*", "optimizer_name": "AdamW"}
FACTORY = "optimizer.optimizer_factory_kwargs_by_name"

EFFECTS = {
    "optimizer.name": Effect(weights, "SGD"),
    "optimizer.lr": Effect(weights, 0.02),
    "optimizer.beta1": Effect(weights, 0.5),
    "optimizer.beta2": Effect(weights, 0.5),
    "optimizer.eps": Effect(weights, 1e-3),
    "optimizer.weight_decay": Effect(weights, 0.0),
    "optimizer.param_groups": Effect(weights, [GROUP | {"optimizer_kwargs": {"eps": 1.0}}]),
    FACTORY: Effect(weights, {"AdamW": {"maximize": True}}),
    "lr_scheduler.warmup_steps": Effect(weights, 2),
    "lr_scheduler.total_steps": Effect(weights, 9, {"lr_scheduler.decay_type": "linear"}),
    "lr_scheduler.decay_ratio": Effect(weights, 0.7),
    "lr_scheduler.decay_type": Effect(weights, "linear"),
    "lr_scheduler.min_lr_factor": Effect(weights, 0.1),
    "training.steps": Effect(weights, 1),
    "training.max_norm": Effect(weights, 1e-5),
    "training.dtype": Effect(weights, "bfloat16"),
    "training.mixed_precision_param": Effect(weights, "bfloat16"),
    "lora.rank": Effect(weights, 2),
    "lora.alpha": Effect(weights, 16.0, LORA),
    "lora.targets": Effect(weights, ["q_proj"], LORA),
    "lora.adapter_path": Effect(weights, "adapter"),
    "rl.updates_per_batch": Effect(weights, 2),
    "rl.routing_replay": Effect(weights, False, inputs=CLIPS | EXPERTS),
    "rl.routes_from": Effect(records, "trainer", inputs=EXPERTS),
    "rl.loss": Effect(weights, "tis", CLIPS),
    "rl.loss_function": Effect(weights, "key_effects:own_loss"),
    "rl.clip_ratio_low": Effect(weights, 0.01, CLIPS),
    "rl.clip_ratio_high": Effect(weights, 0.01, CLIPS),
    "rl.clip_against": Effect(weights, "engine"),
    "rl.ratio_cap": Effect(weights, 1.2),
    "rl.trust_region": Effect(weights, 0.005),
    "rl.max_sample_ratio": Effect(weights, 1.1),
    "rl.score_centering": Effect(weights, True),
    "rl.kl_coef": Effect(weights, 0.5),
    "rl.kl_reference": Effect(weights, "other", {"rl.kl_coef": 0.5}),
    "rl.teacher": Effect(weights, "teacher"),
    "rl.teacher_coef": Effect(weights, 0.1, TEACHER),
    "rl.teacher_only": Effect(weights, True, TEACHER),
    "rl.entropy_coef": Effect(weights, 0.5),
    f"{FT}.semi_sync_method": Effect(weights, "diloco", inputs=QUORUM),
    f"{FT}.sync_steps": Effect(weights, 2, DILOCO),
    f"{FT}.outer_lr": Effect(weights, 0.3, DILOCO),
    f"{FT}.outer_momentum": Effect(weights, 0.3, DILOCO),
    f"{FT}.should_quantize": Effect(window, True, DILOCO),
    f"{FT}.quantize_bits": Effect(window, 4, DILOCO | {f"{FT}.should_quantize": True}),
    f"{FT}.fragment_sync_delay": Effect(weights, 1, DILOCO),
    f"{FT}.fragment_update_alpha": Effect(weights, 0.5, DILOCO),
    f"{FT}.num_fragments": Effect(weights, 2, STREAMS),
    f"{FT}.module_fqns_per_model_fragment": Effect(weights, FRAGMENTS, STREAMS),
    "rl.mode": Effect(lead, "async", {"rl.max_policy_age": 1}),
    "rl.max_policy_age": Effect(lead, 2, ASYNC),
    "rl.start_fraction": Effect(lead, 0.1, ASYNC | {"rl.mode": "semi_async"}),
    "rl.mask_off_policy_prefix": Effect(overtaken, True, ASYNC),
    "rl.epochs": Effect(samples, 0.5),
    "rl.groups_per_step": Effect(samples, 2),
    "rl.samples_per_prompt": Effect(samples, 2),
    "rl.advantage_norm": Effect(samples, "none"),
    "rl.advantage_function": Effect(samples, "key_effects:own_advantages"),
    "rl.loss_norm": Effect(samples, "sample"),
    "rl.data_source": Effect(samples, f"{__name__}:Counting", {"data.path": ""}),
    "rl.data_source_as_json": Effect(samples, True, inputs=PAIRS),
    "rl.reward": Effect(samples, "exact_match"),
    "rl.reward_weights": Effect(samples, [2.0]),
    "rl.code_time_s": Effect(programs, 0.1, CODE),
    "rl.code_memory_mb": Effect(programs, 200, CODE),
    "rl.code_fraction": Effect(programs, True, CODE),
    "rl.filter": Effect(samples, "key_effects:keep_odd"),
    "rl.dynamic_sampling": Effect(samples, True),
    "rl.judge_by": Effect(
        samples,
        "reward",
        inputs={
            "rl.dynamic_sampling": True,
            "rl.reward": ["scores.py:reward", "scores.py:shaping"],
        },
    ),
    "rl.overlong_buffer_tokens": Effect(samples, 4),
    "rl.overlong_penalty": Effect(samples, 3.0, {"rl.overlong_buffer_tokens": 4}),
    "rl.mask_truncated": Effect(samples, True),
    "rl.seed": Effect(samples, 1),
    "rl.eval_prompts": Effect(samples, 1),
    "rl.eval_interval": Effect(samples, 1),
    "rl.eval_samples_per_prompt": Effect(samples, 2),
    "rl.eval_temperature": Effect(samples, 0.5),
    "rl.eval_top_p": Effect(samples, 0.5, SAMPLED),
    "rl.eval_top_k": Effect(samples, 5, SAMPLED),
    "rollout.temperature": Effect(samples, 0.5),
    "rollout.top_p": Effect(samples, 0.5),
    "rollout.top_k": Effect(samples, 5),
    "rollout.max_response_tokens": Effect(samples, 5),
    "rollout.eval_max_response_tokens": Effect(samples, 5),
    "rollout.max_prompt_tokens": Effect(samples, 40),
    "rollout.drop_long_prompts": Effect(starts, False, inputs={"rollout.max_prompt_tokens": 40}),
    "rollout.stop_token_ids": Effect(samples, [7]),
    "rollout.stop": Effect(samples, "z"),
    "data.path": Effect(samples, "more.jsonl"),
    "data.pass_rate": Effect(samples, [1, 1], inputs={"data.path": "rated.jsonl"}),
    "data.sets": Effect(samples, [{"name": "a", "path": "more.jsonl"}], inputs={"data.path": ""}),
    "data.shuffle": Effect(samples, False),
    "data.eval_path": Effect(samples, "more.jsonl"),
    "data.eval_sets": Effect(samples, [{"name": "more", "path": "more.jsonl"}]),
    "data.eval_fraction": Effect(samples, 0.2),
    "data.prompt_key": Effect(samples, "x"),
    "data.prompt_template": Effect(samples, "{x} {prompt}"),
    "data.answer_key": Effect(samples, "x"),
    "data.ignore_columns": Effect(samples, ["system"], inputs={"data.path": "more.jsonl"}),
    "data.system_prompt": Effect(samples, "Be brief."),
    "data.chat_template": Effect(samples, TEMPLATE),
    "data.chat_template_kwargs": Effect(samples, {"mood": "!"}, {"data.chat_template": TEMPLATE}),
    "data.apply_chat_template": Effect(samples, False),
    "data.split": Effect(samples, "test", SETS),
    "data.subset": Effect(samples, "b", SETS),
    "data.eval_split": Effect(samples, "test", SETS),
    "data.eval_subset": Effect(samples, "b", SETS | {"data.eval_split": "test"}),
    "data.encoding": Effect(starts, "cp1252", inputs={"data.path": "western.jsonl"}),
    "data.guess_text": Effect(starts, True, inputs={"data.path": "western.jsonl"}),
    "data.lenient": Effect(starts, True, inputs={"data.path": "sets/a/*"}),
    "data.hold_out_by_row": Effect(samples, True, inputs=GAME | {"data.eval_fraction": 0.3}),
    "data.same_question": Effect(starts, "prompt", inputs=INSTRUCTED),
    "data.skip_bad_rows": Effect(starts, True, inputs={"data.path": "bad.jsonl"}),
    "data.max_row_bytes": Effect(starts, 80),
    "data.images": Effect(samples, "none", inputs=IMAGES),
    "data.image_folder": Effect(samples, "pictures", IMAGES),
    "data.max_image_pixels": Effect(samples, 4096, IMAGES),
    "environment.error_reward": Effect(
        samples,
        -5.0,
        inputs={"rl.reward": "scores.py:fragile_reward", "environment.error_reward": "lowest"},
    ),
    "environment.tools": Effect(episode, "game.py:echo"),
    "environment.factory": Effect(episode, "game.py:Game"),
    "environment.agent": Effect(episode, "game.py:agent"),
    "environment.options": Effect(episode, {"hint": "another"}, GAME),
    "environment.max_turns": Effect(episode, 1, TOOLS),
    "environment.max_reply_tokens": Effect(episode, 200, TOOLS),
    "environment.max_observation_tokens": Effect(episode, 30, TOOLS),
    "environment.max_episode_tokens": Effect(episode, 30, TOOLS),
    "environment.keep_thinking": Effect(episode, True, AGENT),
    "environment.ignore_parameters": Effect(episode, ["max_tokens"], AGENT),
    "environment.lenient": Effect(episode, True, AGENT),
    "environment.max_calls": Effect(episode, 1, TOOLS),
    "environment.timeout_reward": Effect(
        episode,
        -5.0,
        inputs=STALLS | {"rl.samples_per_prompt": 4, "environment.error_reward": "lowest"},
    ),
}

NAMED = [
    ("debug.seed", 1, {}),
    ("model.init_seed", 1, {"model.hf_assets_path": "org/model"}),
    ("training.global_batch_size", 7, {}),
    ("training.seq_len", 128, {"rollout.max_prompt_tokens": 512}),
    ("rollout.load_debug_rollout_data_subsample", 0.5, {}),
    ("rl.loss", "gspo", {}),
    ("rl.loss", "cispo", {}),
    ("rl.clip_ratio_high", 0.3, CLIPS | {"rl.loss": "tis"}),
    ("rl.eval_interval", 3, {"rl.eval_prompts": 0}),
    ("data.eval_path", "more.jsonl", {"rl.eval_prompts": 0}),
    ("data.eval_fraction", 0.3, {"data.eval_path": "more.jsonl"}),
    ("data.chat_template", TEMPLATE, {"data.apply_chat_template": False}),
    ("data.chat_template", TEMPLATE, {"data.path": ""}),
    ("optimizer.eps", 1e-3, {"optimizer.name": "SGD"}),
    ("optimizer.param_groups", [GROUP | {"optimizer_kwargs": {"beta1": 0.5}}], {}),
    (FACTORY, {"SGD": {"momentum": 0.9}}, {}),
    (FACTORY, {"AdamW": {"weight_decay": 0.0}}, {}),
    ("lr_scheduler.decay_type", "linear", {"lr_scheduler.decay_ratio": 0}),
    ("lr_scheduler.min_lr_factor", 0.1, {"lr_scheduler.warmup_steps": 100}),
    ("lr_scheduler.total_steps", 50, {"lr_scheduler.decay_type": "cosine"}),
    ("lr_scheduler.decay_ratio", -1, {}),
]
"""(key, value, the job's other keys)"""

NOT_LEARNING = {
    **dict.fromkeys(
        [
            "job",
            "parallelism",
            "checkpoint",
            "activation_checkpoint",
            "compile",
            "comm",
            "metrics",
            "profiling",
            "export",
            "weights",
            "recovery",
            "cluster",
            "observability",
            "otel",
            "chaos",
        ],
        "*",
    ),
    "model": "name flavor hf_assets_path revision",
    "optimizer": "implementation",
    "training": """local_batch_size enable_cpu_offload disable_cuda_graphs mixed_precision_reduce
        gc_freq gc_debug loss_chunk_tokens""",
    "debug": """spmd_typechecking deterministic deterministic_warn_only moe_force_load_balance
        detect_anomaly batch_invariant print_config save_config_file enable_structured_logging""",
    "rl": """skip_zero_gradient reward_timeout_s reward_workers reward_concurrency isolate_rewards
        check_reward max_prompt_failures warn_silent_s max_silent_s max_dropped_batches
        max_flat_batches code_sandbox""",
    "environment": "python workers timeout_s outage_timeout_s recovery replay_ignore"
    " endpoint_address",
    "rollout": """use_fault_tolerance health_check_first_wait health_check_interval
        health_check_timeout health_check_failure_threshold cleanup_timeout session_id data_dir
        queue_run_id retain_ttl keep_serving debug_mode save_debug_rollout_data
        load_debug_rollout_data save_debug_train_data engines engine_args engine_python
        engine_start_timeout_s min_engines
        standby_engines refill_start external_urls groups placement router stream_interval_tokens
        request_timeout_s max_concurrent_groups weight_transport pause_mode install_timeout_s
        publish_buffer_mb journal join_address offload""",
    FT: """enable process_group process_group_timeout_ms replica_id group_size min_replica_size
        replica_groups ranks_per_group heartbeat_timeout_ms join_timeout_ms
        lighthouse_min_replicas quorum_timeout_s quorum_retries
        manager_timeout_s max_commit_retries heal_address heal_port heal_warn_share""",
}
"""Keys for the initial model, speed, memory, faults and reports, by section."""


class Counting:
    def __init__(self, context):
        self.position = 0

    def next(self, n):
        self.position += n
        return [Prompt(str(i), (i, i), index=i) for i in range(self.position - n, self.position)]

    def held_out(self, n):
        return []

    def state_dict(self):
        return {"position": self.position}

    def load_state_dict(self, state):
        self.position = state["position"]


def messages(folder, keys):
    job = job_of(folder, keys)
    report = start_rules.check(job)
    if report.problems or not any(key.startswith("data.") for key in keys):
        return {*report.problems, *report.warnings}
    try:
        with opened(job) as inputs:
            warnings = set(report.warnings)
            applying.require(inputs, warnings.add, SETTINGS, WARNINGS)
            return warnings
    except ConfigError as e:
        return set(e.problems)


@pytest.fixture(scope="module")
def observe(tmp_path_factory):
    @functools.cache
    def cached(observer, keys):
        with contextlib.chdir(inputs):
            return observer(tmp_path_factory.mktemp("job"), json.loads(keys))

    write_inputs(inputs := tmp_path_factory.mktemp("inputs"))
    return lambda observer, keys: cached(observer, json.dumps(keys, sort_keys=True))


def test_every_key_is_covered_or_does_not_concern_learning():
    others = {f"{section}.{key}" for section, keys in NOT_LEARNING.items() for key in keys.split()}
    keys = {k.path for k in load_schema().all_keys() if f"{k.section}.*" not in others}
    assert keys - others == {*EFFECTS, *(key for key, _, _ in NAMED)}


@pytest.mark.parametrize(
    ("key", "value", "others"), NAMED + [(k, e.value, {}) for k, e in EFFECTS.items() if e.needs]
)
def test_a_key_that_cannot_act_is_named(observe, key, value, others):
    assert not observe(messages, {})
    new = observe(messages, others | {key: value}) - observe(messages, others)
    assert any(key in message for message in new), new


@pytest.mark.extended
@pytest.mark.parametrize("key", EFFECTS)
def test_a_key_changes_the_job(observe, key):
    observer, value, needs, inputs = EFFECTS[key]
    assert observe(observer, needs | inputs | {key: value}) != observe(observer, needs | inputs)


@pytest.mark.extended
@pytest.mark.parametrize(
    ("observer", "keys"),
    [
        (weights, {}),
        (weights, DILOCO),
        (window, DILOCO),
        (samples, {}),
        (episode, TOOLS),
        (lead, ASYNC),
    ],
)
def test_the_observers_see_neither_chance_nor_rounding(observe, observer, keys):
    other_order = (
        {"training.local_batch_size": 1, "training.seq_len": 32} if observer is weights else {}
    )
    assert observe(observer, keys | other_order | {"training.gc_freq": 9}) == observe(
        observer, keys
    )
