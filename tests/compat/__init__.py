"""What release 0.1.0 (commit 5b6c6ea) offered and stored. See docs/development.md."""
