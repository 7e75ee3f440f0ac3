"""The CPU time of the control plane, by the number of engines."""
