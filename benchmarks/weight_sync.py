"""How fast weights move between the weight servers of one host, over UCX.

    python -m benchmarks.weight_sync [--megabytes 1 16 64 256 1024] [--receivers 1 2 4 8]
        [--repeats 7] [--memory-folder /dev/shm] [--huge-folder DIR] [--quick] [--verify]
        [--out FILE]

One trainer rank writes a version into its weight server. 1 to 8 other servers get it from there
and from each other, and verify every byte. A hop is the time to one receiver, including serving's
request. The baselines verify nothing: memcpy, bare NIXL, a TCP socket, gloo's broadcast, a file on
disk, and torchft's HTTP transport. The hops and the socket take turns, so that both see the same
load. These are loopback figures: a network changes what is fastest, and with few cores many
receivers compete for the CPU.

--quick runs 64 MB with 1 and 2 receivers. Sizes that do not fit into memory are left out.
--huge-folder names a tmpfs with huge pages (`mount -t tmpfs -o huge=within_size`) for one more row.
The plot is saved beside FILE.

Aims, at the largest size: a hop is no slower than a socket, N receivers take at most 1 + log2(N)
times as long as one, and the trainer stalls for at most half as long as with the disk.
"""

from __future__ import annotations

import itertools
import math
import statistics
import sys
import tempfile
import time
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Any

import psutil
import torch

from benchmarks.common.weight_paths import bare, crew, plot, references, servers
from benchmarks.common.weight_paths.crew import Sample
from benchmarks.report import Aim, aims_json, finish, options, store

from torchtitan_rl_ft.config.sections.weights import WeightsSection
from torchtitan_rl_ft.models.tiny import make_tiny_model
from torchtitan_rl_ft.trainer.group_link import GroupLink
from torchtitan_rl_ft.trainer.publishing.folders import write_folder
from torchtitan_rl_ft.version import Version
from torchtitan_rl_ft.weights.shards import plan_of

HOP, TCP_HOP, HUGE_HOP = "weight servers", "weight servers, tcp", "weight servers, huge pages"
BARE, TCP_BARE = "bare library", "bare library, tcp"
RATIOS = {
    "hop_to_memcpy": (HOP, "memcpy", None),
    "hop_of_huge_pages_to_memcpy": (HUGE_HOP, "memcpy", None),
    "hop_to_bare_library": (HOP, BARE, None),
    "hop_to_socket": (HOP, "socket", 1.0),
    "tcp_hop_to_socket": (TCP_HOP, "socket", 1.0),
    "tcp_hop_to_bare_library": (TCP_HOP, TCP_BARE, None),
}
"""Name -> a way, its baseline, and the aim for the ratio of their speeds, if it has one."""

TENSOR_BYTES = 4 << 20
HELD = 2
"""Versions in each weight server."""

Rows = dict[tuple[str, int, int], Sample]
"""Median by way, megabytes, receivers."""


