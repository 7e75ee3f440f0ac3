"""Tells whether the user's code may load at a later start, or on another host.

An environment's interpreter imports this module, so it must work on Python 3.10 without libraries.
"""

from __future__ import annotations

import contextlib
import traceback
from collections.abc import Generator

from torchtitan_rl_ft.base.exit_codes import names_gpu_fault, transient_if
from torchtitan_rl_ft.config.errors import ConfigError
from torchtitan_rl_ft.task.plugins.failures import always_waits, wrapped

_HUB_CLIENTS = ("huggingface_hub.", "datasets.load")


def load_error(error: BaseException, problem: str) -> ConfigError:
    """The refusal for an `error` that the user's code has raised while it loaded."""
    return ConfigError(transient_if(may_pass(error), problem))


def may_pass(error: BaseException) -> bool:
    """Whether a GPU or the Hugging Face Hub has failed. Other services do not count, because their
    addresses may be mistyped."""
    chain = list(wrapped(error))
    text = "".join(line for e in chain for line in traceback.format_exception_only(type(e), e))
    if names_gpu_fault(text):
        return True
    if "OfflineModeIsEnabled" in text:  # `datasets` keeps only the name of this error
        return False
    return any(_is_hubs_outage(each) for each in chain if _is_from_hub(each))


def _is_from_hub(error: BaseException) -> bool:
    frames = traceback.walk_tb(error.__traceback__)
    return any(str(f.f_globals.get("__name__")).startswith(_HUB_CLIENTS) for f, _ in frames)


def _is_hubs_outage(error: BaseException) -> bool:
    try:
        from torchtitan_rl_ft.models.hub import is_outage

        return is_outage(error)
    except ImportError:  # in an environment's interpreter
        return always_waits(error) and getattr(error, "response", None) is None


class _NotLoaded(ConfigError):
    def __init__(self, problems: list[str], spec: str) -> None:
        super().__init__(problems)
        self.spec = spec


@contextlib.contextmanager
def naming(spec: str) -> Generator[None]:
    """Have a ConfigError of the block carry the spec of the plug-in that it loads."""
    try:
        yield
    except ConfigError as e:
        raise _NotLoaded(e.problems, spec) from e


def plugins_of(error: BaseException) -> list[str]:
    """The spec that `naming` has added to the error, if any."""
    return [error.spec] if isinstance(error, _NotLoaded) else []
