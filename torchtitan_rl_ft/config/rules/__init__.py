"""The rules that a configuration must obey, by subject. A rule is a function that takes a
`CheckedJob` and yields one message per problem. `config/checks.py` lists them."""
