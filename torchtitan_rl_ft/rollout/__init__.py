"""Turns prompts into rewarded samples and sealed batches. Start reading at loop.py."""
