"""What engines report about a token besides its log-prob, so that the trainer can repeat it.

The *record* of a token describes the forward pass that predicted it. Serving, the journal and the
batch carry records as arrays, and know nothing of their meaning.

    choices.py the tokens that an engine could have sampled instead
    kind.py    the base class of a kind of record
    kinds.py   the list of kinds
    rows.py    `Records`: those of one kind for some tokens

To add a kind, subclass `RecordKind` in a file of its own, and list it in `kinds.py`. Add its fields
of SGLang's messages to `serving/engines/streaming.py`, and say in `config/derived/token_records.py`
when a job needs it. The trainer reads it with `SealedBatch.records`.
"""
