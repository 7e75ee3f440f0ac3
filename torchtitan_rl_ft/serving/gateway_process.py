"""The program by which a kept session of release 5b6c6ea restarts its gateway."""

import runpy

if __name__ == "__main__":
    runpy.run_module("torchtitan_rl_ft.serving.gateway.process", run_name="__main__")
