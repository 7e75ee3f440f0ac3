"""What users plug in: its protocols, and how it is imported."""
