"""Process 1 of a `namespace_host.Host`: mounts the host's private files, then waits.

Usage: namespace_init.py HOST_NAME ETC_HOSTS SHARED_FOLDER...

It prints its pid outside the host when it is ready. It exits when standard input closes, that is,
at the latest with the test process, and the kernel then ends every other process of the host.
"""

import ctypes
import os
import signal
import socket
import sys
import uuid

BIND, RECURSIVE = 0x1000, 0x4000
PRIVATE = ("/tmp", "/dev/shm", "/run")
libc = ctypes.CDLL(None, use_errno=True)


def mount(source: str, target: str, kind: str = "", flags: int = 0) -> None:
    if libc.mount(source.encode(), target.encode(), kind.encode(), ctypes.c_ulong(flags), None):
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()), target)


def replace(file: str, text: str) -> None:
    with open(own := f"/run/{os.path.basename(file)}", "w") as out:
        out.write(text)
    if os.path.exists(file):
        mount(own, file, flags=BIND)


def main(name: str, etc_hosts: str, *shared: str) -> None:
    outer_pid = os.readlink("/proc/self")
    kept = {folder: os.open(folder, os.O_PATH) for folder in sorted({*shared, "/sys/fs/cgroup"})}
    socket.sethostname(name)
    mount("proc", "/proc", "proc")
    mount("sysfs", "/sys", "sysfs")  # UCX lists the network interfaces there
    for folder in PRIVATE:
        mount("tmpfs", folder, "tmpfs")
    for folder, descriptor in kept.items():
        if folder.startswith((*PRIVATE, "/sys")):
            os.makedirs(folder, exist_ok=True)
            mount(f"/proc/self/fd/{descriptor}", folder, flags=BIND | RECURSIVE)
    replace("/etc/hosts", etc_hosts)
    replace("/etc/resolv.conf", "")
    replace("/etc/nsswitch.conf", "passwd: files\ngroup: files\nhosts: files\n")
    replace("/proc/sys/kernel/random/boot_id", f"{uuid.uuid4()}\n")
    signal.signal(signal.SIGCHLD, signal.SIG_IGN)  # the kernel reaps orphans
    print(outer_pid, flush=True)
    sys.stdin.read()


if __name__ == "__main__":
    main(*sys.argv[1:])
