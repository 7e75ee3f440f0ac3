"""How a job treats its data and its agents, where a stored run may have begun otherwise.

The defaults are the policies of every new run. `job/upgrade/` has the others.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any, Literal


@dataclass(frozen=True)
class DataPolicy:
    """The rules by which files become prompts. Its `repr` is part of a scan's key in the cache."""

    checks_files: bool = True
    """Refuse a glob that mixes splits, and a folder that lacks files."""

    checks_task: bool = True
    """Refuse data and keys that would give the model an incomplete task, or show it the answer."""

    skips_refused_rows: bool = False
    """Leave out the rows that the chat template refuses, even without `data.skip_bad_rows`."""

    compares_replies: bool = True
    """Consider the reply that ends a row's messages as its answer, even if a column has one."""

    has_begun: bool = False
    """Some run has trained on this data, even if the job's folder does not hold it."""

    layout_finder: Any = field(default=None, repr=False)
    """A subclass that replaces `LayoutFinder`."""

    training_rows: Callable[..., tuple[Any, list[str]]] | None = field(default=None, repr=False)
    """Replaces `data.same_question`. Returns the rows to train on, and warnings."""


@dataclass(frozen=True)
class AgentPolicy:
    """The rules by which an agent's requests are answered."""

    serves: bool = True
    """Give a request the tokens and the errors that a server would. Otherwise keep the thinking,
    escape and cut all messages, and end the episode when a conversation is full."""

    reads_parameters: bool = True
    """Honor or refuse a request's parameters. Otherwise ignore those that the job does not know,
    `max_tokens`, and a `model` that names no group."""

    limit_reward: Literal["lowest"] | None = None
    """Without `environment.error_reward`, the reward of an agent that fails at a limit."""
