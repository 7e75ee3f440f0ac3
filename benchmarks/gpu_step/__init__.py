"""A sync step on one GPU, against a plain loop."""
