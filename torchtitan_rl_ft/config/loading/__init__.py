"""Reads a job's values from the command line and its TOML file, and derives the missing ones."""
