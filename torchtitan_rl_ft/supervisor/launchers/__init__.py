"""Process launchers, which decide where and how supervised processes run.

To add one, implement the protocols in `base.py` and list it in
tests/supervisor/test_launcher_contract.py.
"""
