"""Warnings about settings of the optimizer and its schedule that would be ignored."""

from __future__ import annotations

from collections.abc import Iterator

from torchtitan_rl_ft.config.derived import decay
from torchtitan_rl_ft.config.errors import near_miss
from torchtitan_rl_ft.preflight.rules.job import CheckedJob

_GROUPS, _FACTORY = "optimizer.param_groups", "optimizer.optimizer_factory_kwargs_by_name"
_COMMON = {"lr", "weight_decay", "maximize", "foreach", "fused", "differentiable"}
_ADAM = _COMMON | {"betas", "eps", "amsgrad", "capturable", "decoupled_weight_decay"}
ARGUMENTS = {"Adam": _ADAM, "AdamW": _ADAM, "SGD": _COMMON | {"momentum", "dampening", "nesterov"}}
"""What PyTorch reads from a parameter group. It accepts any other name too."""


def warnings(job: CheckedJob) -> Iterator[str]:
    yield from _schedule(job)
    yield from _arguments(job)


def _schedule(job: CheckedJob) -> Iterator[str]:
    resolved, steps = job.resolved, "training.steps"
    ratio, total = resolved.get(decay.RATIO), resolved.get(decay.TOTAL)
    asked = [*decay.named_by(resolved), *[decay.TOTAL] * bool(total)]
    if decay.decays(resolved):
        if total and total < resolved.get(steps) and not resolved.get("lr_scheduler.min_lr_factor"):
            yield job.broken("the learning rate is 0 after the schedule ends", decay.TOTAL, steps)
    elif asked and ratio == 0:
        rule = 'the learning rate does not decay; for a decay, set decay_ratio = "none"'
        yield job.broken(rule, *asked, decay.RATIO)
    elif asked or (ratio or 0) < 0:
        rule = "the learning rate does not decay, because no steps are left for that"
        yield job.broken(rule, *asked, decay.RATIO, "lr_scheduler.warmup_steps", steps)


def _arguments(job: CheckedJob) -> Iterator[str]:
    get = job.resolved.get
    groups = [(g["optimizer_name"], {"lr", *g.get("optimizer_kwargs", ())}) for g in get(_GROUPS)]
    for name, arguments in groups:
        for unknown in sorted(arguments - ARGUMENTS.get(name, arguments)):
            rule = f"{name} ignores the argument {unknown!r}"
            yield job.broken(rule, _GROUPS) + near_miss(unknown, ARGUMENTS[name])
    groups = groups or [(get("optimizer.name"), {"lr", "betas", "eps", "weight_decay"})]
    for name, extra in get(_FACTORY).items():
        own = [arguments for used, arguments in groups if used == name]
        if not own:
            yield job.broken(f"this has no effect, because no parameter uses {name}", _FACTORY)
        elif isinstance(extra, dict) and set(extra).intersection(*own):
            names = ", ".join(sorted(set(extra).intersection(*own)))
            yield job.broken(f"the other keys of [optimizer] override {names}", _FACTORY)
