"""Checks a job, its folder and its host or cluster, for `preview`, `check`, `doctor` and `run`.

table.py          the list of all start checks; runner.py runs them
findings.py       what a check yields
checks/           the checks that take a `Start` (start.py)
rules/            the checks that take only the job's values; key_rules.py applies them
input_checks/     the checks that take the opened data and tokenizer
startup.py        what `run` does between the checks
auto_layout.py    gives the planner of a layout its inputs
inputs.py         opens the data, the reward and the environment
host_check.py     a host's GPUs, disk and limits
old_gpus.py       the GPUs that no job can use
devices.py        the GPUs of a job, and of a role that is started by hand
cluster.py        plans a job on its cluster, with the following
connection.py     joins the cluster, or says why that is impossible
survey.py         waits for nodes, and runs the parts below
layout.py         the job's devices, and its plan
probes.py         an actor on each node, in which the checks run
node_facts.py     versions, GPUs, names and addresses
storage.py        the run folder and the models
reachability.py   the ports between nodes
"""
