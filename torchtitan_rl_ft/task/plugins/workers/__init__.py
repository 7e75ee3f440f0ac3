"""Runs users' code in worker processes, which answer each JSON line with one of their own.

    pool -> Worker (process.py) -> Channel (channel.py) <- socket -> ParentChannel (child.py)

The pools, `task/rewards/pool.py` and `task/environments/pool.py`, decide how workers start, which
one gets a call, and what a failure means. `overlap.py` lets a worker run several `async` calls at
once. `ending.py` interrupts a worker's calls so that they clean up, and `finding.py` lets the
supervisor wait for that.
"""
