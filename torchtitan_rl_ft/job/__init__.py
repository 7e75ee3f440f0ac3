"""A job as a whole: its set-up, session, resume and scaling.

Start reading at roles/supervisor.py, which takes a job from its checks to its end.

preflight/           the checks before a start
roles/               the entry point of each role's process
mirror/              the copy of a run in other storage
rollback/            returns a run to an earlier step
upgrade/             converts runs of another format
chaos/               injects faults from outside the roles

These prepare a start:

run_lock.py          keeps a run folder for one job
setup.py             prepares the folder and the model, and lists the roles
inputs.py            keeps the data and the code (user_code.py) that the job starts with
session.py           finds, takes over or ends the engines of an earlier job
transport.py         chooses how weights reach the engines
early_imports.py     begins SGLang's import during the checks
start_warnings.py    prints each warning once

These compare a job with the run in its folder:

resuming.py          whether it may continue that run, and what its changes mean
experiment.py        the record of the keys and the code that have trained the run
model_identity.py    whether the model is the same
rescoring.py         whether the reward still gives the stored scores
completion.py        whether anything is left to do

While the job runs, scaling.py changes its size, and rollout_failures.py decides which errors end
it.

It may use every part but `cli`. An environment's interpreter imports this file, so it must import
nothing.
"""
