"""Makes the work of a tiny job last as long as that of a real one.

    stretching.prepare(job)  # before it starts; ranks of trainer_probe.py need no preparation
    with stretching.stretched(job.folder.path, compute=4, heal=20):
        ...

| work     | the seconds are added to                                    |
|----------|-------------------------------------------------------------|
| generate | each forward pass of an engine, and so to each token        |
| compute  | each pass over a rank's share, spread over its rows         |
| score    | each row of old log-probs or of the KL reference            |
| heal     | each transfer of a donor's state, spread over its tensors   |
| publish  | each version that a rank writes, spread over its tensors    |
| save     | each checkpoint that a rank writes, spread over its entries |
| restore  | each checkpoint that a rank reads, spread over its entries  |
| export   | each export that a rank writes, spread over its tensors     |

Only the pieces of the work are delayed. The job must notice by itself that they advance. Every
Python process of a job imports this file, so it needs only the standard library.
"""

import contextlib
import functools
import importlib.util
import json
import os
import pkgutil
import sys
import threading
import time
from pathlib import Path
from types import SimpleNamespace

WORKS = ("generate", "compute", "score", "heal", "publish", "save", "restore", "export")
RUN_ENV, CONSTANTS_ENV = "STRETCHED_RUN", "STRETCHED_CONSTANTS"
EVERYONE = "all"


def environment(run, python_path=""):
    """The variables with which the processes of this run folder can be stretched."""
    here = Path(__file__).parent
    paths = filter(None, (here / "stretching_site", here, python_path))
    return {RUN_ENV: str(run), "PYTHONPATH": os.pathsep.join(map(str, paths))}


def prepare(job, constants=None):
    """`constants` shortens time limits that have no key, as in {"journal.duties.LEASE_S": 8}."""
    for path in constants or ():  # a module that has moved would never be patched
        pkgutil.resolve_name(f"torchtitan_rl_ft.{path}")
    job.env[CONSTANTS_ENV] = json.dumps(constants or {})
    job.env |= environment(job.folder.path, job.env.get("PYTHONPATH"))


def stretch(run, *ranks, **seconds):
    """Set the seconds of each work, from its next piece on. `ranks`, such as "1.0" for rank 0 of
    group 1, restrict that to some trainers."""
    assert seconds.keys() <= set(WORKS), seconds
    for work, value in seconds.items():
        for rank in ranks or [EVERYONE]:
            path = _file(run, work, rank)
            path.parent.mkdir(parents=True, exist_ok=True)
            path.with_name("new").write_text(str(value))
            path.with_name("new").replace(path)


@contextlib.contextmanager
def stretched(run, *ranks, **seconds):
    stretch(run, *ranks, **seconds)
    try:
        yield
    finally:
        stretch(run, *ranks, **dict.fromkeys(seconds, 0))


def _file(run, work, rank):
    """It lies beside the run folder, which a job creates itself."""
    return Path(f"{run}.stretched", f"{work}-{rank}")


# In the job's processes ---------------------------------------------------------------------

_pieces = dict.fromkeys(WORKS, 1)
_busy_until_s = dict.fromkeys(WORKS, 0.0)  # threads take turns, so more of them are no faster
_lock = threading.Lock()


def _delay(work):
    run = os.environ.get(RUN_ENV) or os.environ["TORCHTITAN_RL_FT_RUN"]
    own = f"{os.environ.get('TORCHTITAN_RL_FT_REPLICA_ID')}.{os.environ.get('RANK')}"
    for rank in (EVERYONE, own):
        with contextlib.suppress(FileNotFoundError):
            piece_s = float(_file(run, work, rank).read_text()) / _pieces[work]
            with _lock:
                now_s = time.monotonic()
                end_s = _busy_until_s[work] = max(now_s, _busy_until_s[work]) + piece_s
            time.sleep(end_s - now_s)


