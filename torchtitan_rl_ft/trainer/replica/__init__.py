"""One replica group in torchft's quorum."""
