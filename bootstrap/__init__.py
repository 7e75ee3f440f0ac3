"""Builds the environment of a checkout for the Makefile, and updates its lock file.

This runs before anything is installed, so it uses only the standard library. It is not shipped.
"""
