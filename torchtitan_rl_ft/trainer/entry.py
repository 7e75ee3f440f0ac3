"""One trainer rank: TorchTitan's own entry point on the config of the run.

    RANK=0 LOCAL_RANK=0 WORLD_SIZE=1 MASTER_ADDR=... MASTER_PORT=... \
        python -m torchtitan_rl_ft.trainer.entry

It does the same as `torchrun ... -m torchtitan.train --module torchtitan_rl_ft --config from_run`,
but sets up the CPU platform before TorchTitan is imported, and prints expected errors in one line.
"""

from __future__ import annotations

import gc
import importlib
import logging
import os
import sys
import traceback
from collections.abc import Callable

from torchtitan_rl_ft.base.exit_codes import SECOND_OPINION, ExitCode, MemoryExit
from torchtitan_rl_ft.base.host import hangup, kernel_caches
from torchtitan_rl_ft.base.host.gpus import expects_gpus
from torchtitan_rl_ft.base.host.network import ADDRESS_ENV
from torchtitan_rl_ft.base.liveness import clock
from torchtitan_rl_ft.base.run_folder import RUN_ENV, RunFolder, is_supervised, job_inputs
from torchtitan_rl_ft.base.storage import output
from torchtitan_rl_ft.config.resolve import Resolved
from torchtitan_rl_ft.models.hf_config import ModelConfigError
from torchtitan_rl_ft.models.platform.patching import patch
from torchtitan_rl_ft.task.plugins import kept_code
from torchtitan_rl_ft.trainer.process import heartbeat, signals


def import_libraries(*more: str) -> None:
    """Import what every rank needs, and the modules `more`. In a fork of the fork server, that has
    already happened."""
    # Huge pages for large host tensors, which are otherwise faulted in 4 kB at a time each step.
    os.environ.setdefault("THP_MEM_ALLOC_ENABLE", "1")
    if expects_gpus():
        os.environ.update(kernel_caches.variables(on_cluster=ADDRESS_ENV in os.environ))
    # Imports create no garbage, yet the collector would take a quarter of their time.
    gc.disable()
    from torchtitan_rl_ft.models.platform import torchtitan_cpu, triton_exit

    torchtitan_cpu.install()
    for name in ("torchtitan.train", "torchtitan_rl_ft.trainer.rl_trainer", *more):
        importlib.import_module(name)
    gc.freeze()
    triton_exit.hide_leak_report()
    gc.enable()


def main() -> int:
    hangup.unblock_for_users_code()
    output.relay_native_errors()
    heartbeat.begin_early()
    clock.watch()
    import_libraries()
    import torchtitan.train

    from torchtitan_rl_ft.models.platform import compiling, loopback, torchtitan_cpu
    from torchtitan_rl_ft.trainer import errors
    from torchtitan_rl_ft.trainer.process import standby

    # httpx logs every request, which would drown out the trainer's own log.
    logging.getLogger("httpx").setLevel(logging.WARNING)
    if not sys.argv[1:]:
        _skip_argument_parser()
    sys.argv = [sys.argv[0], "--module", "torchtitan_rl_ft", "--config", "from_run", *sys.argv[1:]]
    # The launcher of a multi-rank standby never learns its replica id, so it cannot regroup.
    may_regroup = not standby.is_standby() or os.environ.get("WORLD_SIZE", "1") == "1"
    try:
        standby.wait_for_promotion(standby.IMPORTED)
        torchtitan_cpu.refuse_fallback()  # an in-process restart would not bring CUDA back
        if standby.waits_at(standby.WARM) and not torchtitan_cpu.needed():
            compiling.rehearse(int(os.environ["LOCAL_RANK"]))
        standby.wait_for_promotion(standby.WARM)
        _train(loopback.process_groups()(torchtitan.train.main), may_regroup)
    except (errors.RunNotUp, ModelConfigError, FileNotFoundError) as e:
        print(f"torchtitan: trainer cannot start: {e}", file=sys.stderr)
        return ExitCode.CONFIG if isinstance(e, ModelConfigError) else ExitCode.FAILED
    except errors.ImageLost as e:
        print(f"torchtitan: error: {e}", file=sys.stderr, flush=True)
        os._exit(ExitCode.CONFIG)  # its process groups may be broken
    except errors.CONFIG_ERRORS as e:
        print(f"torchtitan: error: {e}", file=sys.stderr)
        return ExitCode.CONFIG
    except (errors.NoQuorum, torchtitan_cpu.GpuUnusable) as e:
        print(f"torchtitan: error: {e}", file=sys.stderr, flush=True)
        os._exit(ExitCode.FAILED)  # a normal exit would join the thread that waits for a quorum
    except errors.JobFailed as e:
        print(f"torchtitan: the job has failed: {e}", file=sys.stderr, flush=True)
        os._exit(ExitCode.FAILED)
    except errors.HealFailed:
        traceback.print_exc()
        os._exit(ExitCode.FAILED)  # the same thread may be waiting for a lost donor
    except errors.PassTooLarge as e:
        print(f"torchtitan: error: {e}", file=sys.stderr, flush=True)
        code = MemoryExit.ADAPTED if e.adapted else MemoryExit.NO_REMEDY
        os._exit(code if is_supervised() else ExitCode.FAILED)  # its process groups may be broken
    except errors.NumericStop as e:
        print(f"torchtitan: numeric stop: {e}", file=sys.stderr)
        return ExitCode.NUMERIC
    except errors.WrongResult as e:
        print(f"torchtitan: wrong results: {e}", file=sys.stderr)
        return ExitCode.WRONG_RESULT
    except errors.SecondOpinionNeeded as e:
        print(f"torchtitan: {e}", file=sys.stderr)
        return SECOND_OPINION
    return ExitCode.DONE


def _skip_argument_parser() -> None:
    """Without arguments, TorchTitan's parser returns the config as it is. Building that parser
    would take a third of a forked trainer's start."""
    from torchtitan.config import ConfigManager

    def parse_args(self: ConfigManager, args: list[str] | None = None) -> object:
        self.config, _ = self._load_config(sys.argv[1:])
        self._validate_config()
        return self.config

    patch(ConfigManager, "parse_args", parse_args)


def _train(train: Callable[[], None], may_regroup: bool = True) -> None:
    """Train, with in-process restarts if `recovery.inprocess_restart` is on."""
    from torchtitan_rl_ft.trainer.memory.advice import advising

    if RUN_ENV in os.environ:
        run = RunFolder(os.environ[RUN_ENV])
        job = Resolved.read(run.path)
        if job_inputs() is None:  # torchrun has started this rank
            os.environ.update(run.inputs_env())
        kept_code.use()
        recovery, train = job.sections.recovery, advising(job)(train)
        if recovery.inprocess_restart and may_regroup:
            from torchtitan_rl_ft.trainer.process import inprocess

            inprocess.run_with_restarts(train, run, recovery)
            return
    train()


if __name__ == "__main__":
    try:
        sys.exit(main())
    finally:
        signals.die_if_hung_up()
