"""Takes a stopped run back to an earlier step.

target.py        which checkpoint and batches lead to the step; it only reads
later_files.py   the files and lines that belong to later steps
applying.py      the lock, the atomic change, and its completion after a kill
copying.py       the same change in a new run folder
"""
