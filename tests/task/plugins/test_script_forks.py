"""The fork server of a script, when it has reached its limit of open files."""

import os
import socket

from torchtitan_rl_ft.task.plugins.forks import script, server


def test_a_request_that_has_lost_a_descriptor_ends_only_its_connection():
    with socket.socket(socket.AF_UNIX) as listener, socket.socket(socket.AF_UNIX) as client:
        listener.bind("")
        listener.listen()
        client.connect(listener.getsockname())
        before = set(os.listdir("/proc/self/fd"))
        server.send(client, server.FORK, [0, 1])  # the kernel drops those that do not fit
        script._Forks(listener, job=0, inheritance=None)._accept()
        assert client.recv(1) == b"" and set(os.listdir("/proc/self/fd")) <= before
