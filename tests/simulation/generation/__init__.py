"""Rollout and serving in virtual time. docs/internals/simulation.md describes it."""
