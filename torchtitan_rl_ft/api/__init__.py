"""`torchtitan_rl_ft.run`, `preview` and `evaluate`, which run those commands from Python.

    running.py, trying.py -> calling.py -> job_process.py --starts--> child.py -> cli.py
        |                        |              ^                                   |
        +-> result.py       overrides.py        +---------- host/caller.py ---------+

overrides.py gives functions to script_objects.py, which pickles (pickling.py) and digests
(contents.py) those that the job cannot import. plugins/objects.py loads them.

script_settings.py stores what the script has changed in the modules that the job does import.
variables.py describes those modules, differences.py compares them with a fresh import, and
changes.py decides what to send. plugins/settings.py restores it.

The job runs in a child process, because a supervisor needs a process of its own: it handles
signals, runs an event loop, changes the environment, and kills all its descendants at the end.
"""
