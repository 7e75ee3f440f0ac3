"""Context parallelism: several ranks compute one micro-batch.

    tokens 0, 2, 4, ... --+                  +-- all tokens, first heads --+
                          +-- all-to-all ----+         attention           +-- all-to-all back
    tokens 1, 3, 5, ... --+                  +-- all tokens, other heads --+

Attention sees the whole micro-batch, so its masks are those of a single rank. Two rules keep the
rest of the trainer unaware of all this:

* To TorchTitan, these ranks are further FSDP ranks. It shards the parameters over them, and sums
  their gradients. Its own context parallelism, which cuts the masks, stays off.
* To a step, they are like tensor-parallel ranks. They get the same micro-batches, and each ends a
  micro-batch with its whole loss, statistics and log-probs.

    layout.py      the meshes, and the hook into a model
    attention.py   the exchange of tokens for heads
    part.py        a rank's tokens, and the sum of the ranks' results

Each of two ranks needs 51 to 54 % of a single rank's activation memory, or up to 59 % if the heads
must be padded.
"""
