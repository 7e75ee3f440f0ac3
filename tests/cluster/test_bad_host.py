"""A job leaves a slow host and stays away from it, and a kept session leaves an excluded one."""

import json

from host_faults import EndlessJob

from torchtitan_rl_ft.events.log import Kind
from torchtitan_rl_ft.exit_codes import ExitCode


def test_roles_leave_bad_hosts_and_stay_away(hosts):
    checks = hosts.folder / "checks"
    command = ["sh", "-c", f"echo $TORCHTITAN_ROLE $(uname -n) $CUDA_VISIBLE_DEVICES >> {checks}"]
    keys = ("--keep-serving", "--cluster.health_command", json.dumps(command))
    with EndlessJob(hosts) as job:
        job.engines = ("engine-0",)
        throttle = '["throttle trainer-1 30 x until replaced in step 2"]'
        job.start(*keys, "--chaos.enable", "--chaos.faults", throttle)
        job.wait_event(Kind.SPAWN, 2, subject="trainer-1")
        slow = hosts[job.events(Kind.SPAWN, subject="trainer-1")[0].data["nodes"][0]]
        assert job.host_of("trainer-1") is not slow
        job.wait_until_whole()
        shown = job.command("nodes", job.folder.path).stdout
        assert f"{slow.name} is avoided while others have room (trainer-1: it is slow" in shown
        assert job.stop() == ExitCode.INTERRUPTED

        hosts.replace_cluster()
        job.start(*keys).wait_until_whole()
        assert not job.roles_on(hosts[slow.name])
        assert job.stop() == ExitCode.INTERRUPTED

        excluded = job.host_of("engine-0")
        job.start(*keys, "--cluster.exclude_nodes", excluded.address)
        job.wait_for(lambda: not job.roles_on(excluded), "all roles to leave the excluded host")
        job.wait_until_whole()
        assert job.events(Kind.RUN)[-1].phase == "reattach"
        assert len(job.roles_on(hosts[slow.name])) == 1, "no other host has room for it"
        job.check_history()
        starts = [e.data for name in job.on_workers for e in job.events(Kind.SPAWN, subject=name)]
        checked = map(str.split, checks.read_text().splitlines())
        assert sorted((role, node) for role, node, _gpu in checked) == sorted(
            (start["subject"], *start["nodes"]) for start in starts
        )
