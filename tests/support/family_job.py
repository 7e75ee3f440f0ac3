"""The job that every model family must complete: two replica groups of two ranks and a real engine,
with a kill, a heal and an export."""

import torch
from job_run import FAKES, WAIT_S, Job
from lost_groups import lost_groups
from reference_replay import own_routes

from torchtitan_rl_ft.base.events.log import Kind
from torchtitan_rl_ft.job.chaos import faults
from torchtitan_rl_ft.models.token_records.routes import ROUTES
from torchtitan_rl_ft.rollout.dumps import load_dump
from torchtitan_rl_ft.weights.export.checkpoint import export_checkpoint
from torchtitan_rl_ft.weights.manifest import checkpoint_manifest

STEPS, KILLED_AFTER, GROUPS = 5, 3, 4
KEYS = f"""
    --fault_tolerance.ranks_per_group 2 --fault_tolerance.min_replica_size 2
    --fault_tolerance.process_group_timeout_ms 15000 --fault_tolerance.heartbeat_timeout_ms 5000
    --recovery.replica_hash_interval 1 --rollout.engines 1 --rollout.health_check_timeout 30
    --training.steps {STEPS} --rl.groups_per_step {GROUPS} --rollout.max_response_tokens 12
    --rl.data_source gated_task:Numbers --rl.reward gated_task:reward --rl.reward_concurrency 256
    --rl.reward_timeout_s {2 * WAIT_S} --rl.eval_prompts 0 --model.flavor hf
"""


def train_with_a_kill(folder, model, *overrides, victims=("trainer-1",)):
    """Train `model`, which has the tiny tokenizer, in `folder`/run. Returns the ended job."""
    folder.mkdir(exist_ok=True)
    gate, allowed = folder / "gate", KILLED_AFTER * GROUPS + 1
    with Job(folder / "run") as job:

        def reached_the_gate():
            assert not job.events(Kind.FAULT), job.story()
            return len(job.events(Kind.ACCEPT)) >= allowed

        job.env["GATE"] = str(gate)
        job.import_from(FAKES)
        gate.write_bytes(bytes(allowed))
        job.start(*KEYS.split(), f"--model.hf_assets_path={model}", *overrides)
        job.wait_for(reached_the_gate, "a step that is served, and in no checkpoint", 2 * WAIT_S)
        for victim in victims:
            assert faults.kill(job.process_of(victim), whole_tree=True)
        for victim in victims:
            job.wait_event(Kind.SPAWN, 2, subject=victim)
        if "engine-0" in victims:  # or the job might take a step before the engine is back
            job.wait_event(Kind.INSTALL, KILLED_AFTER + 2)
        gate.write_bytes(bytes((STEPS + 1) * GROUPS))
        assert job.end() == 0, job.story()
        job.assert_whole()
    return job


def assert_healed(job):
    assert (job.attempts("trainer-0"), job.attempts("trainer-1")) == (1, 2)
    # A group whose hashes differed at any other step would have healed again.
    heals = {(e.name.partition(".")[0], e.step) for e in job.events(Kind.HEAL) if e.step}
    assert heals == {("trainer-1", KILLED_AFTER)}
    audit = job.audit()
    assert audit.problems == [] and audit.superseded == 0 and lost_groups(job.folder) == {}
    assert [commit.participants for commit in audit.history] == [2] * STEPS


def assert_served(job, proof, installs=STEPS + 1):
    """The engine proved each version, and sampled from the trainer's distribution."""
    assert [e.data["proof"] for e in job.events(Kind.INSTALL)] == [proof] * installs
    for row in job.metrics():
        assert row["grad_norm"] > 0 and row["logprob_diff/mean"] < 1e-4, row


def assert_engine_routes(dump, model):
    """Every input in the batch of this rollout dump has the experts that `model` chooses for it."""
    batch = load_dump(dump).batch
    tokens = torch.tensor(batch.arrays["tokens"]).long().split(batch.lengths().tolist())
    for sample, own in enumerate(tokens):
        expected = own_routes(model, own[None, :-1]).ravel().tolist()
        assert batch.sample_records(ROUTES, sample).values.tolist() == expected


def assert_exported(job, model, load):
    """`load` opens a folder with transformers. Returns the names of the unchanged tensors."""
    export, saved = job.folder.export, job.folder.path.parent / "from_checkpoint"
    export_checkpoint(job.folder.path, saved)
    assert checkpoint_manifest(saved).model_digest == checkpoint_manifest(export).model_digest
    initial, final = load(model).state_dict(), load(export).state_dict()
    moved = {name: float((final[name] - t).abs().max()) for name, t in initial.items()}
    # Adam moves a weight by about the learning rate per step. A misplaced tensor is further off.
    assert 0 < max(moved.values()) < 2 * sum(row["lr"] for row in job.metrics())
    return {name for name, distance in moved.items() if not distance}
