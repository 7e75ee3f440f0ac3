"""The section on the speed of a mirror."""

from __future__ import annotations

from benchmarks.sections.result import Result
from benchmarks.sections.text import mean_of


def mirror_speed(r: Result) -> list[str]:
    size, trials = r.figures["bytes"], r.figures["trials"]

    def rate(key: str) -> str:
        return mean_of([size / 1e6 / trial[key] for trial in trials], ".0f")

    return [
        f"""A checkpoint of {size >> 20} MiB in four files goes to a mirror on the same disk at
        {rate("upload_s")} MB/s, and comes back at {rate("download_s")} MB/s. The upload takes
        {r.value("upload_over_copy"):.2f} of the time to verify and copy the files in turn
        ({r.verdict("upload_over_copy")}). No network or S3 client is included."""
    ]
