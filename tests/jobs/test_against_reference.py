"""Real jobs export the weights that an independent trainer computes from the same samples.

To cover a feature, teach it to tests/support/reference_trainer.py, and add a `Case` with a mistake
that only this feature exposes. `pytest -rP` prints the distances.
"""

import math
import re
from pathlib import Path

import pytest
import token_rewards
import torch
from kept_responses import trained_responses
from phase_strike import strike
from reference_jobs import JOB, LIMIT, Case, run_job
from reference_trainer import Reference, SemiSyncReference, UpdatesReference, served_steps
from weight_distance import load_weights, share_of_update

from torchtitan_rl_ft.base.events.log import Kind
from torchtitan_rl_ft.base.exit_codes import ExitCode

SCHEDULE = {
    "lr_scheduler.warmup_steps": 3,
    "lr_scheduler.decay_ratio": 0.75,
    "lr_scheduler.min_lr_factor": 0.1,
}
ASYNC = {"rl.mode": "async", "rl.max_policy_age": 2}
WINDOWS = {
    "training.steps": 4,
    "lr_scheduler.warmup_steps": 2,
    "fault_tolerance.min_replica_size": 2,
    "fault_tolerance.sync_steps": 3,
}


class LosesASample(Reference):
    def train_step(self, step, batch):
        if step == 2:
            batch.advantages[batch.advantages.abs().argmax()] = 0
        super().train_step(step, batch)


class RepeatsAStep(Reference):
    def train_step(self, step, batch):
        for _ in range(2 if step == 3 else 1):
            super().train_step(step, batch)


class ForgetsMoments(Reference):
    def train_step(self, step, batch):
        if step == 8:
            self.optimizer.state.clear()
        super().train_step(step, batch)


class LagsInTheSchedule(Reference):
    def learning_rate(self, step):
        return super().learning_rate(step - 1 if step >= 8 else step)


class IgnoresSampleAge(Reference):
    def old_logprobs(self, logprobs, batch):
        return logprobs.detach()

    def engine_weights(self, logprobs, batch):
        return 1.0


class AveragesWithoutFlatGroups(Reference):
    def loss(self, model, batch):
        if batch.advantages.any():
            batch.mask &= (batch.advantages != 0)[:, None]
        return super().loss(model, batch)


class ForgetsInnerMoments(SemiSyncReference):
    def train_step(self, step, batch):
        for _, optimizer in self.groups:
            optimizer.state.clear()
        super().train_step(step, batch)


class KeepsARefusedUpdate(UpdatesReference):
    def parts(self, batch):
        parts = super().parts(batch)
        return [parts[0], *parts] if len(self.policies) == 3 else parts


class RenewsOldLogprobs(UpdatesReference):
    def old_logprobs(self, logprobs, batch):
        return self.logprobs(self.model, batch).detach()


class ClipsAgainstTheEngine(UpdatesReference):
    def old_logprobs(self, logprobs, batch):
        return batch.engine_logprobs


class IgnoresTheEngine(UpdatesReference):
    def engine_weights(self, logprobs, batch):
        return 1.0


class SoftClipOnRanks(UpdatesReference):
    def advantages(self, rewards, groups):
        peers = (groups[:, None] == groups) & rewards.isfinite()
        wins, losses = rewards[:, None] > rewards, rewards[:, None] < rewards
        return ((wins & peers).sum(1) - (losses & peers).sum(1)) / peers.sum(1).clamp(min=1)

    def token_losses(self, logprobs, batch):
        ratio, advantage = self.ratio(logprobs, batch).clamp(max=2), batch.advantages[:, None]
        tau = torch.where(advantage > 0, 1.0, 5.0)
        return -4 * advantage / tau / (1 + (tau - tau * ratio).exp())


class HardClipOnRanks(SoftClipOnRanks):
    token_losses = Reference.token_losses


def kill_between_updates(job):
    """Each update ends in the phase "commit". A kill after the last one is repeated."""
    job.wait_step(1)
    while not any(re.match("update [2-4] of 4", e.cause) for e in job.events(Kind.REFUSE)):
        job.wait_step(strike(job.folder.events, "trainer-1", "commit").step)


def clipped_in_every_step(job):
    shares = [row["ratio/clipped"] for row in job.metrics()]
    print(f"ratio/clipped: {min(shares):.2f} to {max(shares):.2f}")
    return min(shares) > 0


