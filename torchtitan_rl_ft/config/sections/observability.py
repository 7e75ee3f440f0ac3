"""`[observability]` and `[otel]`: what a run reports, and where."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated

from torchtitan_rl_ft.config.markers import (
    COMMAND,
    MUTABLE,
    OPERATIONAL,
    READ_ONCE_BY_SERVING,
    Automatic,
    Computed,
    Condition,
    Unlisted,
    Unused,
    every_key,
    when,
)
from torchtitan_rl_ft.config.ranges import (
    NonNegativeFloat,
    Port,
    PositiveFloat,
)

_WINDOW = "observability.ettr_window_s"
_FOLLOWS_WINDOW = Automatic(
    Computed("a tenth of the window", lambda job: job.get(_WINDOW) / 10),
    Condition(_WINDOW, "a short window", lambda job: 0 < job.get(_WINDOW) < 3000),
    _WINDOW,
)


@every_key(OPERATIONAL, MUTABLE)
@dataclass(kw_only=True, slots=True)
class ObservabilitySection:
    ettr_window_s: PositiveFloat = 3600.0
    """Length in seconds of the sliding window for the effective training time ratio, ETTR
    (docs/internals/ettr.md). It is sampled every 300 s, or ten times in a window if that is more
    often."""

    ettr_sample_s: Annotated[PositiveFloat, _FOLLOWS_WINDOW, Unlisted()] = 300.0
    """Seconds between ETTR samples."""

    status_page: bool = True
    """Serve the status page, /metrics and /health on loopback while the job runs
    (docs/reference/monitoring.md)."""

    status_port: Port = 0
    """Port of the status page. 0: any free port, printed at startup and by `torchtitan status`."""

    wandb_responses: Annotated[bool, Unused(when("metrics.enable_wandb", False))] = False
    """Send tables of the best and worst responses, with their prompts and answers, to W&B."""

    on_event: Annotated[str | list[str], COMMAND] = ""
    """Command to run for faults, parking, stalls, checkpoints, falling evaluations and the end of
    the job. It reads the event as JSON on standard input (docs/reference/alerts.md). Empty:
    none."""

    on_event_error_texts: Annotated[bool, Unused(when("observability.on_event", ""))] = False
    """Give on_event the messages of errors, which can quote secrets and data. Otherwise it gets
    only an error's type and place."""

    on_event_timeout_s: Annotated[PositiveFloat, Unused(when("observability.on_event", ""))] = 30.0
    """Seconds after which a call of on_event is killed."""

    trace_samples: bool = True
    """Record each sample's timings in the event log, for `torchtitan report --trace`."""

    event_detail_mb: NonNegativeFloat = 256.0
    """Limits the growth of the event log. This many MB at its start and at its end stay complete.
    In between, events of single prompt groups and phases are removed
    (docs/reference/formats.md). 0: keep all."""

    log_mb: NonNegativeFloat = 8.0
    """Shorten a process's log when it exceeds this many MB. Its first lines stay, and this much of
    its end moves to attempt_N.log.1. Also limits transcripts.jsonl. 0: keep all."""

    responses_mb: NonNegativeFloat = 256.0
    """Keep up to this many MB of training responses, for `torchtitan samples`. Beyond that, steps
    are thinned out evenly (docs/reference/responses.md). 0: write none."""

    profile_steps: str = ""
    """Steps during which to run torch.profiler in the trainers, such as "10-12" or "10". Traces go
    to RUN/profiles. Empty: none."""

    profile_engines: bool = False
    """Also profile the engines during profile_steps."""


@every_key(OPERATIONAL, MUTABLE, READ_ONCE_BY_SERVING)
@dataclass(kw_only=True, slots=True)
class OtelSection:
    endpoint: str = ""
    """Base URL of an OTLP/HTTP collector for traces, metrics and logs, such as
    http://127.0.0.1:4318. Empty: export nothing."""

    error_texts: bool = False
    """Export the messages of errors and warnings, which can quote secrets and data. Otherwise the
    collector gets only an error's type and place."""

    export_interval_s: PositiveFloat = 5.0
    """Seconds between exports."""

    service_name: str = "torchtitan_rl_ft"
    """Value of the service.name resource attribute."""
