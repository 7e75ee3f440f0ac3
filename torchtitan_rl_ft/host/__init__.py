"""Operating-system helpers for this host: processes, ports, shared memory, files and logs."""
