"""The schedulers' examples: they parse, and map exit codes as the product means them."""

import contextlib
import os
import re
import signal
import subprocess
from pathlib import Path

import psutil
import pytest
import yaml
from start_rules import check
from waiting import wait_for

from torchtitan_rl_ft.base.exit_codes import ExitCode
from torchtitan_rl_ft.base.run_folder import RoleAddress, RunFolder
from torchtitan_rl_ft.config.planning.cluster_placement import single_points_of_failure, spread
from torchtitan_rl_ft.config.planning.job_plan import Host, JobPlan
from torchtitan_rl_ft.config.planning.shared_memory import shared_memory_bytes
from torchtitan_rl_ft.config.planning.step_time import allows_rdma
from torchtitan_rl_ft.config.resolve import resolve

EXAMPLES = Path(__file__).parents[2] / "examples"
SBATCH = EXAMPLES / "slurm" / "train.sbatch"
RAY_SBATCH = EXAMPLES / "slurm" / "train_ray.sbatch"
NOT_RESTARTED = {ExitCode.CONFIG, ExitCode.NUMERIC}


def checked(arguments):
    """The job of these arguments, which has to be one that can be stopped and go on."""
    resolved = resolve(arguments)
    assert check(resolved).problems == []
    recovery = resolved.sections.recovery
    assert recovery.exit_signal_handler and recovery.auto_continue_train
    return resolved


def assert_survives_any_node(job, gpus):
    """`gpus` are those of each node, the head's first."""
    hosts = [Host(f"node{n}", free, head=n == 0) for n, free in enumerate(gpus)]
    found = spread(JobPlan.of(job.sections), hosts, {})
    assert found.left_out == [] and not list(single_points_of_failure(found))
    assert spread(JobPlan.of(job.sections), hosts[:-1], {}).left_out == []


# Slurm ----------------------------------------------------------------------------------


@pytest.fixture(params=[SBATCH, RAY_SBATCH], ids=lambda path: path.stem)
def script(request):
    return request.param


@pytest.fixture
def slurm(tmp_path, script):
    """The script among stand-ins for `torchtitan` (its first argument is its exit code; SIGTERM
    ends it with 75), `scontrol`, `squeue` (it prints the file `state`), `srun` and `ray`."""
    stand_in = tmp_path / "torchtitan"
    stand_in.write_text(
        "#!/bin/bash\n"
        f'echo "$@" > {tmp_path}/arguments\n'
        "trap 'sleep 0.3; exit 75' TERM\n"
        f'[ "$2" = forever ] || exit "$2"\ntouch {tmp_path}/up\n'
        "while :; do sleep 0.05; done\n"
    )
    (tmp_path / "scontrol").write_text(
        f'#!/bin/bash\n[ "$1" = show ] && echo a b c || echo "$@" >> {tmp_path}/requeued\n'
    )
    (tmp_path / "state").write_text("RUNNING None")
    (tmp_path / "squeue").write_text(f"#!/bin/bash\ncat {tmp_path}/state\n")
    (tmp_path / "srun").write_text(
        '#!/bin/bash\nexport SLURMD_NODENAME=${3#--nodelist=}\nexec timeout 30 "${@:5}"\n'
    )  # like srun, timeout hands a signal to the whole step
    (tmp_path / "ray").write_text(
        '#!/bin/bash\n[ "$1" = status ] && exit 0\n'
        'echo "$$ on=$SLURMD_NODENAME ${#RAY_AUTH_TOKEN} $RAY_AUTH_MODE'
        f' monitor=$RAY_memory_monitor_refresh_ms $*" >> {tmp_path}/nodes\nexec sleep 30\n'
    )
    for program in ("torchtitan", "scontrol", "squeue", "ray", "srun"):
        (tmp_path / program).chmod(0o755)

    jobs = []

    def start(*arguments):
        env = {**os.environ, "PATH": f"{tmp_path}:{os.environ['PATH']}", "SLURM_JOB_ID": "7"}
        env |= {"SLURMD_NODENAME": "a", "SLURM_JOB_NODELIST": "[a-c]", "SLURM_JOB_NUM_NODES": "3"}
        jobs.append(subprocess.Popen([str(script), *arguments], env=env, start_new_session=True))
        return jobs[-1]

    yield start
    # Slurm kills what is left of a job, such as a step that was still starting at the SIGTERM.
    wait_for(lambda: not any(kill_session(job.pid) for job in jobs), timeout_s=20)


