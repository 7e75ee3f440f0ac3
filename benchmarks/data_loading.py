"""Time and memory to open up to 1,000,000 rows, and up to 20,000 images.

    python -m benchmarks.data_loading [--quick] [--verify] [--out FILE]

Each file is opened in a fresh process, first with an empty cache and then again, as after a
restart. Times are CPU seconds without imports. Memory is the peak of anonymous resident pages,
sampled every 10 ms. For images, it also counts the pages of mapped files.
"""

from __future__ import annotations

import json
import multiprocessing
import os
import random
import sys
import tempfile
import time
from concurrent.futures import ProcessPoolExecutor, wait
from pathlib import Path
from typing import Any

import psutil
import pyarrow.csv
import pyarrow.json
import pyarrow.parquet
from PIL import Image

from benchmarks.report import Aim, finish, options

from torchtitan_rl_ft.config.errors import ConfigError
from torchtitan_rl_ft.config.sections.data import DataSection
from torchtitan_rl_ft.data.prompt_source import DatasetSource
from torchtitan_rl_ft.models.tiny import tiny_tokenizer
from torchtitan_rl_ft.plugins.protocols import PluginContext

FORMATS = ("jsonl", "json", "csv", "parquet")
IMAGES = 2_000
"""Also with --quick: fewer images do not fill the reader's buffers, which looks like growth."""
QUESTION = (
    "A warehouse receives {0} crates on Monday and twice as many on Tuesday. On Wednesday it ships "
    "17 crates to a shop, and on Thursday the shop sends 4 of them back. How many crates are in "
    "the warehouse on Friday, if it was empty at the start of the week?"
)
ANSWER = "It receives 3 * {0} crates.\nIt ships 17 - 4 = 13 for good.\n#### {1}"


def write_files(folder: Path, rows: int) -> None:
    with open(folder / "rows.jsonl", "w") as lines, open(folder / "rows.json", "w") as array:
        for i in range(rows):
            row = {"id": i, "question": QUESTION.format(i), "answer": ANSWER.format(i, 3 * i - 13)}
            text = json.dumps(row) + "\n"
            lines.write(text)
            array.write(("," if i else "[") + text)
        array.write("]")
    table = pyarrow.json.read_json(folder / "rows.jsonl")
    pyarrow.csv.write_csv(table, folder / "rows.csv")
    pyarrow.parquet.write_table(table, folder / "rows.parquet")


def write_images(folder: Path, count: int) -> None:
    """Different files of 28 kB, beside a JSON Lines file and in one row group of a Parquet file."""
    (folder / "config.json").write_text('{"model_type": "qwen2_5_vl"}')
    (folder / "preprocessor_config.json").write_text("{}")
    rows: list[dict[str, Any]] = [
        {"question": "What is it?", "image": f"{i}.png"} for i in range(count)
    ]
    (folder / "images.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
    for i, row in enumerate(rows):
        noise = Image.frombytes("RGB", (96, 96), random.Random(i).randbytes(3 * 96 * 96))
        noise.save(path := folder / row["image"], compress_level=0)
        row["image"] = {"bytes": path.read_bytes()}
    pyarrow.parquet.write_table(pyarrow.Table.from_pylist(rows), folder / "images.parquet")


def open_source(path: Path) -> tuple[float, int | str]:
    """(CPU seconds until the first prompts, the number of rows or the refusal)."""
    context = PluginContext(0, tiny_tokenizer(), path.parent)
    start = time.process_time()
    try:
        source = DatasetSource(DataSection(path=str(path)), context, 100)
    except ConfigError as e:
        return time.process_time() - start, str(e)
    source.next(64)
    return time.process_time() - start, source.rows


def measure(path: Path) -> tuple[float, float, int | str]:
    """(CPU seconds, peak MB, result) of `open_source` in a fresh process."""
    with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as pool:
        worker = psutil.Process(pool.submit(os.getpid).result())
        future, peak = pool.submit(open_source, path), 0
        while wait([future], timeout=0.01).not_done:
            memory = worker.memory_info()
            peak = max(peak, memory.rss - memory.shared * (path.stem != "images"))
        seconds, result = future.result()
    return seconds, peak / 1e6, result


def measure_format(path: Path, rows: int) -> dict[str, Any]:
    first_s, peak_mb, found = measure(path)
    again_s, _, found_again = measure(path)
    if not found == found_again == rows:
        raise RuntimeError(f"{path}: expected {rows} rows, got {found} and {found_again}")
    result = {
        "format": path.suffix[1:],
        "rows": rows,
        "file_mb": round(path.stat().st_size / 1e6),
        "first_s": round(first_s, 3),
        "again_s": round(again_s, 3),
        "resident_mb" if path.stem == "images" else "private_mb": round(peak_mb),
    }
    print("  ".join(f"{name} {value}" for name, value in result.items()), flush=True)
    return result


def measure_refusal(folder: Path, megabytes: int) -> float:
    path = folder / "huge.jsonl"
    with open(path, "w") as f:
        f.writelines(['{"prompt": "', *["x" * 10**6] * megabytes, '"}\n'])
    seconds, _, result = measure(path)
    if "data.max_row_bytes" not in str(result):
        raise RuntimeError(f"a row of {megabytes} MB was not refused: {result}")
    return seconds


def aims_of(small: list[dict], large: list[dict]) -> dict[str, Aim]:
    """Each format is one trial."""
    growth = [b["first_s"] / a["first_s"] for a, b in zip(small, large, strict=True)]
    return {
        "time for 10 times the rows": Aim.mean(growth, 13),
        "private memory, MB": Aim(max(r["private_mb"] for r in large), 1000),
        "reopening / first opening": Aim.mean([r["again_s"] / r["first_s"] for r in large], 0.2),
    }


def measure_images() -> tuple[dict[str, Any], dict[str, Aim]]:
    results = []
    for count in (IMAGES, 10 * IMAGES):
        with tempfile.TemporaryDirectory(prefix="data-loading-") as name:
            os.environ["XDG_CACHE_HOME"] = name
            write_images(Path(name), count)
            results.append(
                [measure_format(path, count) for path in sorted(Path(name).glob("images.*"))]
            )
    small, large = results
    growth = max(b["resident_mb"] / a["resident_mb"] for a, b in zip(small, large, strict=True))
    return {"images": small + large}, {"memory for 10 times the images": Aim(growth, 1.5)}


def main() -> int:
    args = options(__doc__, quick="a tenth of the text").parse_args()
    base, huge_mb = (10_000, 20) if args.quick else (100_000, 200)
    results = []
    with tempfile.TemporaryDirectory(prefix="data-loading-") as name:
        folder = Path(name)
        os.environ["XDG_CACHE_HOME"] = name
        for rows in (base, 10 * base):
            write_files(folder, rows)
            results.append([measure_format(folder / f"rows.{f}", rows) for f in FORMATS])
        refusal_s = measure_refusal(folder, huge_mb)
    small, large = results
    images, image_aims = measure_images()
    aims = aims_of(small, large) | image_aims
    figures = {"files": small + large, "huge_row_mb": huge_mb, "refusal_s": refusal_s} | images
    return finish("data_loading", figures, aims, verify=args.verify, out=args.out)


if __name__ == "__main__":
    sys.exit(main())
