"""Reads the values of a job from its TOML file, and supplies the defaults for real data."""
