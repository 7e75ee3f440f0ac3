"""Checks a job, its folder and its host or cluster, for `preview`, `check`, `doctor` and `run`.

A job that cannot work should say so in seconds, before it downloads a model or takes a GPU. All
four commands select from one list, so what one of them shows is what the others do. Start reading
at table.py.

table.py            the list of all start checks; runner.py runs them
findings.py         what a check yields
rules/              the checks that take only the job's values; key_rules.py applies them
checks/             the checks that take a `Start` (start.py)
input_checks/       the checks that take the opened data and tokenizer
startup.py          what `run` does between the checks

Some checks settle values before the others read them:

prompt_limit.py     a limit that holds the data's prompts
auto_layout.py      gives the planner of a layout its inputs
epochs.py           the number of steps

These look at the inputs and at one host:

inputs.py           opens the data, the reward and the environment
preview_episode.py  plays an episode from given replies
deep_checks.py      builds the model without weights
host_check.py       a host's GPUs, disk and limits; old_gpus.py names those that no job can use
devices.py          the GPUs of a job, and of a role that is started by hand
folder_errors.py    why a run folder cannot be written

cluster.py plans a job on Ray, with these:

connection.py       joins the cluster, or says why that is impossible
survey.py           waits for nodes, and runs the parts below
probes.py           an actor on each node, in which the checks run
node_facts.py       versions, GPUs, names and addresses
bad_nodes.py        the nodes that the job excludes or avoids
layout.py           the job's devices, and its plan
storage.py          the run folder and the models
reachability.py     the ports between nodes
weight_nodes.py     room for the weights on each node
"""
