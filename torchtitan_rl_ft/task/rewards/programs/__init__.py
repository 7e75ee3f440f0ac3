"""The `code` reward, which runs a response's program against the tests of its row.

    reward worker                  a clean Python, reused       a fork of it for each run
    blocks.py finds the program    runner.py limits time,       confinement.py closes it in
    reward.py compares results     threads and files            harness.py runs the program
                     `-- sandbox.py --^         `----- fork -----^

Expected outputs and values stay in the reward worker. The runner reads neither programs nor tests,
so a fork inherits nothing from earlier runs. Tests that are more than a comparison with data run in
the program's process, as they would in plain Python.
"""