def masked_tokens(job):
    return 0 < max(row["trust_region/masked"] for row in job.metrics()) < 1


def published_once_per_batch(job):
    return all(row["policy_version"] == row["step"] for row in job.metrics())


def healed_both_groups(job):
    return {event.name for event in job.events(Kind.HEAL)} >= {"trainer-0", "trainer-1"}


def replayed_steps(job):
    return bool(job.events(Kind.SUPERSEDE))


def left_responses_unjudged(job):
    return any(row["reward/missing"] for row in job.metrics())


def skipped_samples(job):
    return any(row["skipped_samples"] for row in job.metrics())


OWN = Path(__file__).parents[2] / "examples/own_loss/algorithm.py"

CASES = {
    "own_functions": Case(
        {
            **ASYNC,
            "training.steps": 8,
            "rl.updates_per_batch": 2,
            "rl.loss_function": f"{OWN}:soft_clip?negative=5",
            "rl.advantage_function": f"{OWN}:ranks",
        },
        reference=SoftClipOnRanks,
        wrong_references=(HardClipOnRanks,),
    ),
    # The defaults. One group trains alone until the other is back.
    "grpo_sync": Case(
        {"training.steps": 8},
        faults=("kill trainer-1 at step 4",),
        shows=(left_responses_unjudged,),
        wrong_keys={
            "rl.loss_norm": "sample",
            "rl.advantage_norm": "none",
            "optimizer.weight_decay": 0,
            "optimizer.beta2": 0.999,
            "training.max_norm": math.inf,
        },
        wrong_references=(LosesASample, RepeatsAStep),
    ),
    # Both groups are replaced in turn, and later the job saves, exits and is resumed. So the export
    # comes from an optimizer and a schedule that were both healed and restored.
    "grpo_kl_heal": Case(
        {
            **ASYNC,
            **SCHEDULE,
            "training.steps": 14,
            "rl.kl_coef": 0.1,
            "fault_tolerance.min_replica_size": 2,
            "checkpoint.interval": 4,
            "recovery.exit_interval": 10,  # the last batch needs an engine of the second start
        },
        faults=("kill trainer-1 at step 2", "kill trainer-0 at step 6"),
        exits=(ExitCode.REQUEUE, ExitCode.DONE),
        shows=(healed_both_groups,),
        wrong_keys={"rl.kl_coef": 0, "rl.clip_against": "engine"},
        wrong_references=(LosesASample, RepeatsAStep, ForgetsMoments, LagsInTheSchedule),
    ),
    # All trainers die and replay the journal. Later the job saves, exits and is resumed.
    "cispo_resume": Case(
        {
            **ASYNC,
            **SCHEDULE,
            "rl.loss": "cispo",
            "rl.clip_against": "engine",
            "rl.clip_ratio_low": 1.0,
            "rl.score_centering": True,
            "rl.advantage_norm": "none",
            "rl.overlong_buffer_tokens": 4,
            "recovery.exit_interval": 7,
        },
        faults=("kill trainer-0 at step 2", "kill trainer-1 at step 2"),
        exits=(ExitCode.REQUEUE, ExitCode.DONE),
        shows=(replayed_steps,),
        wrong_keys={
            "rl.loss": "tis",
            "rl.clip_against": "trainer",
            "rl.overlong_penalty": 0,
            "rl.score_centering": False,
        },
        wrong_references=(RepeatsAStep, ForgetsMoments, LagsInTheSchedule, IgnoresSampleAge),
    ),
    "gspo_two_ranks": Case(
        {
            **ASYNC,
            **SCHEDULE,
            "rl.loss": "gspo",
            "rl.loss_norm": "sample",
            "rl.clip_ratio_low": 0.03,
            "rl.clip_ratio_high": 0.04,
            "rollout.temperature": 0.8,
            "fault_tolerance.ranks_per_group": 2,
            "parallelism.data_parallel_shard_degree": 2,
        },
        reward=token_rewards.rare,
        shows=(skipped_samples,),
        wrong_keys={
            "rl.clip_against": "engine",
            "rollout.temperature": 1.0,
            "training.max_norm": math.inf,
        },
        wrong_references=(AveragesWithoutFlatGroups, IgnoresSampleAge),
    ),
    # The survivor undoes its updates, and the victim heals from it.
    "grpo_four_updates": Case(
        {
            "training.steps": 6,
            "lr_scheduler.warmup_steps": 2,
            "fault_tolerance.min_replica_size": 2,
            "rl.groups_per_step": 10,
            "rl.updates_per_batch": 4,
            "rl.advantage_norm": "rloo",
            "rl.entropy_coef": 0.02,
        },
        reference=UpdatesReference,
        meanwhile=kill_between_updates,
        shows=(clipped_in_every_step, published_once_per_batch),
        wrong_keys={
            "rl.updates_per_batch": 3,
            "rl.loss": "cispo",
            "rl.clip_ratio_high": 0.28,
            "rl.advantage_norm": "none",
            "rl.entropy_coef": 0,
        },
        wrong_references=(KeepsARefusedUpdate, RenewsOldLogprobs),
    ),
    "gspo_async_updates": Case(
        {
            **ASYNC,
            "training.steps": 8,
            "rl.updates_per_batch": 2,
            "rl.loss": "gspo",
            "rl.loss_norm": "sample",
            "rl.clip_ratio_low": 0.03,
            "rl.clip_ratio_high": 0.04,
            "rl.kl_coef": 0.1,
            "rl.mask_truncated": True,
            "rl.trust_region": 0.1,
            "rollout.top_p": 0.95,
            "rollout.temperature": 0.8,
        },
        reference=UpdatesReference,
        shows=(masked_tokens,),
        wrong_keys={
            "rl.loss": "grpo",
            "rl.mask_truncated": False,
            "rl.ratio_cap": 10.0,
            "rl.trust_region": 0,
            "rollout.top_p": 1.0,
        },
        wrong_references=(ClipsAgainstTheEngine, IgnoresTheEngine, RenewsOldLogprobs),
    ),
    "tis_local_sgd": Case(
        {
            **WINDOWS,
            "fault_tolerance.semi_sync_method": "local_sgd",
            "rl.loss": "tis",
            "rl.ratio_cap": 1.2,
        },
        reference=SemiSyncReference,
        wrong_keys={"fault_tolerance.sync_steps": 2, "rl.ratio_cap": 2.0},
        wrong_references=(ForgetsInnerMoments,),
    ),
    "grpo_diloco": Case(
        {**WINDOWS, "fault_tolerance.semi_sync_method": "diloco", "rl.trust_region": 0.05},
        reference=SemiSyncReference,
        shows=(masked_tokens,),
        wrong_keys={
            "rl.trust_region": 0,
            "fault_tolerance.outer_lr": 1.0,
            "fault_tolerance.outer_momentum": 0.8,
            "fault_tolerance.replica_groups": 1,
        },
        wrong_references=(ForgetsInnerMoments,),
    ),
}

