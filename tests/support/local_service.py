"""A judge or sandbox on the loopback interface, with or without TLS."""

import contextlib
import json
import ssl
import subprocess
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer


class Service(contextlib.AbstractContextManager):
    """`answer(path)` gives a status, or a status and a JSON body. By default the body has "score"
    only with 200. It may block until `closed` is set."""

    def __init__(self, answer, tls_folder=None):
        self.answer, self.requests, self.closed = answer, [], threading.Event()
        self._server = _Server(("127.0.0.1", 0), _Handler)
        self._server.service = self
        self.address = f"127.0.0.1:{self._server.server_port}"
        self.url = f"{'https' if tls_folder else 'http'}://{self.address}"
        self.certificate, self.trust = False, ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        if tls_folder:
            self._use_tls(tls_folder)
        threading.Thread(target=self._server.serve_forever, args=[0.02], daemon=True).start()

    def __exit__(self, *_):
        self.closed.set()
        self._server.shutdown()
        self._server.server_close()

    def connections_of_last(self, requests):
        return len({client for client, _ in self.requests[-requests:]})

    def _use_tls(self, folder):
        self.certificate, key = str(folder / "certificate.pem"), str(folder / "key.pem")
        command = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 2"
        names = "-subj /CN=test -addext subjectAltName=IP:127.0.0.1"
        files = ["-keyout", key, "-out", self.certificate]
        subprocess.run([*command.split(), *names.split(), *files], check=True, capture_output=True)
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.load_cert_chain(self.certificate, key)
        self._server.socket = context.wrap_socket(self._server.socket, server_side=True)
        self.trust.load_verify_locations(self.certificate)


class _Server(ThreadingHTTPServer):
    request_queue_size = 256

    def handle_error(self, *_):
        """A client may hang up."""


class _Handler(BaseHTTPRequestHandler):
    protocol_version, disable_nagle_algorithm = "HTTP/1.1", True

    def do_GET(self):
        service = self.server.service
        service.requests.append((self.client_address, self.path))
        found = service.answer(self.path)
        default = {"score": 1.0} if found == 200 else {"error": "sorry"}
        status, body = found if isinstance(found, tuple) else (found, default)
        data = json.dumps(body).encode()
        self.send_response(status)
        self.send_header("Content-Type", "application/json")
        self.send_header("Content-Length", str(len(data)))
        self.end_headers()
        self.wfile.write(data)

    def log_message(self, *_):
        pass
