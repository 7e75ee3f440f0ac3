"""Helpers for code that shares one asyncio event loop."""
