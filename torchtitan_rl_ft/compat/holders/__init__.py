"""The holder API of release 5b6c6ea (docs/reference/routes.md), on top of the weight servers.

`app.py` and `views.py` run in each weight server. `directory.py` and `offered.py` run in serving.
"""
