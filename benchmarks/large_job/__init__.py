"""A weight update of the largest recipe."""
