"""Publishes the trained weights as a policy version."""
