"""Epochs fence the trainers that the supervisor has given up on.

Each start of a trainer on another node gets a new epoch, and sends it with every request. The
supervisor revokes the epoch before it starts a replacement. A process that returns after a freeze
or a partition is then refused, however long it was away.

A valid epoch is a symbolic link on the supervisor's host that names the supervisor, so all epochs
of a job end with it. On a volume without links, it is a file with the same text. Hosts may share
the folder of the epochs, so an epoch ends in a tag of the host on which its pid has a meaning.
"""

from __future__ import annotations

import hashlib
import os
import secrets
import socket
from pathlib import Path

from torchtitan_rl_ft.base.files import read_note, write_note
from torchtitan_rl_ft.base.home import state_home
from torchtitan_rl_ft.base.run_folder import ProcessId

EPOCH_ENV = "TORCHTITAN_RL_FT_EPOCH"
EPOCH_HEADER = "X-Torchtitan-Epoch"


def grant() -> str:
    """Create an epoch that lasts until `revoke` or the exit of this process. Raises OSError."""
    _folder().mkdir(parents=True, exist_ok=True, mode=0o700)
    tag = _host_tag()
    for link in _folder().glob(f"*{tag}"):
        if not is_valid(link.name):  # its supervisor was killed
            revoke(link.name)
    epoch, me = secrets.token_hex(8) + tag, ProcessId.current()
    write_note(_folder() / epoch, f"{me.pid} {me.start_time}")
    return epoch


def revoke(epoch: str) -> None:
    (_folder() / epoch).unlink(missing_ok=True)


def is_valid(epoch: str) -> bool:
    if not epoch.isalnum():  # it comes from a request, and becomes a file name
        return False
    try:
        pid, start_time = read_note(_folder() / epoch).split()
        return ProcessId(int(pid), float(start_time)).alive()
    except (OSError, ValueError):
        return False


def own_headers() -> dict[str, str]:
    """The headers with which this process presents its epoch, if it has one."""
    epoch = os.environ.get(EPOCH_ENV)
    return {EPOCH_HEADER: epoch} if epoch else {}


def _host_tag() -> str:
    """Containers can have the same host name and different pids."""
    host = f"{socket.gethostname()} {os.readlink('/proc/self/ns/pid')}"
    return hashlib.sha256(os.fsencode(host)).hexdigest()[:8]


def _folder() -> Path:
    return state_home() / "epochs"
