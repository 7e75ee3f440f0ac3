"""What the loss of a host costs a real job on Ray."""
