"""What the releases offered and stored. See "Compatibility" in CONTRIBUTING.md."""