def tensors_of(nbytes: int) -> dict[str, torch.Tensor]:
    """Layers as large as those of a small model."""
    count = max(1, nbytes // TENSOR_BYTES)
    each = nbytes // count // 2
    return {f"layer.{i:04d}": torch.randn(each // 1024, 1024).bfloat16() for i in range(count)}


def fits(nbytes: int, receivers: int) -> bool:
    """Whether the servers, the socket's buffers and the trainer leave a quarter free."""
    needed = nbytes * ((HELD + 1) * (receivers + 1) + 1)
    return needed < 0.75 * psutil.virtual_memory().available


def other_ways(nbytes: int, receivers: int, folder: Path) -> dict[str, Callable[[], crew.Way]]:
    return {
        "gloo broadcast": lambda: references.Gloo(nbytes, receivers),
        "disk": lambda: references.Disk(nbytes, folder),
        "torchft HTTP": lambda: references.TorchftHttp(nbytes),
    }


def disk_stall_s(tensors: dict[str, torch.Tensor], folder: Path, repeats: int) -> list[float]:
    """What a trainer waits for when it writes a policy folder: hashed and durable."""
    assets = make_tiny_model(folder / "assets", 0)
    link, took = GroupLink(), []
    plan = plan_of(tensors, 0, link.gather)
    for step in range(repeats):
        began = time.monotonic()
        write_folder(
            link,
            plan,
            tensors,
            Version(step, ""),
            target=folder / f"policy-{step % 2}",
            assets=assets,
            buffer_bytes=1 << 28,
        )
        took.append(time.monotonic() - began)
    return took


def against_socket(
    folder: Path,
    ways: dict[str, WeightsSection],
    tensors: dict[str, torch.Tensor],
    receivers: int,
    repeats: int,
) -> tuple[dict[str, Sample], list[float]]:
    """The medians of `ways` and of the socket, and the trainer's stalls."""
    nbytes = sum(tensor.nbytes for tensor in tensors.values())
    samples: dict[str, list[Sample]] = {name: [] for name in ("socket", *ways)}
    stalls = []
    with crew.running(references.Socket(nbytes, receivers), receivers) as send:
        for name, weights in ways.items():
            with servers.running(folder, weights, tensors, receivers) as publish_one:
                for _ in range(repeats):
                    samples[name].append((published := publish_one()).spread)
                    samples["socket"].append(send())
                    stalls.append(published.stall_s)
    return {name: crew.median(found) for name, found in samples.items()}, stalls


def measure(
    megabytes: list[int],
    receivers: list[int],
    repeats: int,
    memory_folder: str,
    huge_folder: str | None,
) -> tuple[Rows, dict[str, Any], list[str]]:
    """The medians, the stalls in seconds at the largest size, and what was left out."""
    rows: Rows = {}
    stalls: dict[str, Any] = {}
    left_out = []
    usual = WeightsSection(memory_folder=memory_folder)
    ways = {HOP: usual, TCP_HOP: replace(usual, ucx_tls="tcp")}
    if huge_folder is not None:
        ways[HUGE_HOP] = replace(usual, memory_folder=huge_folder)
    for size, n in itertools.product(megabytes, receivers):
        if not fits(nbytes := size << 20, n):
            left_out.append(f"{size} MB to {n} receivers: not enough memory")
            continue
        with tempfile.TemporaryDirectory(dir=".") as temp:  # /tmp may not be a disk
            folder, tensors = Path(temp).resolve(), tensors_of(nbytes)
            found, stall_s = against_socket(folder, ways, tensors, n, repeats)
            for name, make in other_ways(nbytes, n, folder).items():
                with crew.running(make(), n) as send:
                    found[name] = crew.median([send() for _ in range(min(repeats, 3))])
            if n == receivers[0]:
                rows["memcpy", size, 1] = crew.median(references.memcpy(nbytes, repeats))
                for name, way in ((BARE, HOP), (TCP_BARE, TCP_HOP)):
                    rows[name, size, 1] = crew.median(bare.bare(nbytes, ways[way], repeats))
                disk_s = disk_stall_s(tensors, folder, min(repeats, 3))
                stalls = {"megabytes": size, "trials_s": [stall_s, disk_s]}
                stalls |= {
                    "memory_s": statistics.fmean(stall_s),
                    "disk_s": statistics.fmean(disk_s),
                }
        for name, sample in found.items():
            rows[name, size, n] = sample
            show(name, size, n, sample)
    return rows, stalls, left_out


def show(name: str, size: int, n: int, sample: Sample) -> None:
    speed = size * 2**20 / sample.all_s / 1e9
    print(
        f"{name:30} {size:5} MB to {n}: first {sample.first_s:7.4f} s, all {sample.all_s:7.4f} s "
        f"({speed:.2f} GB/s to each)",
        flush=True,
    )


def ratio(rows: Rows, size: int, way: str, of: str) -> float | None:
    """Speed of `way` to one receiver as a multiple of that of `of`; None: one was not measured."""
    if (way, size, 1) not in rows or (of, size, 1) not in rows:
        return None
    return rows[of, size, 1].all_s / rows[way, size, 1].all_s


def ratios(rows: Rows) -> dict[str, Any]:
    """Of one hop, by size."""
    cells = []
    for size in sorted({s for _, s, _ in rows}):
        found = [ratio(rows, size, way, of) for way, of, _ in RATIOS.values()]
        if any(x is not None for x in found):
            cells.append([str(size), *("" if x is None else f"{x:.2f}" for x in found)])
    head = ["MB", *(name.replace("_", " ") for name in RATIOS)]
    return {"title": "Speed of one hop as a multiple, by size", "head": head, "rows": cells}


def aims_of(rows: Rows, stalls: dict[str, Any]) -> dict[str, Aim]:
    found = {"stall_to_disk": Aim.ratio(*stalls["trials_s"], 0.5)}
    for name, (way, of, aim) in RATIOS.items():
        sizes = [s for _, s, _ in rows if ratio(rows, s, way, of) is not None]
        if aim and sizes:
            trials_s = (rows[each, max(sizes), 1].trials_s for each in (of, way))
            found[name] = Aim.ratio(*trials_s, aim, at_most=False)
    both = {(n, s) for name, s, n in rows if name == HOP and (HOP, s, 1) in rows}
    most, of = max(both, default=(1, 0))
    if most > 1:
        trials_s = (rows[HOP, of, n].trials_s for n in (most, 1))
        found[f"{most}_receivers_to_one"] = Aim.ratio(*trials_s, 1 + math.log2(most))
    return found


def table(rows: Rows) -> dict[str, Any]:
    cells = [
        [
            name,
            str(size),
            str(n),
            f"{s.first_s:.4f}",
            f"{s.all_s:.4f}",
            f"{size * 2**20 / s.all_s / 1e9:.2f}",
            f"{rows['memcpy', size, 1].all_s / s.all_s:.2f}",
        ]
        for (name, size, n), s in sorted(rows.items(), key=lambda item: item[0][1:])
    ]
    head = ["way", "MB", "receivers", "first, s", "all, s", "GB/s to each", "of memcpy"]
    return {"title": "Seconds until receivers have all bytes", "head": head, "rows": cells}


def main() -> int:
    parser = options(__doc__)
    parser.add_argument("--megabytes", type=int, nargs="+", default=[1, 16, 64, 256, 1024])
    parser.add_argument("--receivers", type=int, nargs="+", default=[1, 2, 4, 8])
    parser.add_argument("--repeats", type=int, default=7)
    parser.add_argument("--memory-folder", default=WeightsSection().memory_folder)
    parser.add_argument("--huge-folder")
    args = parser.parse_args()
    sizes, receivers, repeats = args.megabytes, args.receivers, args.repeats
    if args.quick:
        sizes, receivers, repeats = [64], receivers[:2], min(repeats, 5)
    rows, stalls, left_out = measure(
        sorted(sizes), sorted(receivers), repeats, args.memory_folder, args.huge_folder
    )
    for line in left_out:
        print(f"left out: {line}")
    aims = aims_of(rows, stalls)
    figures: dict[str, Any] = {"stall": stalls, "left_out": left_out}
    if args.out is not None:
        found = {"figures": figures, "tables": [ratios(rows), table(rows)], "aims": aims_json(aims)}
        store(args.out, found)
        plot.save(rows, args.out.with_suffix(".png"))
    return finish("weight_sync", figures, aims, verify=args.verify)


if __name__ == "__main__":
    sys.exit(main())
