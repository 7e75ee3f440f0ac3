"""Download models from the Hugging Face Hub, pinned to one commit."""

from __future__ import annotations

import json
import logging
import os
import re
import time
from collections.abc import Callable, Sequence
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from typing import TypeVar

from torchtitan_rl_ft.base.exit_codes import Transient
from torchtitan_rl_ft.base.files import atomic_folder, link_or_copy
from torchtitan_rl_ft.models import files
from torchtitan_rl_ft.models.files import has_weights
from torchtitan_rl_ft.models.headers import INDEX_FILE
from torchtitan_rl_ft.models.hf_config import ModelConfigError, read_json

logger = logging.getLogger(__name__)

T = TypeVar("T")

RECORD_FILE = "hub.json"
RETRY_WAITS_S = (1.0, 4.0, 15.0, 40.0, 60.0)

_BROKEN_TRANSFER = re.compile(r"CAS (service|client) error|Consistency check failed", re.I)
"""Xet's client, and a download that ends early, report their failures only as text."""


def hub_status(error: BaseException | None) -> int:
    """The HTTP status behind an error of the hub's libraries, or 0."""
    while error is not None:
        response = getattr(error, "response", None)
        if response is not None:
            return response.status_code
        error = error.__cause__
    return 0


def is_outage(error: BaseException | None) -> bool:
    """Whether the hub was unreachable or overloaded, as opposed to refusing the request."""
    import httpx
    from huggingface_hub.errors import OfflineModeIsEnabled

    chain: list[BaseException] = []
    while error is not None and error not in chain:  # `datasets` raises its errors from None
        chain.append(error)
        error = error.__cause__ or error.__context__
    settings = OfflineModeIsEnabled | httpx.UnsupportedProtocol | httpx.LocalProtocolError
    if any(isinstance(each, settings) for each in chain):
        return False
    status = next(filter(None, map(hub_status, chain)), 0)
    if status:
        return status in (408, 429) or status >= 500
    network = httpx.TransportError | ConnectionError | TimeoutError
    return any(isinstance(each, network) or _BROKEN_TRANSFER.search(str(each)) for each in chain)


def retrying(name: str, request: Callable[[], T]) -> T:
    """Repeat `request` while the hub is overloaded or limits the rate."""
    for wait_s in RETRY_WAITS_S:
        try:
            return request()
        except OSError as e:
            status = hub_status(e)
            if status != 429 and status < 500:
                raise
            logger.warning("%s: the hub answered %d; trying again in %g s", name, status, wait_s)
        time.sleep(wait_s)
    return request()


def is_hub_name(path: str) -> bool:
    """Whether `path` has the form OWNER/NAME and does not exist locally."""
    return bool(re.fullmatch(r"\w[\w.-]*/\w[\w.-]*", path, re.ASCII)) and not os.path.lexists(path)


@dataclass(frozen=True)
class HubModel:
    """Methods raise ModelConfigError or OSError."""

    name: str
    revision: str
    commit: str = ""
    """What `revision` resolved to. Empty until it has been looked up."""

    @classmethod
    def installed_in(cls, folder: Path) -> HubModel | None:
        path = folder / RECORD_FILE
        try:
            return cls(**read_json(path)) if path.exists() else None
        except TypeError:
            raise ModelConfigError(f"{path} must hold name, revision and commit") from None

    def satisfies(self, wanted: HubModel) -> bool:
        same = wanted.revision == self.revision or self.commit.startswith(wanted.revision)
        return self.name == wanted.name and same

    def fetch_metadata(self) -> Path:
        """Download config and tokenizer into the hub cache; return the snapshot folder."""
        patterns = [*files.METADATA_PATTERNS, INDEX_FILE, f"*{files.ADAPTER_FILE}"]
        return self._download(patterns, progress=False)

    def install(self, snapshot: Path, target: Path) -> None:
        """Download the weights of `snapshot`, and make `target` a model folder that no longer
        depends on the hub or its cache."""
        pinned = replace(self, commit=snapshot.name)
        names = files.weight_files(snapshot)
        if not has_weights(snapshot):
            pinned._download(names, progress=True)
        missing = [name for name in names if not (snapshot / name).exists()]
        if missing:
            raise ModelConfigError(f"{self.name} has no {missing[0]}: {files.CONVERT_HINT}")
        with atomic_folder(target) as folder:
            files.copy_metadata(snapshot, folder)
            for name in (*names, INDEX_FILE):
                if (snapshot / name).exists():
                    link_or_copy(snapshot / name, folder / name)
            (folder / RECORD_FILE).write_text(json.dumps(asdict(pinned), indent=2) + "\n")

    def _download(self, patterns: Sequence[str], *, progress: bool) -> Path:
        import httpx
        from huggingface_hub import constants, errors, snapshot_download
        from huggingface_hub.utils.tqdm import tqdm

        class Silent(tqdm):
            def __init__(self, *args: object, **kwargs: object) -> None:
                super().__init__(*args, **{**kwargs, "disable": True})

        revision = self.commit or self.revision
        try:
            snapshot = retrying(
                self.name,
                lambda: snapshot_download(
                    self.name,
                    revision=revision,
                    allow_patterns=list(patterns),
                    # For a commit, the library would ask for its list of files even when offline.
                    local_files_only=bool(self.commit) and constants.is_offline_mode(),
                    tqdm_class=None if progress else Silent,
                ),
            )
        except errors.GatedRepoError:
            problem = "the model is gated: accept its terms on the hub, then run `hf auth login`"
        except errors.RevisionNotFoundError:
            problem = f"the model has no revision {revision!r}: correct model.revision"
        except (errors.RepositoryNotFoundError, errors.HFValidationError):
            problem = (
                "the model directory does not exist, and the hub has no public model of this "
                "name: check the spelling, or run `hf auth login` for a private model"
            )
        except (OSError, RuntimeError, httpx.HTTPError) as e:
            cause = " ".join(str(e.__cause__ or e).split())[:200]
            problem = (
                "the model directory does not exist, and a hub model of this name could not be "
                f"downloaded ({cause}): check the spelling, the connection and the disk"
            )
            if is_outage(e):
                problem = Transient(problem)
        else:
            return Path(snapshot)
        raise ModelConfigError(problem)
