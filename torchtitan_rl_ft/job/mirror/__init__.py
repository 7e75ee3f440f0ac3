"""Keeps a copy of a run in `checkpoint.mirror`, from which another machine continues it.

store.py        requests to an fsspec file system, each with a time limit
manifest.py     the stored format
lineage.py      whether a mirror is this folder's, and which of the two is further on
recipe.py       whether a job in another folder is the same experiment
capture.py      the files of a running job at one moment, without secrets
upload.py       one upload: blocks, then the manifest, then the removal of the one before
background.py   the supervisor's thread, which uploads after each checkpoint and at the end
restore.py      what a starting job does about its mirror, and the download
"""
