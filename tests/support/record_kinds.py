"""Two kinds of records whose values say where they belong, and an engine's side of them.

A row has the position of its token, the token, and the number of the writer that reported it.
"""

from itertools import pairwise

import numpy as np

from torchtitan_rl_ft.models.token_records.kind import RecordKind
from torchtitan_rl_ft.models.token_records.rows import Records


class Choices(RecordKind, frozen=True):
    """Ragged, for sampled tokens."""

    name = "choices"
    dtype = np.dtype("<i4")
    bytes_per_token = 16
    most: int = 5

    def request_fields(self, first_input):
        return {"top_logprobs_num": self.most}

    def parse(self, meta, ids):
        rows = meta["output_top_logprobs"]
        return Records.ragged([*map(len, rows)], np.array(sum(rows, []), self.dtype))


class Routes(RecordKind, frozen=True):
    """Of a fixed width, also for the input."""

    name = "routes"
    covers_input = True
    dtype = np.dtype("<u2")
    bytes_per_token = 6

    def request_fields(self, first_input):
        return {"routed_experts_start_len": -1 if first_input is None else first_input - 1}

    def parse(self, meta, ids):
        return Records.fixed(np.array(meta["routed_experts"], self.dtype))


BOTH = Choices(), Routes()


def choice(position, token, writer):
    return [position, token, writer] + [0] * (token % 3)


def route(position, token, writer):
    return [position, token, writer]


def fields(body, before, new, writer, is_first):
    """What an engine adds to the message with the tokens `new`, which follow `before`."""
    found, tokens = {}, [*before, *new]
    if "top_logprobs_num" in body:
        found["output_top_logprobs"] = [choice(*t, writer) for t in enumerate(new, len(before))]
    if "routed_experts_start_len" in body:
        start = body["routed_experts_start_len"]
        first = start + 1 if is_first and start >= 0 else len(before)
        found["routed_experts"] = [route(*t, writer) for t in enumerate(tokens[first:], first)]
    return found


def rows_of(records):
    return [records.values[a:b].tolist() for a, b in pairwise(records.offsets())]


def check(batch, sample, tokens, sampled, writers):
    """Assert that a sample has the records of its `tokens`, each from its entry in `writers`."""
    facts, sampled = [*zip(range(len(tokens)), tokens, writers, strict=True)], {*sampled}
    choices = [choice(*each) if each[0] in sampled else [] for each in facts]
    assert rows_of(batch.sample_records("choices", sample)) == choices, "wrong choices"
    routes = [[], *(route(*each) for each in facts[1:])]
    assert rows_of(batch.sample_records("routes", sample)) == routes, "wrong routes"
