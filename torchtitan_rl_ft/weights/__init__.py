"""The bytes of a policy version: written by trainer ranks, verified, and loaded by engines."""
