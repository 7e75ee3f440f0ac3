"""The real training loop, guards, checkpoints and ledger in virtual time. Start at world.py."""
