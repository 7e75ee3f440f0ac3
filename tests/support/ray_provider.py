"""A stand-in for Ray's autoscaler and its cloud: it reads the real request, and boots hosts."""

from __future__ import annotations

import json

from namespace_host import Host
from ray_hosts import GCS_ADDRESS, RayHosts


class Provider:
    """Its machines have `gpus` logical GPUs. It acts only when the test calls `provide`."""

    def __init__(self, hosts: RayHosts, gpus: int) -> None:
        self._hosts, self._gpus = hosts, gpus

    def demand(self) -> list[int]:
        """The GPUs of each requested bundle, largest first."""
        return sorted((int(b["GPU"]) for b in self._hosts.head.call(_bundles)), reverse=True)

    def provide(self) -> list[Host]:
        """Add hosts until the bundles would fit on all hosts if those were empty."""
        free: list[int] = []
        for gpus in self.demand():
            assert gpus <= self._gpus, "no machine can hold this bundle"
            if max(free, default=0) < gpus:
                free.append(self._gpus)
            free[free.index(max(free))] -= gpus
        missing = len(free) - len(self._hosts.workers)
        return [self._hosts.add_worker(gpus=self._gpus) for _ in range(missing)]


def _bundles() -> list[dict[str, float]]:
    """Runs on the head, and looks where the cluster's version of the autoscaler does."""
    from ray._private.ray_constants import AUTOSCALER_RESOURCE_REQUEST_CHANNEL
    from ray._raylet import GcsClient
    from ray.autoscaler.v2.sdk import get_cluster_resource_state
    from ray.autoscaler.v2.utils import is_autoscaler_v2

    client = GcsClient(address=GCS_ADDRESS)
    if not is_autoscaler_v2(gcs_client=client):
        return json.loads(client.internal_kv_get(AUTOSCALER_RESOURCE_REQUEST_CHANNEL, None) or "[]")
    return [
        dict(group.request.resources_bundle)
        for constraint in get_cluster_resource_state(client).cluster_resource_constraints
        for group in constraint.resource_requests
        for _ in range(group.count)
    ]
