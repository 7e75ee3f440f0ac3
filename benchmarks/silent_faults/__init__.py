"""Parts that are wrong or slow: what is found, what is falsely accused, and what that costs."""
