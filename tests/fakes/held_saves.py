"""A loss that brings the slow disk of checkpoint_probe.py into the trainers of a whole job."""

import os

if "RANK" in os.environ:
    import checkpoint_probe

    checkpoint_probe._slow_disk()


def loss(t):
    return -t.ratio * t.advantage
