"""Keeps a copy of a run in `checkpoint.mirror`, from which another machine continues it.

store.py        requests to an fsspec file system, each with a time limit
progress.py     whether an upload advances
manifest.py     the stored format
lineage.py      whether a mirror is this folder's, and which of the two is further on
identity.py     whether a job is the same experiment
capture.py      the files of a running job at one moment
withholding.py  takes error texts and secrets out of them
claim.py        which job may write
blocks.py       reads, verifies and sends files
exports.py      the names of exports, and which of them stay
lasting.py      the older checkpoints that stay
upload.py       the order of one upload, and what it removes
background.py   the supervisor's thread, which uploads after each checkpoint and at the end
restore.py      what a starting job does about its mirror
download.py     turns an upload into a run folder
"""