def kill_session(leader):
    """Returns the number of processes that were running."""
    killed = 0
    for pid in psutil.pids():
        with contextlib.suppress(ProcessLookupError):
            if os.getsid(pid) == leader and is_running(pid):
                os.kill(pid, signal.SIGKILL)
                killed += 1
    return killed


@pytest.mark.parametrize("code", [0, 1, 2, 3, 75, 130])
def test_slurm_requeues_at_one_code_only(slurm, tmp_path, code):
    assert slurm(str(code)).wait(timeout=20) == code
    requeued = tmp_path / "requeued"
    assert requeued.exists() == (code == ExitCode.REQUEUE)
    if requeued.exists():
        assert requeued.read_text() == "requeue 7\n"


@pytest.mark.parametrize(("reason", "requeued"), [("None", False), ("TimeLimit", True)])
def test_slurm_does_not_bring_a_cancelled_job_back(slurm, tmp_path, reason, requeued):
    (tmp_path / "state").write_text(f"COMPLETING {reason}")
    assert slurm("75").wait(timeout=20) == ExitCode.REQUEUE
    assert (tmp_path / "requeued").exists() == requeued


def test_slurm_hands_the_signal_on_and_waits_for_the_save(slurm, tmp_path):
    script = slurm("forever", "--job.dump_folder", "x")
    wait_for((tmp_path / "up").exists, timeout_s=20)
    script.send_signal(signal.SIGTERM)
    assert script.wait(timeout=20) == ExitCode.REQUEUE
    assert (tmp_path / "requeued").read_text() == "requeue 7\n"


def test_slurm_retries_a_few_failures_in_a_row_if_asked(slurm, tmp_path, monkeypatch):
    monkeypatch.setenv("RETRIES", "1")
    monkeypatch.setenv("SLURM_SUBMIT_DIR", str(tmp_path))
    for code, requeues in ((1, 1), (75, 2), (1, 3), (1, 3), (2, 3)):
        assert slurm(str(code)).wait(timeout=20) == code
        assert (tmp_path / "requeued").read_text() == "requeue 7\n" * requeues
    assert not list(tmp_path.glob(".*.failures"))


def test_slurm_without_a_job_is_wrong_input(slurm):
    assert slurm().wait(timeout=20) == ExitCode.CONFIG


def test_what_slurm_starts_is_a_job(slurm, script, tmp_path):
    slurm("0", "--x").wait(timeout=20)
    words = (tmp_path / "arguments").read_text().split()
    assert words[:2] == ["run", "0"]
    own = words[words.index("--x") + 1 :]
    checked(["--job.config_file=rl_ft.toml", *own])
    text = script.read_text()
    assert "#SBATCH --requeue" in text and "#SBATCH --signal=B:TERM@" in text


def test_slurm_asks_for_the_gpus_and_the_time_that_its_recipe_needs():
    text = SBATCH.read_text()
    job = resolve(["--job.config_file", re.search(r"train.sbatch (\S+\.toml)", text)[1]]).sections
    assert (
        f"#SBATCH --gres=gpu:{JobPlan.of(job).devices_needed}\n" in text
        and "#SBATCH --mem=0\n" in text
    )
    assert int(re.search(r"TERM@(\d+)", text)[1]) <= job.recovery.batch_wait_timeout_s


@pytest.mark.parametrize("script", [RAY_SBATCH])
def test_slurm_runs_ray_on_each_node_with_a_token_and_ends_it(slurm, tmp_path):
    running, nodes = slurm("forever"), tmp_path / "nodes"
    wait_for(
        lambda: (tmp_path / "up").exists() and nodes.read_text().count("\n") == 3, timeout_s=20
    )
    running.send_signal(signal.SIGTERM)
    running.wait(timeout=20)
    text = nodes.read_text()
    assert text.count(" 64 token ") == text.count("start --block --disable-usage-stats") == 3
    assert text.count("--head") == 1 and text.count("--address=a:6379") == 2
    assert sorted(re.findall(r" on=(\w)", text)) == ["a", "b", "c"]
    assert text.count("monitor=0") == 3
    pids = [int(line.split()[0]) for line in text.splitlines()]
    wait_for(lambda: not any(map(is_running, pids)), timeout_s=20)


