"""Run an SGLang server with guarded routes and its torch store on loopback.

    python -m torchtitan_rl_ft.models.platform.sglang_server <arguments of sglang.launch_server>

The keys come from the environment, so that no command line shows them.

`rollout.engine_python` runs this file by path, so it imports nothing from this package.
"""

from __future__ import annotations

import contextlib
import gc
import importlib
import os
import socket
import sys
from collections.abc import Generator, Sequence
from datetime import timedelta
from functools import partial
from typing import Any

if __package__:
    from torchtitan_rl_ft.models.platform import (
        sglang_buffers,
        sglang_checksums,
        sglang_choices,
        sglang_gate,
        sglang_invariance,
        sglang_keys,
        sglang_nixl,
        sglang_pulse,
        sglang_routes,
        sglang_stages,
        versions,
    )
    from torchtitan_rl_ft.models.platform.patching import patch
    from torchtitan_rl_ft.models.platform.sglang_gemma4 import correct_gemma4
    from torchtitan_rl_ft.models.platform.sglang_images import add_images
    from torchtitan_rl_ft.models.platform.sglang_served_model import import_only_served_model
    from torchtitan_rl_ft.models.platform.triton_exit import hide_leak_report
else:  # run by path, by an interpreter that may lack this package
    import sglang_buffers  # type: ignore[import-not-found]
    import sglang_checksums  # type: ignore[import-not-found]
    import sglang_choices  # type: ignore[import-not-found]
    import sglang_gate  # type: ignore[import-not-found]
    import sglang_invariance  # type: ignore[import-not-found]
    import sglang_keys  # type: ignore[import-not-found]
    import sglang_nixl  # type: ignore[import-not-found]
    import sglang_pulse  # type: ignore[import-not-found]
    import sglang_routes  # type: ignore[import-not-found]
    import sglang_stages  # type: ignore[import-not-found]
    import versions  # type: ignore[import-not-found]
    from patching import patch  # type: ignore[import-not-found]
    from sglang_gemma4 import correct_gemma4  # type: ignore[import-not-found]
    from sglang_images import add_images  # type: ignore[import-not-found]
    from sglang_served_model import import_only_served_model  # type: ignore[import-not-found]
    from triton_exit import hide_leak_report  # type: ignore[import-not-found]

ADMIN_KEY_ENV = "TORCHTITAN_RL_FT_ENGINE_ADMIN_KEY"
API_KEY_ENV = "TORCHTITAN_RL_FT_ENGINE_API_KEY"
"""Unless it is empty, every route needs it or the admin key."""

LOOPBACK = "127.0.0.1"
REFUSED = 2
"""The exit code of a command line that SGLang's parser rejects."""

LOAD_WAIT = timedelta(days=7)


def serve(argv: Sequence[str]) -> None:
    """Run one server until it is stopped."""
    admin_key, api_key = os.environ.pop(ADMIN_KEY_ENV, ""), os.environ.pop(API_KEY_ENV, "")
    sglang_gate.end_with_owner()
    begin_fast_imports()
    from sglang.launch_server import run_server
    from sglang.srt.plugins import load_plugins
    from sglang.srt.server_args import prepare_server_args
    from sglang.srt.utils import kill_process_tree

    load_plugins()
    bind_stores_to_loopback()
    try:
        if admin_key:
            argv = [*argv, f"--admin-api-key={admin_key}"]
        args = prepare_server_args(list(argv))
        if api_key and (setting := sglang_keys.unguarded_server(args)):
            problem = f"{setting} would let requests bypass the engine's key"
            print(f"torchtitan: error: {problem}; remove it", file=sys.stderr)
            sys.exit(REFUSED)
        args.resolve_once()  # sets environment variables, so it precedes the server's imports
        if api_key:
            sglang_keys.require_key(api_key, admin_key)
        sglang_stages.collect_from_stages(args.pp_size)  # type: ignore[attr-defined]
        sglang_pulse.add_pulses()
        sglang_choices.report_choices()
        add_images()
        correct_gemma4()
        sglang_routes.stream_routes()
        sglang_gate.hold_scheduler()  # for schedulers that are forked
        end_fast_imports()
        run_server(args)
    finally:
        kill_process_tree(os.getpid(), include_parent=False)


