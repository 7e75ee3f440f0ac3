"""Multi-turn episodes: the work that a kill repeats, speed against TRL, and learning."""