IN_CI = [pytest.mark.extended, pytest.mark.ci]
MARKS = {"grpo_kl_heal": [], "grpo_diloco": IN_CI}


@pytest.mark.timeout(300)
@pytest.mark.parametrize(
    "case",
    [pytest.param(c, id=n, marks=MARKS.get(n, pytest.mark.extended)) for n, c in CASES.items()],
)
def test_the_export_equals_the_reference(case, tmp_path):
    job = run_job(tmp_path, case)
    compare(job, case)
    assert trained_responses(job.folder)


def compare(job, case):
    assert [shown.__name__ for shown in case.shows if not shown(job)] == []
    run, keys = job.folder.path, JOB | case.keys
    initial, exported = load_weights(run / "model"), load_weights(run / "export")

    def distance(name, reference):
        share = share_of_update(initial, reference.train(), exported)
        print(f"{name}: {share:.1e} of the update")
        return share

    reference = case.reference(run, keys, case.reward)
    assert distance("reference", reference) < LIMIT

    served = served_steps(reference)
    if not replayed_steps(job):  # a later version is a later step
        assert [served[version] for version in sorted(served)] == sorted(set(served.values()))

    for key, value in case.wrong_keys.items():
        assert distance(key, case.reference(run, keys | {key: value}, case.reward)) > 10 * LIMIT
    for wrong in case.wrong_references:
        assert distance(wrong.__name__, wrong(run, keys, case.reward)) > 10 * LIMIT
