"""Messages for the user that are not a command's output."""

import sys


def say(line: str) -> None:
    print(f"torchtitan: {line}", file=sys.stderr, flush=True)
