"""`job.layout = "auto"`: chooses the sizes of a job's roles from its GPUs and its model.

choices.py    the keys that may be chosen, and the layouts that fill so many GPUs
search.py     keeps the layouts that fit, and picks the best
speed.py      spends the memory that the best one leaves on the trainers' speed
remedies.py   the smallest changes with which a job would fit
summary.py    the line that tells the user

`job/preflight/auto_layout.py` finds the inputs for a start.
"""
