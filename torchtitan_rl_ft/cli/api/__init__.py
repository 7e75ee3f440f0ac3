"""`torchtitan_rl_ft.run`, `preview` and `evaluate`, which run those commands from Python.

    running.py, trying.py -> calling.py -> job_process.py --starts--> child.py -> dispatch.py
        |                        |              ^                                   |
        +-> result.py       overrides.py        +------- base/host/caller.py -------+

overrides.py gives functions to script_objects.py, which names them, and divides the job's plug-ins:

* Rewards run in the script (task/rewards/in_script/).
* Environments, and rewards whose calls may overlap, run in forks of it (task/plugins/forks/).
* The others are copied with the user's modules (copying.py, pickling.py). task/plugins/objects.py
  loads them.

For a resume to notice an edit, contents.py digests each object with its source (source_text.py),
and the variables that the script has given to its modules (script_modules.py).

The job runs in a child process, because a supervisor needs a process of its own: it handles
signals, runs an event loop, changes the environment, and kills all its descendants at the end.
"""
