"""Settings of the optimizer and its schedule that would be ignored."""

from __future__ import annotations

from collections.abc import Iterator

from torchtitan_rl_ft.config.derived import decay
from torchtitan_rl_ft.config.errors import near_miss
from torchtitan_rl_ft.job.preflight.findings import Finding, mistake
from torchtitan_rl_ft.job.preflight.rules.job import CheckedJob

_GROUPS, _FACTORY = "optimizer.param_groups", "optimizer.optimizer_factory_kwargs_by_name"
_STEPS, _FLOOR = "training.steps", "lr_scheduler.min_lr_factor"
_COMMON = {"lr", "weight_decay", "maximize", "foreach", "fused", "differentiable"}
_ADAM = _COMMON | {"betas", "eps", "amsgrad", "capturable", "decoupled_weight_decay"}
ARGUMENTS = {"Adam": _ADAM, "AdamW": _ADAM, "SGD": _COMMON | {"momentum", "dampening", "nesterov"}}
"""What PyTorch reads from a parameter group. It accepts any other name too."""


def mistakes(job: CheckedJob) -> Iterator[Finding]:
    yield from _schedule(job)
    yield from _arguments(job)


def warnings(job: CheckedJob) -> Iterator[Finding]:
    """Warn of a decay that is asked for and does not happen.

    This refuses nothing, because one flag may turn a file's decay off, or shorten the run for a
    trial.
    """
    resolved = job.resolved
    asked = decay.named_by(resolved)
    if asked and not decay.decays(resolved):
        if resolved.get(decay.RATIO) == 0:
            rule = 'the learning rate does not decay; for a decay, set decay_ratio = "none"'
            yield job.warning(rule, *asked, decay.RATIO)
        else:
            rule = "the learning rate does not decay, because no steps are left for that"
            yield job.warning(rule, *asked, decay.RATIO, "lr_scheduler.warmup_steps", _STEPS)


def _schedule(job: CheckedJob) -> Iterator[Finding]:
    """Find a schedule that never decays, or that reaches 0 before the job ends."""
    resolved = job.resolved
    ratio, total = resolved.get(decay.RATIO), resolved.get(decay.TOTAL)
    if (ratio or 0) < 0:
        yield job.mistake("the learning rate would not decay; use 0 to 1", decay.RATIO)
    elif not total:
        return
    elif ratio == 0 and not resolved.given(decay.RATIO):
        rule = "the learning rate would not decay; set lr_scheduler.decay_type, or remove this"
        yield job.mistake(rule, decay.TOTAL)
    elif decay.decays(resolved) and total < resolved.get(_STEPS) and not resolved.is_set(_FLOOR):
        rule = f"the learning rate would be 0 after the schedule ends; lengthen it, or set {_FLOOR}"
        yield job.mistake(rule, decay.TOTAL, _STEPS)


def _arguments(job: CheckedJob) -> Iterator[Finding]:
    """Find arguments of an optimizer that PyTorch would ignore, or that other keys override."""
    get = job.resolved.get
    groups = [(g["optimizer_name"], {"lr", *g.get("optimizer_kwargs", ())}) for g in get(_GROUPS)]
    for name, arguments in groups:
        for unknown in sorted(arguments - ARGUMENTS.get(name, arguments)):
            hint = near_miss(unknown, ARGUMENTS[name]) or "; remove it"
            text = job.describe(f"{name} has no argument {unknown!r}", _GROUPS) + hint
            yield mistake(text, (_GROUPS,))
    groups = groups or [(get("optimizer.name"), {"lr", "betas", "eps", "weight_decay"})]
    for name, extra in get(_FACTORY).items():
        own = [arguments for used, arguments in groups if used == name]
        if not own:
            yield job.mistake(f"no parameter uses {name}; remove its arguments", _FACTORY)
        elif isinstance(extra, dict) and set(extra).intersection(*own):
            names = ", ".join(sorted(set(extra).intersection(*own)))
            yield job.mistake(
                f"the other keys of [optimizer] override {names}; use those", _FACTORY
            )
