"""What `torchtitan run` does with a job besides supervising it: set-up, resuming and scaling."""
