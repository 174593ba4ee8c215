"""Runs the example against a node that requires TLS and has access control. `./check` names the binary in CAIRN."""

import os
import secrets
import socket
import subprocess
import sys
import tempfile
import time
import unittest
import uuid
from pathlib import Path

from test_api import EXAMPLE_OUTPUT, TIMEOUT

ENVIRONMENT = {name: value for name, value in os.environ.items() if not name.startswith("CAIRN_")}
EXAMPLE = str(Path(__file__).with_name("example.py").absolute())
CA = {"CAIRN_TLS_CA": "certs/ca.crt"}
CERTIFICATE = {"CAIRN_TLS_CERT": "certs/shop.crt", "CAIRN_TLS_KEY": "certs/shop.key"}

SETTINGS = """
cluster.id = "{id}"
cluster.secret = "{secret}"
cluster.founders = [{{ node_id = 1, peer_address = "{peer}", client_address = "{client}" }}]
listen = {{ client = "{client}", peer = "{peer}", http = "" }}
tls = {{ cert_file = "certs/node.crt", key_file = "certs/node.key", client_ca_file = "certs/ca.crt" }}
auth.file = "auth.toml"
"""


class Secured(unittest.TestCase):
    directory: Path
    address: str

    @classmethod
    def run_with(cls, variables: dict[str, str], *command: str) -> subprocess.CompletedProcess[str]:
        return subprocess.run(
            command, check=False, cwd=cls.directory, env=ENVIRONMENT | variables, capture_output=True, text=True, timeout=TIMEOUT
        )

    @classmethod
    def cairn(cls, line: str) -> str:
        ended = cls.run_with({}, os.environ["CAIRN"], *line.split())
        assert ended.returncode == 0, ended
        return ended.stdout

    @classmethod
    def reserve_address(cls) -> str:
        """A socket that is bound but does not listen keeps the port from others, and lets the node bind it."""
        reserved = cls.enterClassContext(socket.socket())
        reserved.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        reserved.bind(("127.0.0.1", 0))
        return f"127.0.0.1:{reserved.getsockname()[1]}"

    @classmethod
    def setUpClass(cls) -> None:
        cls.directory = Path(cls.enterClassContext(tempfile.TemporaryDirectory()))
        for line in ["certs ca", "certs node node --host 127.0.0.1", "certs client shop", "certs ca --dir foreign"]:
            cls.cairn(line)
        by_token = cls.cairn("auth token web --token-file token --write cart|")
        (cls.directory / "auth.toml").write_text(f'{by_token}\n[principals.shop]\ncertificates = ["shop"]\nwrite = ["cart|"]\n')
        cls.address = cls.reserve_address()
        settings = SETTINGS.format(id=uuid.uuid4(), secret=secrets.token_hex(), peer=cls.reserve_address(), client=cls.address)
        (cls.directory / "cairn.toml").write_text(settings)
        command = [os.environ["CAIRN"], "node", "--config", "cairn.toml", "--in-memory", "--set", "telemetry.filter=error"]
        node = cls.enterClassContext(subprocess.Popen(command, cwd=cls.directory, env=ENVIRONMENT))
        cls.addClassCleanup(node.terminate)
        status, deadline = [os.environ["CAIRN"], "cluster", "status", "--endpoints", cls.address], time.monotonic() + TIMEOUT
        while (ended := cls.run_with(CA | CERTIFICATE, *status)).returncode != 0:
            assert node.poll() is None and time.monotonic() < deadline, ended
            time.sleep(0.1)

    def example(self, variables: dict[str, str]) -> subprocess.CompletedProcess[str]:
        return self.run_with(variables, sys.executable, EXAMPLE, self.address)

    def test_mutual_tls(self) -> None:
        ended = self.example(CA | CERTIFICATE)
        self.assertEqual(ended.stdout, EXAMPLE_OUTPUT, ended.stderr)

    def test_token(self) -> None:
        ended = self.example(CA | {"CAIRN_TOKEN_FILE": "token"})
        self.assertEqual(ended.stdout, EXAMPLE_OUTPUT, ended.stderr)

    def test_mistakes_are_named(self) -> None:
        mistakes = {"requires TLS": {}, "UNAUTHENTICATED": CA, "CERTIFICATE_VERIFY_FAILED": {"CAIRN_TLS_CA": "foreign/ca.crt"}}
        for expected, variables in mistakes.items():
            with self.subTest(expected):
                ended = self.example(variables)
                self.assertEqual((ended.returncode, ended.stdout), (1, ""))
                self.assertIn(expected, ended.stderr)
