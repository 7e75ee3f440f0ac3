"""The Makefile installs a small project with real uv and pip, from a private index that only pip's
configuration names. The wheels of uv and setuptools come from this machine's index."""

import base64
import os
import shutil
import ssl
import subprocess
import sys
import threading
import zipfile
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest

from bootstrap.environment import UV_VERSION

pytestmark = [pytest.mark.extended, pytest.mark.timeout(300)]

ROOT = Path(__file__).parents[2]
PYPROJECT = """
[project]
name = "small"
version = "1"
requires-python = ">=3.11"
dependencies = ["needed"]
optional-dependencies.dev = ["setuptools>=77"]
[tool.setuptools]
packages = []
"""


class PrivateIndex(SimpleHTTPRequestHandler):
    def send_head(self):
        if self.headers["Authorization"] == f"Basic {base64.b64encode(b'me:secret').decode()}":
            return super().send_head()
        return self.send_error(401)


def publish(index, name, version):
    (index / name).mkdir(parents=True, exist_ok=True)
    info = f"{name}-{version}.dist-info"
    files = {
        f"{name}.py": f"print({version})",
        f"{info}/METADATA": f"Metadata-Version: 2.1\nName: {name}\nVersion: {version}\n",
        f"{info}/WHEEL": "Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n",
    }
    files[f"{info}/RECORD"] = "".join(f"{file},,\n" for file in [*files, f"{info}/RECORD"])
    with zipfile.ZipFile(index / name / f"{name}-{version}-py3-none-any.whl", "w") as wheel:
        for file, text in files.items():
            wheel.writestr(file, text)


@pytest.fixture(scope="module")
def pip_conf(tmp_path_factory):
    folder = tmp_path_factory.mktemp("index")
    run = partial(subprocess.run, cwd=folder, check=True)
    run([sys.executable, "-m", "pip", "download", "-d", "links", f"uv=={UV_VERSION}", "setuptools"])
    for name, version in ("needed", 1), ("needed", 2), ("needed", 3), ("added", 7):
        publish(folder / "simple", name, version)
    new = "openssl req -x509 -newkey rsa:2048 -nodes"
    run(f"{new} -subj /CN=ca -keyout ca.key -out ca.pem -addext keyUsage=keyCertSign".split())
    run(
        f"{new} -subj /CN=index -keyout key.pem -out cert.pem -CA ca.pem -CAkey ca.key "
        "-addext subjectAltName=DNS:localhost -addext basicConstraints=CA:FALSE".split()
    )
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(folder / "cert.pem", folder / "key.pem")
    with ThreadingHTTPServer(("127.0.0.1", 0), partial(PrivateIndex, directory=folder)) as server:
        server.socket = tls.wrap_socket(server.socket, server_side=True)
        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield (
            f"[global]\nindex-url = https://me:secret@localhost:{server.server_port}/simple\n"
            f"extra-index-url =\ncert = {folder}/ca.pem\nfind-links = {folder}/links\n"
        )
        server.shutdown()


@pytest.fixture(autouse=True)
def checkout(tmp_path, monkeypatch, pip_conf):
    shutil.copytree(ROOT / "bootstrap", tmp_path / "a clone" / "bootstrap")
    monkeypatch.chdir(tmp_path / "a clone")
    shutil.copy(ROOT / "Makefile", ".")
    Path("pyproject.toml").write_text(PYPROJECT)
    Path("requirements-lock.txt").write_text("needed==2\n")
    (tmp_path / "pip.conf").write_text(pip_conf)
    outer = "PIP_", "UV_", "MAKE", "VENV", "ARGS", "INSTALLER", "REQUESTS_CA", "CURL_CA"
    for name in [name for name in os.environ if name.startswith(outer)]:
        monkeypatch.delenv(name)
    monkeypatch.setenv("PIP_CONFIG_FILE", str(tmp_path / "pip.conf"))
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    monkeypatch.setenv("UV_NO_CONFIG", "1")
    monkeypatch.setenv("PYTHON", sys.executable)
    monkeypatch.setenv("PYTHONDONTWRITEBYTECODE", "1")
    shell("make lock")


def shell(command, succeeds=True):
    code, output = subprocess.getstatusoutput(command)
    assert (code == 0) == succeeds, output
    return output


def test_an_environment_is_upgraded_in_place_and_repaired():
    shell(".venv/bin/pip install needed==1 added")
    shell("make environment")
    assert shell(".venv/bin/python -c 'import needed, added'").split() == ["2", "7"]
    (site,) = Path(".venv").glob("lib/*/site-packages")
    assert (site / "needed-2.dist-info/INSTALLER").read_text().strip() == "uv"
    assert any(site.glob("__pycache__/needed.*.pyc"))
    assert shell("make --silent environment") == ""

    for lost in site / "needed.py", Path(".venv/bin/pip"), *Path(".venv").glob(".installed-*"):
        lost.unlink()
    shell("make environment")
    assert shell(".venv/bin/python -c 'import needed, added'").split() == ["2", "7"]
    assert "small" in shell(".venv/bin/pip list")


def test_a_folder_of_wheels_can_replace_the_index():
    shell(".venv/bin/pip download -d wheels -r requirements-lock.txt")
    Path("limits.txt").write_text("needed<2\n")
    make = "PIP_NO_INDEX=1 PIP_FIND_LINKS='gone wheels' make environment"
    assert "needed<2" in shell(f"PIP_CONSTRAINT=limits.txt {make}", succeeds=False)
    assert "gone (does not exist)" in shell(make)
    assert shell(".venv/bin/python -c 'import needed'") == "2"


def test_a_failure_names_remedies_that_work():
    Path("pyproject.toml").write_text(PYPROJECT.replace('"needed"', '"needed>2"'))
    assert "run `make lock`" in shell("make environment", succeeds=False)
    shell("make lock")
    assert "localhost" not in Path("requirements-lock.txt").read_text()

    error = shell("UV_OFFLINE=1 UV_NO_CACHE=1 make environment", succeeds=False)
    assert "error: uv failed" in error and "INSTALLER=pip" in error and "secret" not in error
    shell("UV_OFFLINE=1 UV_NO_CACHE=1 make environment INSTALLER=pip")
    assert shell(".venv/bin/python -c 'import needed'") == "3"
