"""Rewrites the generated pages of the manual."""

import argparse

from manual.pages import GENERATED, ROOT

argparse.ArgumentParser(prog="python -m manual", description=__doc__).parse_args()
for name, render in GENERATED.items():
    (ROOT / name).write_text(render(), encoding="utf-8")
    print(f"wrote {name}")
