"""Long runs of real jobs: seeded faults, and growth over thousands of steps."""
