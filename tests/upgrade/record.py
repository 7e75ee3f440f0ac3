"""Records what a release stores. Run it with a checkout of that release, never with later code:

PYTHONPATH=CHECKOUT:CHECKOUT/tests/support:tests python -P -m upgrade.record COMMIT PART...

The parts are `run`, `cluster` (cluster.json and nodes.jsonl) and `completed_mirror`.
"""

import itertools
import json
import re
import shutil
import socket
import sys
import tarfile
import tempfile
from pathlib import Path

from PIL import Image

import torchtitan_rl_ft

from .harness import (
    PLACEHOLDERS,
    Workspace,
    copies_of_the_run,
    edit_journal,
    read_lines,
    relocate,
    rewrite,
    unpack,
    upgrade_job_file,
)
from .releases import FIFTH, FIRST, FOURTH, RELEASES, SEVENTH, SIXTH, THIRD
from .resumed_job import resume

CHAT_TEMPLATE = "{% for m in messages %}{{ m.content }}{% endfor %}>"
LOCAL = shutil.ignore_patterns(
    *("logs", "phases", "serving", "state", "__pycache__", "*.lock", "*.log", "token"),
    *("snapshots", "*-closed", "torchtitan_rl_ft-*", "cache"),
)


def record_run(workspace):
    """Kill a job that has a checkpoint, a commit after it and an untrained or unfinished batch."""
    write_inputs(workspace)
    workspace.env["XDG_CACHE_HOME"] = str(workspace.path / "cache")  # the run names its entries
    workspace.start_job()
    if workspace.release in (THIRD, FOURTH, FIFTH, SIXTH, SEVENTH):
        workspace.wait_for(lambda: holds_episodes(workspace))
        (workspace.path / "hold").unlink()
    else:
        workspace.wait_for((workspace.run / "rollouts/6.safetensors").exists)
    if workspace.release in (FOURTH, FIFTH, SIXTH, SEVENTH):
        workspace.wait_for(lambda: has_uploaded(workspace, step=4))
    workspace.supervisor().kill()
    workspace.job.wait()
    workspace.wait_for_session("kept")
    shutil.copytree(workspace.sessions / "released", workspace.path / "session", ignore=LOCAL)
    archive(workspace, ".", "killed_run")


def holds_episodes(workspace):
    """Whether each of the 16 episodes of step 6 has been accepted or is held in its second turn."""
    held = sum(turn["held"] for turn in read_lines(workspace.path / "turns.jsonl"))
    accepted = "SELECT id FROM groups WHERE state = 'accepted'"
    return held and held + 4 * len(edit_journal(workspace.path, accepted)) == 16


def has_uploaded(workspace, step):
    events = read_lines(workspace.run / "events.jsonl")
    return any(
        (e["kind"], e.get("phase"), e.get("step")) == ("mirror", "hold", step) for e in events
    )


def write_inputs(workspace):
    if workspace.release in (FIFTH, SIXTH, SEVENTH):
        files = "script_job" if workspace.release is FIFTH else "settings_job"
        shutil.copytree(Path(__file__).with_name(files), workspace.path, dirs_exist_ok=True)
        (workspace.path / "hold").touch()
        write_vision_model(workspace.path / "model")
        write_pictured_rows(workspace.path)
        if workspace.release is SEVENTH:
            upgrade_job_file(workspace.path)
        return
    if workspace.release is FIRST:
        shutil.copy(FIRST.folder / "configs/rl_ft_debug.toml", workspace.path / "job.toml")
        return
    shutil.copytree(Path(__file__).with_name("data_job"), workspace.path, dirs_exist_ok=True)
    if workspace.release is THIRD:
        shutil.copytree(Path(__file__).with_name("episode_job"), workspace.path, dirs_exist_ok=True)
        (workspace.path / "reward.py").unlink()
        (workspace.path / "hold").touch()
    if workspace.release is FOURTH:
        from torchtitan_rl_ft.models.tiny import TinySpec, make_tiny_model

        shutil.copytree(Path(__file__).with_name("agent_job"), workspace.path, dirs_exist_ok=True)
        (workspace.path / "hold").touch()
        for seed, name in enumerate(("model", "teacher")):
            make_tiny_model(workspace.path / name, seed, TinySpec(layers=1, intermediate_size=64))
    else:
        with tempfile.TemporaryDirectory() as folder:
            shutil.move(unpack(Path(folder)) / "model", workspace.path)
    (workspace.path / "model/chat_template.jinja").write_text(CHAT_TEMPLATE)


def write_vision_model(folder):
    from vision_models import make_vision_model
    from wrapped_models import CONFIGS

    sizes = {"hidden_size": 32, "intermediate_size": 32, "num_hidden_layers": 1}
    heads = {"num_attention_heads": 2, "num_key_value_heads": 1, "max_position_embeddings": 4096}
    tower = {"depth": 1, "fullatt_block_indexes": [0], "intermediate_size": 16}
    tower = CONFIGS["qwen2_5_vl"]["vision_config"] | tower | {"out_hidden_size": 32}
    make_vision_model(folder, "qwen2_5_vl", **sizes, **heads, vision_config=tower)


