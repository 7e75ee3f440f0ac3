"""Starts the template in any interpreter: `python boot.py RUN_FOLDER`.

It imports this package by its path, so that the packages beside it stay invisible.
"""

import os
import sys


def main() -> None:
    if sys.version_info < (3, 10):  # noqa: UP036
        sys.exit("environment.python must be Python 3.10 or newer")
    here = os.path.dirname(os.path.realpath(__file__))
    sys.path[:] = [entry for entry in sys.path if entry != here]
    from importlib import util

    package = os.path.join(os.path.dirname(os.path.dirname(here)), "__init__.py")
    spec = util.spec_from_file_location("torchtitan_rl_ft", package)
    assert spec is not None and spec.loader is not None
    sys.modules[spec.name] = util.module_from_spec(spec)
    spec.loader.exec_module(sys.modules[spec.name])
    from torchtitan_rl_ft.task.environments import template

    del sys.argv[1:]  # the user's file may parse them
    template.serve()


if __name__ == "__main__":
    main()
