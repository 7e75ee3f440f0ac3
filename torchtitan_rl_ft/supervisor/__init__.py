"""Starts, watches and replaces the processes of a run."""
