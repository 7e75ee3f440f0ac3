"""The parts of one training step, which trainer/loop.py calls in order."""
