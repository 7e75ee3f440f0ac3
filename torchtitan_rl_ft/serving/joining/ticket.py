"""The ticket with which a machine joins a job, and the key in the run folder behind it."""

from __future__ import annotations

import base64
import datetime
import hashlib
import hmac
import re
import ssl
from dataclasses import dataclass, field
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ed25519

from torchtitan_rl_ft.base.files import read_if_exists, write_atomic, write_once
from torchtitan_rl_ft.base.host.address import is_address
from torchtitan_rl_ft.config.errors import ConfigError

TICKET_ENV = "TORCHTITAN_RL_FT_TICKET"

_TICKET = re.compile(r"([^/]+)/([\w-]{43})/([\w-]{43})", re.ASCII)


@dataclass(frozen=True)
class Ticket:
    address: str
    """HOST:PORT."""

    certificate: bytes
    """The SHA-256 of the job's certificate. A worker tells nobody else its secret."""

    secret: str = field(repr=False)

    @classmethod
    def parse(cls, text: str) -> Ticket:
        """Raises ConfigError, which does not repeat `text`."""
        found = _TICKET.fullmatch(text.strip())
        if found is None or not is_address(found[1]):
            raise ConfigError(
                "this is not a whole ticket: copy the line that `torchtitan ticket RUN` prints, "
                "which has the form HOST:PORT/CERTIFICATE/SECRET"
            )
        return cls(found[1], base64.urlsafe_b64decode(f"{found[2]}="), found[3])

    @property
    def text(self) -> str:
        return f"{self.address}/{_word(self.certificate)}/{self.secret}"


@dataclass(frozen=True)
class JoinKey:
    """A private key with its certificate, as the file at `path` has them. The ticket's secret
    follows from the key, so a new key revokes the ticket."""

    path: Path
    pem: bytes = field(repr=False)

    @classmethod
    def at(cls, path: Path) -> JoinKey:
        """The key in `path`, which is created if it is missing. Raises OSError."""
        while (pem := read_if_exists(path)) is None:
            write_once(path, _new_pem())  # another process may be first
        return cls(path, pem)

    @classmethod
    def replace(cls, path: Path) -> JoinKey:
        """Raises OSError."""
        write_atomic(path, pem := _new_pem())
        return cls(path, pem)

    @property
    def secret(self) -> str:
        return _word(hmac.digest(self.pem, b"ticket", hashlib.sha256))

    def ticket(self, address: str) -> Ticket:
        """Raises ValueError if the file is damaged."""
        certificate = x509.load_pem_x509_certificate(self.pem)
        return Ticket(address, certificate.fingerprint(hashes.SHA256()), self.secret)

    def tls(self) -> ssl.SSLContext:
        """Reads the file again. Raises OSError."""
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.minimum_version = ssl.TLSVersion.TLSv1_3
        context.load_cert_chain(self.path)
        return context


def _new_pem() -> bytes:
    """Workers compare the certificate's digest, so its name and dates mean nothing."""
    key = ed25519.Ed25519PrivateKey.generate()
    name = x509.Name.from_rfc4514_string("CN=torchtitan")
    first, last = datetime.datetime(2000, 1, 1), datetime.datetime(9999, 12, 31)
    certificate = x509.CertificateBuilder(
        name, name, key.public_key(), x509.random_serial_number(), first, last
    ).sign(key, None)
    pem, plain = serialization.Encoding.PEM, serialization.NoEncryption()
    private = key.private_bytes(pem, serialization.PrivateFormat.PKCS8, plain)
    return certificate.public_bytes(pem) + private


def _word(digest: bytes) -> str:
    return base64.urlsafe_b64encode(digest).decode().rstrip("=")
