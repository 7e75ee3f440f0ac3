"""A real S3 server on loopback: `rclone serve s3`, which `.ci/run` installs from conda-forge.

rclone contacts nobody unless a remote or a command asks for it, and opens only one port.
"""

import os
import re
import shutil
import signal
import subprocess

import pytest
from optional_libraries import CACHE
from waiting import wait_for

KEY, SECRET = "made-up-key-id", "made-up-secret-of-the-tests"
URL = "s3://bucket/runs/one"


class S3Server:
    """A context manager. It points every S3 client of the test at itself, and at nothing else."""

    def __init__(self, folder, monkeypatch):
        self._program = shutil.which("rclone", path=CACHE / "rclone" / "bin")
        if self._program is None:
            pytest.skip(f"no rclone in {CACHE}: .ci/run installs it if it has micromamba")
        pytest.importorskip("s3fs")
        self._folder, self._patch, self._port = folder, monkeypatch, 0
        self.files = folder / "data" / URL.removeprefix("s3://")
        (folder / "data" / "bucket").mkdir(parents=True)

    def __enter__(self):
        self.start()
        for name in list(os.environ):
            if name.startswith(("AWS_", "FSSPEC_")) or name.lower().endswith("_proxy"):
                self._patch.delenv(name)
        self._patch.setattr("fsspec.config.conf", {})
        for name, value in {
            "AWS_ENDPOINT_URL": f"http://127.0.0.1:{self._port}",
            "AWS_ACCESS_KEY_ID": KEY,
            "AWS_SECRET_ACCESS_KEY": SECRET,
            "AWS_DEFAULT_REGION": "us-east-1",
            "AWS_EC2_METADATA_DISABLED": "true",
            "AWS_CONFIG_FILE": os.devnull,
            "AWS_SHARED_CREDENTIALS_FILE": os.devnull,
            # rclone may answer 500 to one of two uploads that create the same folder.
            "AWS_MAX_ATTEMPTS": "2",
            "FSSPEC_CONFIG_DIR": str(self._folder / "none"),
        }.items():
            self._patch.setenv(name, value)
        return self

    def __exit__(self, *_):
        self.kill()

    def start(self):
        log = self._folder / "rclone.log"
        command = [self._program, "serve", "s3", self._folder / "data", "--config", os.devnull]
        command += ["--addr", f"127.0.0.1:{self._port}", "--auth-key", f"{KEY},{SECRET}"]
        command += ["--buffer-size", "0"]
        with open(log, "wb") as output:
            self._process = subprocess.Popen(
                command, stderr=output, env={"HOME": self._folder, "GOMAXPROCS": "1"}
            )
        found = wait_for(
            lambda: re.search(r"http://127\.0\.0\.1:(\d+)/", log.read_text()),
            "the S3 server",
            60,
            detail=log.read_text,
        )
        self._port = int(found[1])

    def kill(self):
        self._process.kill()
        self._process.wait()

    def freeze(self):
        self._process.send_signal(signal.SIGSTOP)

    def thaw(self):
        self._process.send_signal(signal.SIGCONT)
