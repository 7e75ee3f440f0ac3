"""Numbers the published policy versions and decides which one is served."""