def is_running(pid):
    with contextlib.suppress(psutil.NoSuchProcess):
        return psutil.Process(pid).status() != psutil.STATUS_ZOMBIE
    return False


def test_slurm_keeps_its_nodes_and_has_room_for_the_roles_of_a_lost_one():
    text = RAY_SBATCH.read_text()
    usage = re.search(r"train_ray.sbatch (.*)\\\n#(.*)", text)
    job = resolve(["--job.config_file", *(usage[1] + usage[2]).split(), "--cluster.launcher=ray"])
    assert check(job).problems == [] and "#SBATCH --no-kill\n" in text
    nodes, each = (int(re.search(rf"#SBATCH --{o}(\d+)", text)[1]) for o in ("nodes=", "gres=gpu:"))
    assert_survives_any_node(job, [each] * nodes)


# Kubernetes -----------------------------------------------------------------------------


def kubernetes_job(name):
    job = yaml.safe_load((EXAMPLES / "kubernetes" / name).read_text())
    assert (job["apiVersion"], job["kind"]) == ("batch/v1", "Job")
    return job["spec"]


def test_kubernetes_starts_again_at_one_code_and_never_at_two():
    spec = kubernetes_job("job.yaml")
    actions = {
        code: rule["action"]
        for rule in spec["podFailurePolicy"]["rules"]
        if "onExitCodes" in rule
        for code in rule["onExitCodes"]["values"]
    }
    assert {c for c, action in actions.items() if action == "FailJob"} == NOT_RESTARTED
    assert {c for c, action in actions.items() if action == "Ignore"} == {ExitCode.REQUEUE}
    pod = spec["template"]["spec"]
    assert pod["restartPolicy"] == "Never"  # podFailurePolicy allows no other
    (container,) = pod["containers"]
    names = {r["onExitCodes"]["containerName"] for r in spec["podFailurePolicy"]["rules"][:2]}
    assert names == {container["name"]} and container["command"] == ["torchtitan", "run"]
    job = checked(container["args"])
    budget_s = job.sections.rollout.cleanup_timeout
    assert pod["terminationGracePeriodSeconds"] > 2 * budget_s


def gpus(container):
    return container.get("resources", {}).get("limits", {}).get("nvidia.com/gpu", 0)


@pytest.mark.parametrize("name", ["job.yaml", "groups.yaml"])
def test_kubernetes_asks_for_the_gpus_and_shared_memory_that_its_recipe_needs(name):
    pod = kubernetes_job(name)["template"]["spec"]
    containers = [*pod.get("initContainers", []), *pod["containers"]]
    job = checked(containers[-1]["args"])
    assert sum(map(gpus, containers)) == JobPlan.of(job.sections).devices_needed
    (shm,) = (volume["emptyDir"] for volume in pod["volumes"] if volume["name"] == "shm")
    parameters = float(job.sections.model.flavor.removesuffix("B")) * 1.3e9  # names round down
    assert shm["medium"] == "Memory"
    assert int(shm["sizeLimit"].removesuffix("Gi")) << 30 > shared_memory_bytes(
        job, parameters, on_cpu=False
    )


def test_kubernetes_keeps_each_role_up_by_itself():
    pod = kubernetes_job("groups.yaml")["template"]["spec"]
    sidecars, roles = pod["initContainers"], pod["containers"]
    assert {c["command"][3] for c in sidecars} == {"lighthouse", "serving"}
    assert all(c["restartPolicy"] == "Always" for c in sidecars)
    assert pod["restartPolicy"] == "OnFailure" and pod["shareProcessNamespace"]
    jobs = [checked([*c["command"][4:], *c["args"]]) for c in (*sidecars, *roles)]
    trainers = [j.sections.fault_tolerance for j in jobs[3:]]
    assert [t.replica_id for t in trainers] == list(range(trainers[0].replica_groups))


