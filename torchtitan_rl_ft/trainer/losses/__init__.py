"""Policy losses, and the micro-batches that they run on.

A user's loss needs no change here: see `rl.loss_function`. To add a built-in one:

1. Write its per-token function in objectives.py, and add it to `OBJECTIVES` there.
2. Add its name to the choices of `rl.loss` (`RLSection` in the config package).
3. If it has a hyperparameter, add a key to `RLSection` and a field to `PolicyLoss.Config`, copy
   the value in `config_registry.finished`, and pass it on in `TokenInputs`.

    objectives.py    the per-token losses
    own_loss.py      loads and tries a user's
    policy_loss.py   log-probs, ratios, the KL term, weights and statistics around them
    entropy.py       log-probs and the entropy from one softmax
    choices.py       the tokens that the engine could have sampled instead
    reference.py     the frozen reference policy of the KL term
    batching.py      splits a rank's samples into micro-batches (micro_batch.py)
    shapes.py        the lengths of micro-batches that attention and parallelism allow
    packing.py       packs samples into a micro-batch
    sample_routes.py reads the engine's routes of samples, for packing
    packed_loss.py   runs the model and the loss on a micro-batch
    logprobs.py      the same without gradients, for the log-probs
    recorder.py      the loss of such a pass
    warm_up.py       dummy micro-batches that trigger compilation
"""
