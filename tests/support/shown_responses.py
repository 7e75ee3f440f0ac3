"""Kept responses for the tests of pages, and the data in a saved page."""

import json
import math
import re

from torchtitan_rl_ft.reports.responses import step_file

HOSTILE = "<!--<script></script><img src=x onerror=\"document.title='owned'\">&amp;\u2028\ud800"
SHOWN = HOSTILE.replace("\ud800", "?")
FUNCTION = "<img src=x>"


def keep(folder, step, text, count=2, **fields):
    line = {"step": step, "origin": "rows.jsonl", "prompt": f"asked in {step}", "response": text}
    lines = [
        line | {"row": i, "reward": i, "rewards": {"right": i, FUNCTION: math.nan}} | fields
        for i in range(count)
    ]
    folder.responses.mkdir(parents=True, exist_ok=True)
    step_file(folder, step).write_text("".join(json.dumps(each) + "\n" for each in lines))


def saved_data(path):
    return json.loads(re.search('id="saved">([^<]*)</script>', path.read_text())[1])