def _before(owner, name, action):
    call = getattr(owner, name)

    @functools.wraps(call, updated=())
    def extended(*args, **kwargs):
        action(*args)
        return call(*args, **kwargs)

    setattr(owner, name, extended)


def _slow(owner, name, work):
    _before(owner, name, lambda *_: _delay(work))


def _count(owner, method, work, pieces_of):
    """`pieces_of` gets the first argument of the method with which the work begins."""
    _before(owner, method, lambda _, first, *rest: _pieces.update({work: len(pieces_of(first))}))


def _patch_checkpoints(module):
    _count(module._FileSystemWriter, "write_data", "save", lambda plan: plan.items)
    _slow(module, "_write_item", "save")
    _count(module.FileSystemReader, "read_data", "restore", lambda plan: plan.items)
    _slow(module.FileSystemReader, "_slice_file", "restore")


def _patch_files(module):
    """Exports and versions on disk have the same writer."""

    def work_in(folder):
        return "publish" if folder.parent.name == "weights" else "export"

    def count(_, folder, image, *rest):
        _pieces[work_in(folder)] = len(image.tensors)

    _before(module.WeightFiles, "__init__", count)
    _before(module, "_write_at", lambda path, *_: _delay(work_in(path.parent)))


def _patch_heals(module):
    """The donor is slowed, because a socket's buffer would take a whole tiny state at once."""
    send = module.StateTransport._send

    def send_slowly(transport, offer, out):
        _pieces["heal"] = len(offer.tensors)
        slow = SimpleNamespace(write=out.write)
        _slow(slow, "write", "heal")
        send(transport, offer, slow)

    module.StateTransport._send = send_slowly


def _count_rows(attempt, batch, views, *_):
    _pieces["compute"] = len(list(attempt.batcher.split(batch, views, attempt.dp.rank)))


def _set_constant(name, value, module):
    assert hasattr(module, name), f"{module.__name__} has no {name}"
    setattr(module, name, value)


_PATCHES = {
    "sglang.srt.managers.scheduler": lambda m: _slow(m.Scheduler, "run_batch", "generate"),
    "torch.distributed.checkpoint.filesystem": _patch_checkpoints,
    "torchtitan_rl_ft.weights.shard_writer": lambda m: _slow(m, "_write_chunk", "publish"),
    "torchtitan_rl_ft.trainer.publishing.uploads": lambda m: _count(
        m.Uploader, "write", "publish", list
    ),
    "torchtitan_rl_ft.trainer.publishing.weight_files": _patch_files,
    "torchtitan_rl_ft.trainer.losses.logprobs": lambda m: _slow(m, "packed_logprobs", "score"),
    "torchtitan_rl_ft.trainer.replica.state_transport": _patch_heals,
    "torchtitan_rl_ft.trainer.step.attempt": lambda m: _before(
        m.Attempt, "accumulate", _count_rows
    ),
    "torchtitan_rl_ft.trainer.rl_trainer": lambda m: _slow(
        m.RLFaultTolerantTrainer, "forward_backward", "compute"
    ),
}


def _find_spec(name, path, target=None):
    if (patch := _PATCHES.pop(name, None)) is None:
        return None
    spec = importlib.util.find_spec(name)
    load = spec.loader.exec_module
    spec.loader.exec_module = lambda module: (load(module), patch(module))
    return spec


def install():
    """Patch each module once it is imported."""
    for path, value in json.loads(os.environ.get(CONSTANTS_ENV, "{}")).items():
        module, _, name = f"torchtitan_rl_ft.{path}".rpartition(".")
        assert module not in _PATCHES, f"{module} can have only one patch"
        _PATCHES[module] = functools.partial(_set_constant, name, value)
    for name in _PATCHES.keys() & sys.modules.keys():
        _PATCHES.pop(name)(sys.modules[name])
    sys.meta_path.insert(0, SimpleNamespace(find_spec=_find_spec))
