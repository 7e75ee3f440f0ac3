"""Ports chosen for programs that bind them later."""

from __future__ import annotations

import os
import socket
import subprocess
import sys
from pathlib import Path

from torchtitan_rl_ft.base.host import ports
from torchtitan_rl_ft.base.host.ports import LOWEST_PORT, free_of, free_port, free_ports


def test_free_ports_differ() -> None:
    assert len(set(free_ports(50))) == 50


def test_a_port_whose_owner_has_not_started_is_not_chosen_again(tmp_path, monkeypatch) -> None:
    monkeypatch.setattr(ports, "LOCAL_PORTS", tmp_path / "ip_local_port_range")
    ports.LOCAL_PORTS.write_text("32768\t60999\n")
    assert len({free_port() for _ in range(1000)}) == 1000


CHOOSERS = """
import os, pathlib, resource, sys
from torchtitan_rl_ft.base.host import ports

ports.LOCAL_PORTS = ports.CLAIMS_FILE = pathlib.Path(sys.argv[1])
resource.setrlimit(resource.RLIMIT_NOFILE, (16, 16))
ports.KEPT_CLAIMS = 300
released = ports.free_port()
ready, done = os.pipe()
if os.fork() == 0:  # it shares neither later choices nor their claims
    chosen = os.read(ready, 4096).decode().split()
    assert not {str(ports.free_port()) for _ in range(300)} & set(chosen)
    assert not ports._claim(int(chosen[0]))
    assert ports._claim(released)
    os._exit(0)
os.write(done, " ".join(str(ports.free_port()) for _ in range(300)).encode())
sys.exit(os.waitstatus_to_exitcode(os.wait()[1]))
"""


def test_a_process_claims_its_latest_choices_with_few_descriptors(tmp_path: Path) -> None:
    (local := tmp_path / "ip_local_port_range").write_text("23000\t60999\n")
    subprocess.run([sys.executable, "-c", CHOOSERS, local], check=True, timeout=60)


def test_another_program_sees_a_claim() -> None:
    port = ports.LAST_PORT + os.getpid()  # no other claim interferes
    code = f"from {ports.__name__} import _claim; print(_claim({port}))"
    assert ports._claim(port)
    assert subprocess.check_output([sys.executable, "-c", code], text=True) == "False\n"
    ports._release(port)


def test_free_ports_are_none_that_a_connection_gets(tmp_path: Path, monkeypatch) -> None:
    local = tmp_path / "ip_local_port_range"
    monkeypatch.setattr(ports, "LOCAL_PORTS", local)
    local.write_text("32768\t60999\n")
    assert all(LOWEST_PORT <= port < 32768 for port in (free_port(), *free_ports(50)))
    local.write_text("1024\t65535\n")
    assert len(set(free_ports(50))) == 50


def test_a_port_is_not_free_while_it_or_what_was_accepted_on_it_is_there() -> None:
    with socket.create_server(("127.0.0.1", 0)) as server:
        port = server.getsockname()[1]
        assert free_of([port]) == 0
        with socket.create_connection(("127.0.0.1", port)) as client:
            accepted, _ = server.accept()
            accepted.close()  # the first to close: its side lingers
            assert not client.recv(1)
    assert free_of([port]) == 0
    assert free_of(free_ports(3)) == 3
