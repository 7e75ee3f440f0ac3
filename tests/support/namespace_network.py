"""The network of `namespace_host.Host`s: one bridge without an uplink, in a namespace of its own.

Faults are injected at the bridge, so a host notices only that packets do not arrive.
"""

from __future__ import annotations

import itertools
import json
import re
import subprocess
from collections.abc import Iterable
from pathlib import Path

from namespace_host import Host

SUBNET = "10.77.0"
INTERFACE = "eth0"


class Network:
    """It exists until `close`, or until the test process ends."""

    def __init__(self) -> None:
        self._holder = subprocess.Popen(
            ["unshare", "--net", "sh", "-c", "echo; exec cat"],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            start_new_session=True,
        )
        assert self._holder.stdout.readline(), "no network namespace; see standard error"
        self._numbers = itertools.count()
        self._ports: dict[Host, str] = {}
        self._known: set[str] = set()
        self._foreign: list[str] = []  # of hosts that were unplugged
        self._ip(
            "link add name br0 type bridge", "link set br0 addrgenmode none", "link set br0 up"
        )
        self._nft(
            "add table bridge faults",
            "add chain bridge faults drops { type filter hook forward priority 0; }",
            "add set bridge faults asked { type ipv4_addr . ipv4_addr; flags dynamic; }",
            "add chain bridge faults watch { type filter hook prerouting priority 0; }",
            "add rule bridge faults watch add @asked { arp saddr ip . arp daddr ip }",
        )

    def close(self) -> None:
        self._holder.communicate()

    def plug(self, host: Host) -> None:
        """Connect a host. Its only route is the one to the subnet."""
        port = self._ports[host] = f"port{next(self._numbers)}"
        self._known.add(host.address)
        # A host that comes back keeps its hardware address, which the others have cached.
        mac = f"02:00:00:00:00:{int(host.address.rpartition('.')[2]):02x}"
        self._ip(
            f"link add name {port} type veth"
            f" peer name {INTERFACE} address {mac} netns {host.init_pid}",
            f"link set {port} addrgenmode none",
            f"link set {port} master br0 up",
        )
        self._ip(
            "link set lo up",
            f"link set {INTERFACE} addrgenmode none",
            f"address add {host.address}/24 dev {INTERFACE}",
            f"link set {INTERFACE} up",
            pid=host.init_pid,
        )

    def unplug(self, host: Host) -> None:
        """Disconnect a host for good."""
        if port := self._ports.pop(host, None):
            self._foreign += _unroutable(host)
            self._ip(f"link set {port} nomaster")

    def limit(self, host: Host, mbit_per_s: float | None) -> None:
        """Limit each direction of a host's link. None lifts the limit."""
        queue = f"tbf rate {mbit_per_s}mbit burst 256kb latency 50ms" if mbit_per_s else "pfifo"
        for device, pid in ((self._ports[host], None), (INTERFACE, host.init_pid)):
            self._run("tc", "qdisc", "replace", "dev", device, "root", *queue.split(), pid=pid)

    def traffic(self, host: Host) -> int:
        """The bytes that have crossed a host's link, in both directions."""
        table = Path(f"/proc/{host.init_pid}/net/dev").read_text()
        counters = table.partition(f"{INTERFACE}:")[2].split()
        return int(counters[0]) + int(counters[8])

    # Faults, which last until `heal` ----------------------------------------------------

    def cut(self, host: Host) -> None:
        """Drop every packet from and to `host`."""
        self.drop(source=host)
        self.drop(target=host)

    def separate(self, one: Host, other: Host) -> None:
        """Drop every packet between two hosts. Both still reach the rest."""
        self.drop(source=one, target=other)
        self.drop(source=other, target=one)

    def drop(
        self,
        source: Host | None = None,
        target: Host | None = None,
        *,
        ports: int | Iterable[int] | str | None = None,
        percent: int = 100,
    ) -> None:
        """Drop packets in one direction; None means any host. `ports` limits it to TCP ports of
        the target: a number, several, or a range such as "20000-30000"."""
        rule = ["add rule bridge faults drops ether type ip"]
        if source:
            rule.append(f"ip saddr {source.address}")
        if target:
            rule.append(f"ip daddr {target.address}")
        if ports is not None:
            listed = [ports] if isinstance(ports, int | str) else ports
            rule.append(f"tcp dport {{ {', '.join(map(str, listed))} }}")
        if percent < 100:
            rule.append(f"numgen random mod 100 < {percent}")
        self._nft(" ".join([*rule, "drop"]))

    def close_ports(self, source: Host, target: Host, ports: str) -> None:
        """Let no connection open to these ports, as a stateful firewall does. `drop` would also hit
        the replies to a connection of the target whose source port happens to be among them."""
        self._nft(
            f"add rule bridge faults drops ip saddr {source.address} ip daddr {target.address}"
            f" tcp dport {ports} tcp flags & (syn | ack) == syn drop"
        )

    def heal(self) -> None:
        self._nft("flush chain bridge faults drops")

    # Foreign addresses ------------------------------------------------------------------

    def foreign_attempts(self) -> list[str]:
        """Every attempt so far to reach an address that is no host's. An address outside the
        subnet has no route, which the kernel counts, even for a UDP connect without a packet. One
        inside the subnet is asked for by ARP."""
        found = self._foreign + [line for host in self._ports for line in _unroutable(host)]
        listed = json.loads(self._run("nft", "--json", "list set bridge faults asked"))
        for element in listed["nftables"][-1]["set"].get("elem", []):
            source, target = element["concat"]
            if target not in self._known:
                found.append(f"{source} asked for {target}")
        return found

    def _ip(self, *commands: str, pid: int | None = None) -> None:
        self._run("ip", "-batch", "-", text="\n".join(commands), pid=pid)

    def _nft(self, *commands: str) -> None:
        self._run("nft", "--file", "-", text="\n".join(commands) + "\n")

    def _run(self, *command: str, text: str = "", pid: int | None = None) -> str:
        enter = ["nsenter", f"--target={pid or self._holder.pid}", "--net"]
        done = subprocess.run([*enter, *command], input=text, capture_output=True, text=True)
        assert done.returncode == 0, f"{command} {text}\n{done.stderr}"
        return done.stdout


def _unroutable(host: Host) -> list[str]:
    counters = Path(f"/proc/{host.init_pid}/net")
    names, values = (line.split() for line in (counters / "snmp").read_text().splitlines()[:2])
    counts = {"IPv4": int(values[names.index("OutNoRoutes")])}
    if (counters / "snmp6").exists():
        counts["IPv6"] = int(
            re.findall(r"Ip6OutNoRoutes\s+(\d+)", (counters / "snmp6").read_text())[0]
        )
    return [
        f"{host.name} tried {n} times to reach a foreign {v} address"
        for v, n in counts.items()
        if n
    ]
