"""What `ray_hosts` runs on a host to start or drain its Ray node. Never run it anywhere else."""

import sys
import time


def start(address: str, *arguments: str) -> None:
    """`ray start` on the host at `address`.

    RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER=0 keeps every Ray process from finding its own address by
    connecting a socket to a public DNS server. It also makes a worker refuse to start, so this one
    process gets the flag back, together with the answer.
    """
    from ray._private import ray_constants, services

    ray_constants.ENABLE_RAY_CLUSTER = True
    services.node_ip_address_from_perspective = lambda *_: address

    from ray.scripts.scripts import cli

    cli(["start", f"--node-ip-address={address}", *arguments])


def drain(gcs_address: str, name: str, deadline_s: str) -> None:
    """Announce a preemption of the node `name`, as an autoscaler does."""
    from ray._raylet import GcsClient
    from ray.core.generated.autoscaler_pb2 import DRAIN_NODE_REASON_PREEMPTION

    client = GcsClient(address=gcs_address)
    nodes = client.get_all_node_info().values()
    (node,) = (n for n in nodes if n.node_manager_hostname == name and n.state == n.ALIVE)
    deadline_ms = int((time.time() + float(deadline_s)) * 1000)
    accepted, why_not = client.drain_node(
        node.node_id.hex(), DRAIN_NODE_REASON_PREEMPTION, "drained by a test", deadline_ms
    )
    assert accepted, why_not


if __name__ == "__main__":
    {"start": start, "drain": drain}[sys.argv[1]](*sys.argv[2:])