def begin_fast_imports() -> None:
    """Turn off the garbage collector, which would take a fifth of the time of SGLang's import."""
    gc.disable()


def end_fast_imports() -> None:
    """Turn the collector on again, and freeze the imported modules, so that it skips them."""
    gc.freeze()
    hide_leak_report()
    gc.enable()


@contextlib.contextmanager
def naming_untested_sglang() -> Generator[None]:
    """Warn in the engine's log about an untested SGLang, and name it in any error of the block.

    Only the engine's own process sees its versions if `rollout.engine_python` is a wrapper script.
    """
    warning = versions.engine_warning(versions.installed("sglang"), versions.installed("torch"))
    if warning:
        print(f"torchtitan: warning: {warning}", file=sys.stderr, flush=True)
    try:
        yield
    except Exception as e:
        if warning:
            raise RuntimeError(f"{type(e).__name__}: {e} ({warning})") from e
        raise


def bind_stores_to_loopback() -> None:
    """Make a rendezvous at tcp://127.0.0.1 listen only there. Unless it is given a socket, a
    TCPStore listens on every interface, whatever its host name."""
    rendezvous: Any = importlib.import_module("torch.distributed.rendezvous")
    tcp_store = rendezvous.TCPStore

    def bound_store(**options: Any) -> Any:
        if options["is_master"] and options["host_name"] == LOOPBACK:
            listener = socket.create_server((LOOPBACK, options["port"]))
            options["master_listen_fd"] = listener.detach()
        return tcp_store(**options)

    patch(rendezvous, "TCPStore", bound_store)


def release_attention_workspace() -> None:
    """Make a colocated engine release FlashInfer's workspace with its KV cache, which gives the
    trainer up to 2 GiB. It is scratch memory, so its contents need not come back."""
    from sglang.srt.runtime_context import RuntimeContext, get_exec
    from sglang.srt.utils.torch_memory_saver_adapter import TorchMemorySaverAdapter

    get_buffer = RuntimeContext.get_buffer

    def releasable(context: Any, name: str, factory: Any) -> Any:
        if name != "flashinfer_workspace":
            return get_buffer(context, name, factory)
        saver = TorchMemorySaverAdapter.create(get_exec().features.enable_memory_saver)
        with saver.region("kv_cache"):
            return get_buffer(context, name, factory)

    patch(RuntimeContext, "get_buffer", releasable)


def wait_for_slow_ranks() -> None:
    """Leave it to `rollout.engine_start_timeout_s` how long a start may take. SGLang's ranks wait
    only 480 s for one that still reads the model, as on a host without it in its page cache."""
    from sglang.srt.weight_cache import coordinator

    patch(coordinator, "sync_ranks", partial(coordinator.sync_ranks, timeout=LOAD_WAIT))


def compile_checksums_at_start() -> None:
    """Hash the weights once before the first request. Triton takes about half a minute to compile
    those kernels, which would otherwise count against the time limit of the first install."""
    from sglang.srt.managers.scheduler import Scheduler

    run = Scheduler.run_event_loop

    def hash_and_run(scheduler: Any) -> None:
        for role, runner in scheduler.tp_worker.weight_update_runners():
            runner.check_weights("checksum", role=role)
        run(scheduler)

    patch(Scheduler, "run_event_loop", hash_and_run)


if __name__ == "__main__":
    with naming_untested_sglang():
        import_only_served_model(sys.argv[1:])
        serve(sys.argv[1:])
elif __name__ == "__mp_main__":  # a scheduler that SGLang spawned
    begin_fast_imports()
    importlib.import_module("sglang.launch_server")  # what it would import first without this file
    bind_stores_to_loopback()
    release_attention_workspace()
    sglang_invariance.complete_invariant_mode()
    sglang_nixl.provide_package()
    sglang_stages.report_from_stages()
    sglang_choices.report_choices()
    add_images()
    correct_gemma4()
    sglang_routes.stream_routes()
    sglang_pulse.add_pulses()
    compile_checksums_at_start()  # it wraps the pulse, which must not see that as a stall
    wait_for_slow_ranks()
    sglang_gate.hold_scheduler()
    sglang_buffers.load_from_pinned_buffers()
    sglang_checksums.hash_parameters_together()
    end_fast_imports()
