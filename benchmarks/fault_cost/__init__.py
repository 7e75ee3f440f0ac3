"""The steps that one kill costs."""
