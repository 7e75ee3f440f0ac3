"""Typed events, and the run model that is folded from them."""
