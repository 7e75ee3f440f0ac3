"""Adapters that exist only for programs and files of earlier releases.

CONTRIBUTING.md names each release's commit. `pyproject.toml` lists the few modules that may import
this package. Adapters of a few lines are not here: they stay beside the format or the name that
they adapt. This package holds the following ones:

    adapter              for                                                       needed by
    holders/             users' processes that offer or fetch weights over HTTP    5b6c6ea, 41bc0ae
    stored_adapters.py   programs that read the run folder's `adapters/`           41bc0ae
    released_logs.py     event logs that state some fields only in a sentence      5b6c6ea
    released_recipes.py  runs and command lines of the two math recipes            all

A module that has moved leaves a file at its old path, where Python, `python -m` and type checkers
look for it. If it has one successor, that file puts the successor in its place in `sys.modules`,
so that setting an attribute reaches the real module. The package never imports these files.

    old path                            now in                                   needed by
    config/derived/cluster_plan.py      planning/cluster_plan.py                 1501a2d, 41bc0ae
    escalation.py                       supervisor/escalation.py, restarts.py    5b6c6ea
    observability/ettr.py               events/ettr.py, accounts.py              all
    observability/events.py             events/log.py                            all
    roles/scaling.py                    job/scaling.py                           1501a2d
    rollout/tasks/math_worker.py        rewards/math.py                          5b6c6ea
    rollout/tasks/shuffled.py           data/shuffle.py                          5b6c6ea
    serving/policy/holder_directory.py  compat/holders/directory.py              41bc0ae
"""
