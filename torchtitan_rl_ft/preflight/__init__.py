"""Checks a Ray cluster before a job starts on it, for `run`, `check` and `doctor`.

connection.py     joins the cluster, or says why that is impossible
survey.py         waits for nodes, and runs the parts below
layout.py         the job's devices, and its plan
probes.py         an actor on each node, in which the checks run
node_facts.py     versions, GPUs, names and addresses
storage.py        the run folder and the models
reachability.py   the ports between nodes
"""
