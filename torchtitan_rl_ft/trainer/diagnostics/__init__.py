"""Files for debugging a rank: profiler traces and flight records."""
