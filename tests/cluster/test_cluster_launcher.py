import sys
from pathlib import Path

from ray_hosts import RayHosts


def test_the_ray_launcher_keeps_the_launcher_contract(tmp_path):
    """In subreaper mode, which would hide exit codes from a careless actor, and with Ray told
    not to select each actor's GPUs."""
    env = {"RAY_kill_child_processes_on_worker_exit_with_raylet_subreaper": "true"}
    env["RAY_EXPERIMENTAL_NOSET_CUDA_VISIBLE_DEVICES"] = "1"
    tests = Path(__file__).with_name("launcher_on_ray.py")
    with RayHosts(tmp_path, workers=2, env=env) as hosts:
        options = ["-q", "--noconftest", f"--basetemp={tmp_path / 'tests'}"]
        done = hosts.head.run(
            sys.executable, "-m", "pytest", tests, *options, check=False, timeout_s=300
        )
    assert done.returncode == 0 and "12 passed" in done.stdout, done.stdout + done.stderr
