"""Checks a host or a Ray cluster before a job starts on it, for `run`, `check` and `doctor`.

host_check.py     a host's GPUs, disk and limits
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
