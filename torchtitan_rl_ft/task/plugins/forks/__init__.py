"""Runs a script's environments in forks of the script, as it was at its call of `run`. Its rewards
run there too if their calls may overlap.

    script --fork--> fork server --fork--> reward worker, or environment's template
       |                  ^                     ^
       +--> supervisor --> rollout (client.py) -+

server.py       the requests and the fork, which an environment's template shares
script.py       never runs the user's code, so each of its forks begins with the same state
client.py       asks it for a fork, or starts a new interpreter in a job without a script
inheritance.py  decides what a fork keeps of the script, and what it replaces
descriptors.py  does that for open files, sockets and pipes
stand_ins.py    does that for threads, children, queues and file objects
missing.py      fails a call that has used something that a fork lacks

Rollout always runs on the supervisor's host, which is the script's.
"""
