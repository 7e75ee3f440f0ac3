"""An engine's radix cache: sequences share the memory of their common prefix."""

from __future__ import annotations

from array import array
from collections.abc import Iterator
from dataclasses import dataclass, field

import numpy as np


@dataclass(eq=False)
class Node:
    tokens: array[int]
    parent: Node | None
    end: int
    """The length of the prefix that ends with these tokens."""
    users: int = 0
    children: dict[int, Node] = field(default_factory=dict)  # by first token

    def path(self) -> Iterator[Node]:
        """This node and its ancestors, without the root."""
        node = self
        while node.parent is not None:
            yield node
            node = node.parent


class PrefixCache:
    def __init__(self) -> None:
        self._root = Node(array("i"), None, 0)
        self._unused: dict[Node, None] = {}  # least recently used first, so children before parents
        self.tokens = self.locked_tokens = 0

    def lock(self, tokens: array[int]) -> Node:
        """Find the longest cached prefix of `tokens`, and keep it until `unlock`."""
        node = self._root
        while node.end < len(tokens) and (child := node.children.get(tokens[node.end])):
            own = tokens[node.end : child.end]
            node = child if own == child.tokens else self._split(node, child, own)
        for part in node.path():
            if not part.users:
                self._unused.pop(part, None)
                self.locked_tokens += len(part.tokens)
            part.users += 1
        return node

    def unlock(self, node: Node) -> None:
        for part in node.path():
            part.users -= 1
            if not part.users:
                self._unused[part] = None
                self.locked_tokens -= len(part.tokens)

    def add(self, tokens: array[int]) -> Node:
        """Like `lock`, but also cache the rest of `tokens`."""
        node = self.lock(tokens)
        if not (rest := tokens[node.end :]):
            return node
        leaf = node.children[rest[0]] = Node(rest, node, len(tokens), users=1)
        self.tokens += len(rest)
        self.locked_tokens += len(rest)
        return leaf

    def evict_to(self, tokens: int) -> None:
        while self.tokens > tokens and self._unused:
            node = next(iter(self._unused))
            assert node.parent is not None
            del self._unused[node], node.parent.children[node.tokens[0]]
            self.tokens -= len(node.tokens)

    def _split(self, parent: Node, child: Node, own: array[int]) -> Node:
        """Give the tokens that `child` shares with `own` a node of their own."""
        differences = np.flatnonzero(np.not_equal(own, child.tokens[: len(own)]))
        n = int(differences[0]) if len(differences) else len(own)
        shared = Node(own[:n], parent, parent.end + n, child.users, {child.tokens[n]: child})
        child.tokens, child.parent, parent.children[own[0]] = child.tokens[n:], shared, shared
        return shared