def test_the_rayjob_resumes_on_shared_storage_and_has_room_for_its_recipe():
    rayjob = yaml.safe_load((EXAMPLES / "kubernetes" / "rayjob.yaml").read_text())
    assert (rayjob["apiVersion"], rayjob["kind"]) == ("ray.io/v1", "RayJob")
    spec, cluster = rayjob["spec"], rayjob["spec"]["rayClusterSpec"]
    assert spec["backoffLimit"] > 0 and cluster["authOptions"] == {"mode": "token"}
    assert (
        f"ray[default]=={cluster['rayVersion']}" in (EXAMPLES.parent / "pyproject.toml").read_text()
    )
    job = checked(["--job.config_file", *spec["entrypoint"].split()[2:]])
    (group,) = cluster["workerGroupSpecs"]
    head, worker = (each["template"]["spec"] for each in (cluster["headGroupSpec"], group))
    for pod in (head, worker):
        assert {"name": "runs", "mountPath": "/runs"} in pod["containers"][0]["volumeMounts"]
        assert pod["volumes"][0]["persistentVolumeClaim"] == {"claimName": "runs"}
        env = {each["name"]: each["value"] for each in pod["containers"][0]["env"]}
        assert env["RAY_memory_monitor_refresh_ms"] == "0"
        drain_s = int(env["RAY_GRACEFUL_SHUTDOWN_DRAIN_TIMEOUT_S"])
        assert 600 < drain_s < pod["terminationGracePeriodSeconds"]
    assert job.run_folder.path.is_relative_to("/runs")
    assert job.sections.cluster.expected_nodes == 1 + group["replicas"]
    assert_survives_any_node(job, [0] + [gpus(worker["containers"][0])] * group["replicas"])
    shm = int(worker["volumes"][1]["emptyDir"]["sizeLimit"].removesuffix("Gi")) << 30
    assert shm > shared_memory_bytes(job, 8.2e9, on_cpu=False)


def test_exactly_the_containers_that_ask_for_no_gpu_see_none():
    pod = kubernetes_job("groups.yaml")["template"]["spec"]
    ray = yaml.safe_load((EXAMPLES / "kubernetes" / "rayjob.yaml").read_text())["spec"]
    groups = [ray["rayClusterSpec"]["headGroupSpec"], *ray["rayClusterSpec"]["workerGroupSpecs"]]
    of_ray = [group["template"]["spec"]["containers"][0] for group in groups]
    for container in (*pod["initContainers"], *pod["containers"], *of_ray):
        hidden = {"name": "NVIDIA_VISIBLE_DEVICES", "value": "void"} in container["env"]
        assert hidden == (not gpus(container)), container["name"]


def test_the_rayjobs_workers_can_use_rdma():
    spec = yaml.safe_load((EXAMPLES / "kubernetes" / "rayjob.yaml").read_text())["spec"]
    assert allows_rdma(checked(["--job.config_file", *spec["entrypoint"].split()[2:]]))
    (group,) = spec["rayClusterSpec"]["workerGroupSpecs"]
    (worker,) = group["template"]["spec"]["containers"]
    assert any(name.startswith("rdma/") for name in worker["resources"]["limits"])
    assert worker["securityContext"]["capabilities"]["add"] == ["IPC_LOCK"]


def test_the_rayjobs_hook_signals_the_supervisor_of_its_own_pod_and_waits(tmp_path):
    spec = yaml.safe_load((EXAMPLES / "kubernetes" / "rayjob.yaml").read_text())["spec"]
    (head,) = spec["rayClusterSpec"]["headGroupSpec"]["template"]["spec"]["containers"]
    run = re.search(r"dump_folder=(\S+)", spec["entrypoint"])[1]
    hook = [w.replace(run, str(tmp_path)) for w in head["lifecycle"]["preStop"]["exec"]["command"]]
    saves = [
        "bash",
        "-c",
        "trap 'echo saving; read; exit 75' TERM; echo; while ((SECONDS < 20)); do sleep 0.05; done",
    ]
    with subprocess.Popen(saves, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as supervisor:
        supervisor.stdout.readline()
        RunFolder(tmp_path).announce(RoleAddress("supervisor", "", supervisor.pid, 1.0, 1, "pod-1"))
        subprocess.run(hook, env={**os.environ, "HOSTNAME": "pod"}, check=True, timeout=10)
        waiting = subprocess.Popen(hook, env={**os.environ, "HOSTNAME": "pod-1"})
        assert supervisor.stdout.readline() == b"saving\n" and waiting.poll() is None
    assert (supervisor.returncode, waiting.wait(timeout=20)) == (ExitCode.REQUEUE, 0)
