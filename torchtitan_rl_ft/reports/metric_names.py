"""The Prometheus and OpenTelemetry names of the keys of `metrics.jsonl`."""

from __future__ import annotations

import functools
import re
import zlib
from collections.abc import Iterable

PREFIX = "rl_ft_"


@functools.lru_cache(maxsize=1024)
def exported_name(key: str) -> str:
    """For example, `time/step_s` becomes `rl_ft_time_step_seconds`."""
    name = re.sub(r"[^a-zA-Z0-9_]", "_", key)
    return PREFIX + re.sub(r"_s$", "_seconds", name)


class MetricNames:
    """Gives each key its own name. Of keys with one `exported_name`, the first keeps that name,
    and the others get a checksum of the key appended."""

    def __init__(self, earlier_keys: Iterable[str] = ()) -> None:
        self._owners: dict[str, str] = {}
        for key in earlier_keys:
            self.of(key)

    def of(self, key: str) -> str:
        name = exported_name(key)
        while self._owners.setdefault(name, key) != key:
            name += f"_{zlib.crc32(key.encode(errors='surrogatepass')):08x}"
        return name
