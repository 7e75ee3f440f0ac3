"""Imitates the driver of a failed GPU: a process that calls it never returns, and SIGKILL cannot
end it. It keeps its memory, locks and sockets until the driver is repaired.

The driver is a FUSE server that takes each request and does not answer. It is mounted in a
namespace of its own, which other processes reach through /proc, so it leaves no mount behind.
"""

import ctypes
import os
import select
import struct
import subprocess
import sys
import tempfile

CLONE_NEWNS, MS_REC, MS_PRIVATE = 0x20000, 0x4000, 0x40000
FUSE_LOOKUP, FUSE_INIT, PARALLEL_DIROPS = 1, 26, 1 << 18


class DeadDriver:
    """Any access to a file in `folder` is a call. Skips the test without root and /dev/fuse."""

    def __init__(self):
        import pytest

        self._target = tempfile.mkdtemp(prefix="driver-")
        self._server = subprocess.Popen(
            [sys.executable, "-I", "-S", __file__, self._target],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            bufsize=0,
        )
        if self._server.stdout.readline() != b"mounted\n":
            self.repair()
            pytest.skip("cannot mount a FUSE file system")
        self.folder = f"/proc/{self._server.pid}/root{self._target}"

    def next_caller(self, timeout_s=30.0):
        """Wait for a call. Returns the id of the thread that is now stuck."""
        assert select.select([self._server.stdout], [], [], timeout_s)[0], "nobody has called"
        return int(self._server.stdout.readline())

    def repair(self):
        """Fail all calls, so that killed processes end."""
        if self._server.returncode is None:
            self._server.communicate()
            os.rmdir(self._target)

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.repair()


def serve(target):
    libc, device = ctypes.CDLL(None), os.open("/dev/fuse", os.O_RDWR)
    options = f"fd={device},rootmode=40000,user_id={os.getuid()},group_id={os.getgid()}"
    if (
        libc.unshare(CLONE_NEWNS)
        or libc.mount(None, b"/", None, MS_REC | MS_PRIVATE, None)
        or libc.mount(b"driver", target.encode(), b"fuse", 0, options.encode())
    ):
        return
    print("mounted", flush=True)
    while sys.stdin not in select.select([device, sys.stdin], [], [])[0]:
        opcode, request, thread = struct.unpack_from("4xIQ16xI", os.read(device, 1 << 17))
        if opcode == FUSE_INIT:
            body = struct.pack("4I4xI40x", 7, 26, 0, PARALLEL_DIROPS, 4096)
            os.write(device, struct.pack("IiQ", 16 + len(body), 0, request) + body)
        elif opcode == FUSE_LOOKUP:
            print(thread, flush=True)


if __name__ == "__main__":
    serve(sys.argv[1])
