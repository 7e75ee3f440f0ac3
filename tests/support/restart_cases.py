"""A restart policy after given failures."""

from torchtitan_rl_ft.supervisor.restarts import RestartLimits, RestartPolicy

LIMITS = RestartLimits(max_restarts=3, window_s=600.0)


def failed_at(times_s, limits=LIMITS):
    policy = RestartPolicy(limits)
    for at_s in times_s:
        policy.failed(at_s)
    return policy
