"""Hugging Face models: their folders, their families, and the TorchTitan model of each."""
