"""Runs a script's rewards in the script itself, in the thread that has called `run`.

    script (host.py) --starts--> supervisor --> rollout (pool.py)
        ^                                          |
        +----------- one call at a time -----------+

A connection stands in for a worker. Its first request has the arguments of `worker.Functions`.

A late call is never interrupted while the job goes on. It may have asked a thread or a child of the
script, and the next call would take that reply for its own.
"""
