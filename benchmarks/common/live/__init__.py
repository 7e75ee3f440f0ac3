"""Real jobs under faults: fault traces, the driver of a job, and the figures of ettr_live."""
