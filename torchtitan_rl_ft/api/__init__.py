"""`torchtitan_rl_ft.run`, which starts a job from Python.

    running.py -> overrides.py -> job_process.py --starts--> child.py -> cli.py -> supervisor
        |                               ^                                              |
        +-> result.py                   +--------------- host/caller.py ---------------+

overrides.py gives functions to script_objects.py, which pickles (pickling.py) and digests
(contents.py) those that the job cannot import. plugins/objects.py loads them.

The job runs in a child process, because a supervisor needs a process of its own: it handles
signals, runs an event loop, changes the environment, and kills all its descendants at the end.
"""
