"""Applies `failing_reduce.wrap` to torchft's process groups when they are imported.

This runs in every Python process of the job, even in other environments, so it imports only the
standard library until torchft is loaded.
"""

import importlib.abc
import importlib.machinery
import importlib.util
import os
import sys

TARGET = "torchft.process_group"
HERE = os.path.dirname(os.path.abspath(__file__))


class Finder(importlib.abc.MetaPathFinder):
    """Finds the module as usual, and extends its loader to patch it."""

    def find_spec(self, name, path, target=None):
        if name != TARGET:
            return None
        sys.meta_path.remove(self)  # so that the regular finders answer the next line
        spec = importlib.util.find_spec(name)
        if spec is not None and spec.loader is not None:
            load = spec.loader.exec_module

            def exec_module(module):
                load(module)
                from torchtitan_rl_ft.chaos.failing_reduce import wrap

                wrap(module)

            spec.loader.exec_module = exec_module
        return spec


def run_next():
    """Run the `sitecustomize` that this one shadows."""
    others = [p for p in sys.path if os.path.abspath(p or ".") != HERE]
    spec = importlib.machinery.PathFinder.find_spec("sitecustomize", others)
    if spec is not None and spec.loader is not None:
        spec.loader.exec_module(importlib.util.module_from_spec(spec))


sys.meta_path.insert(0, Finder())
run_next()
