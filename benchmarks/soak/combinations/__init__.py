"""Tiny real jobs in which every two features, and every feature and fault, meet at least once."""
