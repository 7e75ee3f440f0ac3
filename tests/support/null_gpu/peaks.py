"""The stored peaks of traced plans, against which the memory estimate is tested.

    python -m null_gpu.peaks [--all]

Each line of peaks.txt has the MiB that the allocator reserved, and the case. The command traces the
lines that have 0, or all of them. Cases set their layouts, which thus do not follow the estimate.
"""

import sys
from pathlib import Path

from null_gpu.trace import Case, trace

FILE = Path(__file__).with_suffix(".txt")
MANUAL = "--job.layout=manual --fault_tolerance.enable=true"


def stored():
    """MiB by the text of each case."""
    lines = (line.split(maxsplit=1) for line in FILE.read_text().splitlines())
    return {text: int(mib) for mib, text in lines}


def case_of(text):
    return Case(text if ".toml" in text else f"{text} {MANUAL}")


def traced(texts, trace=trace):
    peaks = {}
    for text, found in zip(texts, trace(list(map(case_of, texts)), workers=2), strict=True):
        assert not found.error, f"{text}: {found.error}"
        peaks[text] = (found.traced - found.outside) >> 20
    return peaks


if __name__ == "__main__":
    peaks = stored()
    peaks |= traced([text for text, mib in peaks.items() if not mib or "--all" in sys.argv])
    FILE.write_text("".join(f"{mib:5} {text}\n" for text, mib in peaks.items()))
