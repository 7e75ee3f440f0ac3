"""TorchTitan's trainer in a torchft quorum. Start reading at loop.py.

entry.py        the main function of one rank
rl_trainer.py   the TorchTitan trainer: it builds the model and runs its passes (model.py)
titan.py        the names that are imported from TorchTitan
builder.py      connects the parts of the loop
loop.py         the training loop
learner.py      updates, restores and heals of the training state
throughput.py   tokens per second, MFU and peak memory
routing_replay.py   gives each token the experts that it passed when it was sampled
step/           the parts of one step: compute, prove, vote, recover, report
losses/         policy losses and micro-batches
replica/        one replica group in torchft: quorum, all-reduce, healing
checkpoint/     saving and restoring
publishing/     sending new weights to serving
colocation/     sharing a device with engines
semi_sync/      LocalSGD and DiLoCo
guards/         detection of anomalies and silent data corruption
process/        the life cycle of a rank: standby, signals, in-process restart
diagnostics/    profiler and flight recorder

It may use `supervisor` and the parts below that.
"""
