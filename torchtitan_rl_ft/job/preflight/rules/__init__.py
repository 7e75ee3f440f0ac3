"""The rules that a configuration must obey, by subject. A rule is a function that takes a
`CheckedJob` and yields findings. `job/preflight/table.py` lists them."""
