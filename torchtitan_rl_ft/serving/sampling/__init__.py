"""Answers sample requests: routing, retries and partial samples."""
