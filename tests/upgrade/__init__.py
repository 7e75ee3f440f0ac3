"""What the releases stored. See "Compatibility" in CONTRIBUTING.md."""
