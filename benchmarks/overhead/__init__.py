"""The cost of the journal and of monitoring. Each other module serves a --part."""
