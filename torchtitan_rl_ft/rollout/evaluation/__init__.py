"""Evaluation on held-out prompts, and export of the best and the final policy."""
