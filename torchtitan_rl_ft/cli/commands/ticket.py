"""`torchtitan ticket`: prints what another machine needs to join a job."""

from __future__ import annotations

from torchtitan_rl_ft.base.host.address import host_and_port, is_address, public_address
from torchtitan_rl_ft.config.errors import ConfigError
from torchtitan_rl_ft.config.resolve import Resolved
from torchtitan_rl_ft.serving.joining.ticket import JoinKey


def ticket(job: Resolved, address: str | None, *, revoke: bool) -> str:
    """The run's ticket, after replacing it if `revoke`. Raises ConfigError."""
    run, own = job.run_folder, job.sections.rollout.join_address
    if not own:
        raise ConfigError(
            f"the job in {run.path} takes no workers: run it with rollout.join_address = "
            '"HOST:PORT", such as "0.0.0.0:7700"'
        )
    given, port = address or public_address(own), host_and_port(own)[1]
    address = next(filter(is_address, (given, f"{given}:{port}")), None)
    if address is None:
        raise ConfigError(
            f"--address {given}: write HOST or HOST:PORT, with an IPv6 address in brackets"
        )
    try:
        return (JoinKey.replace if revoke else JoinKey.at)(run.join_key).ticket(address).text
    except OSError as e:
        raise ConfigError(f"{run.join_key}: {e.strerror}: run this as the job's user") from None
    except ValueError:
        raise ConfigError(f"{run.join_key} is damaged: replace it with --revoke") from None
