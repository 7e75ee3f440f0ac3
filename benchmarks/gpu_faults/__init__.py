"""The time that each common fault adds to a job on one GPU."""
