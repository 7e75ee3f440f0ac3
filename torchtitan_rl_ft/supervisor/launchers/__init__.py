"""Process launchers, which decide where and how supervised processes run.

    base.py           the interface
    local.py          children of this process
    ray_launcher.py   chooses nodes, and creates one Ray actor for each place
    colocated.py      its variants for trainers and engines that share devices
    place_actor.py    the actor: a local launcher on its node
    remote.py         its counterpart on the head, which detects the loss of a place
    ray_cluster.py    the calls into Ray
    node_calls.py     calls on nodes, for tools that have no place there
    node_health.py    which nodes to avoid
    spanning.py       one role on several nodes
    file_sync.py      what a trainer's place and the run folder tell each other

To add a launcher, implement the protocols in `base.py` and run
tests/supervisor/test_launcher_contract.py against it.
"""