def write_pictured_rows(folder):
    """The questions of data_job/, each with an image and a mask of its own colour."""
    (folder / "pictures").mkdir()
    with open(folder / "rows.jsonl", "w") as rows:
        for i, old in enumerate(read_lines(Path(__file__).with_name("data_job") / "data.jsonl")):
            row = {"prompt": f"{i}: sort {old['prompt'][-1]['content']}", "answer": old["answer"]}
            for name, red in {"image": 10 * i, "mask": 255 - i}.items():
                row[name] = f"pictures/{name}-{i}.png"
                Image.new("RGB", (16 + i, 24), (red, 90, 200)).save(folder / row[name])
            rows.write(json.dumps(row) + "\n")


def archive(workspace, part, name):
    """Store a part of the workspace without logs, caches, keys, paths or the host name."""
    checkouts = Path(torchtitan_rl_ft.__file__).parents[1], Path(__file__).parents[2]
    installed = sys.prefix, sys.base_prefix, *map(str, checkouts)
    code, release = "|".join(map(re.escape, installed)), workspace.release
    with tempfile.TemporaryDirectory() as temporary:
        folder = shutil.copytree(workspace.path, Path(temporary, "copy"), ignore=LOCAL)
        relocate(folder, release, (str(workspace.path), socket.gethostname()), PLACEHOLDERS)
        for copy in copies_of_the_run(folder):
            rewrite(copy, lambda text: re.sub(r'("(?:admin|api)_key": ")[^"]+', r"\1removed", text))
            rewrite(copy, lambda text: re.sub(code, "/INSTALLED", text))
            relocate_origins(copy, str(workspace.path), PLACEHOLDERS[0])
            edit_journal(copy, "VACUUM")
        for file in folder.glob("run/inputs/*/objects/*.pickle"):  # strings must keep their length
            paths = f"{code}|{re.escape(str(workspace.path))}".encode()
            file.write_bytes(re.sub(paths, lambda path: b"/" * len(path[0]), file.read_bytes()))
        with tarfile.open(release.folder / f"{name}.tar.xz", "w:xz") as tar:
            tar.add(folder / part, part, filter=without_owner)


def relocate_origins(folder, old, new):
    """A stored prompt names the file of its row."""
    edit_journal(folder, "UPDATE groups SET prompt = replace(prompt, ?, ?)", old, new)
    for dump in folder.glob("run/rollouts/*.safetensors"):
        padded = new + r"\1" + " " * (len(old) - len(new))  # its JSON must keep its length
        dump.write_bytes(re.sub(f'{old}([^"]*")'.encode(), padded.encode(), dump.read_bytes()))


def without_owner(member):
    return member.replace(uid=0, gid=0, uname="", gname="", deep=False)


def record_cluster(workspace):
    record_cluster_plan(workspace.release)
    record_nodes(workspace.release)


def record_cluster_plan(release):
    from torchtitan_rl_ft.base.run_folder import RunFolder
    from torchtitan_rl_ft.config.planning.cluster_plan import ClusterPlan

    ClusterPlan(
        head_address="127.0.0.1",
        resource="GPU",
        nodes_per_group=2,
        nodes={"trainer-0": ["node1", "node2"], "engine-0": ["node2"]},
        left_out=["engine-1"],
        node_ids=["id1", "id2"],
    ).write(RunFolder(release.folder))


def record_nodes(release):
    """Every kind of entry. A node has the name of its last one."""
    from torchtitan_rl_ft.base.run_folder import RunFolder
    from torchtitan_rl_ft.supervisor.launchers.node_record import Entry, NodeRecord

    record, times_s = NodeRecord(RunFolder(release.folder)), itertools.count(1.7e9, 60)
    record.path.unlink(missing_ok=True)
    avoided = ("fault fault fault", "wrong", "slow", "unhealthy")
    for kinds in map(str.split, (*avoided, "wrong cleared", "slow fast", "unhealthy healthy")):
        for kind in kinds:
            record.add(Entry(f"node-{kinds[-1]}", kind, next(times_s), "engine-0", "a cause", 2))
    if release is not FOURTH:  # which counted no errors of parts
        for n, kind in enumerate(("error", "replaced", "error", "settled", "error", "error")):
            record.add(Entry("", kind, next(times_s), "trainer-0", "a cause", incident=str(n)))
        record.add(Entry("", "opinion", next(times_s), "trainer-0", batch="b98f2403", norm=1e9))
    record.sync()


def record_completed_mirror(workspace):
    resume(workspace.restore())
    archive(workspace, "mirror", "completed_mirror")


if __name__ == "__main__":
    parts = {
        "run": record_run,
        "cluster": record_cluster,
        "completed_mirror": record_completed_mirror,
    }
    chosen = {release.commit: release for release in RELEASES}[sys.argv[1]]
    for part in sys.argv[2:]:
        with tempfile.TemporaryDirectory() as folder, Workspace(Path(folder), chosen) as workspace:
            workspace.words = workspace.release.job
            parts[part](workspace)
