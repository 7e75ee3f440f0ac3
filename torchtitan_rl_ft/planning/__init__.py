"""Which roles a job has, where they run, and what they are estimated to need."""
