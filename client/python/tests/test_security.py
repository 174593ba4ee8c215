"""Uses a node that requires TLS and has access control."""

import secrets
import shutil
import uuid
from contextlib import chdir

import pytest

from cairn_client import CairnError, Client
from cluster import CAIRN, EXAMPLE_OUTPUT, eventually, kill, output_of, run, run_example, start_node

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


@pytest.fixture(scope="module")
def address(tmp_path_factory, reserve_address):
    """The node's address. Its files are in the working directory."""
    directory, address = tmp_path_factory.mktemp("secured"), reserve_address()
    with chdir(directory):
        for line in ["ca", "node node --host 127.0.0.1,cairn.test", "client shop", "ca --dir foreign"]:
            output_of(CAIRN, "certs", *line.split())
        by_token = output_of(CAIRN, "auth", "token", "web", "--token-file", "token", "--write", "cart|", "--consume", "granted")
        by_token += output_of(CAIRN, "auth", "token", "operator", "--token-file", "admin.token", "--role", "admin")
        (directory / "auth.toml").write_text(f'{by_token}\n[principals.shop]\ncertificates = ["shop"]\nwrite = ["cart|"]\n')
        config = directory / "cairn.toml"
        config.write_text(SETTINGS.format(id=uuid.uuid4(), secret=secrets.token_hex(), peer=reserve_address(), client=address))
        node = start_node(config, "--in-memory")
        eventually(lambda: run(CAIRN, "cluster", "status", "--endpoints", address, **CA, **CERTIFICATE).returncode == 0)
        yield address
        kill(node)


@pytest.mark.parametrize("identity", [CERTIFICATE, {"CAIRN_TOKEN_FILE": "token"}], ids=["certificate", "token"])
def test_example_takes_its_credentials_from_the_variables(address, identity):
    ended = run_example(CAIRN_ENDPOINTS=address, **CA, **identity)
    assert (ended.stdout, ended.stderr) == (EXAMPLE_OUTPUT, "")


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        ({}, "requires TLS"),
        ({"tls_ca": "certs/ca.crt"}, "token"),
        ({"tls_ca": "certs/ca.crt", "token": "wrong"}, "token"),
        ({"tls_ca": "foreign/ca.crt"}, "the node's certificate was refused"),
        ({"tls_ca": "certs/ca.crt", "tls_server_name": "other.test"}, "the node's certificate was refused"),
    ],
)
def test_mistake_is_named_and_leaves_no_doubt(address, options, expected):
    with Client(address, **options) as cairn, pytest.raises(CairnError, match=expected) as raised:
        cairn.append("cart|1", b"", after=0)
    assert (type(raised.value), raised.value.reason) == (CairnError, "UNAUTHENTICATED")


def test_tls_to_a_plain_node_is_named(cluster, address):
    with Client(cluster.endpoints, tls_ca="certs/ca.crt") as cairn, pytest.raises(CairnError, match="does not use TLS"):
        cairn.highest("a")


def test_missing_grant_is_denied(address):
    with Client(address, tls_ca="certs/ca.crt", tls_server_name="cairn.test", token_file="token") as cairn:
        for call in [
            lambda: cairn.append("other", b"", after=0),
            lambda: cairn.save_snapshot("other", 1, bytes(30 << 20)),
            lambda: cairn.groups.create("other"),
            lambda: cairn.groups.pause("granted"),
            lambda: next(cairn.consume("other")),
        ]:
            with pytest.raises(CairnError) as raised:
                call()
            assert (type(raised.value), raised.value.reason) == (CairnError, "DENIED")


def test_member_needs_the_grant_consume(address, name):
    with Client(address, tls_ca="certs/ca.crt", token_file="admin.token") as admin:
        for group in ["granted", "cart|readable"]:
            admin.groups.create(group, prefix=f"cart|{name}")
    with Client(address, tls_ca="certs/ca.crt", token_file="token") as cairn:
        cairn.append(f"cart|{name}", b"seen", after=0)
        assert [event.data for event in next(cairn.consume("granted"))] == [b"seen"]
        with pytest.raises(CairnError, match="DENIED.*consume = "):
            next(cairn.consume("cart|readable"))


def test_rotated_token_is_used_and_a_damaged_file_is_not(address, tmp_path, name, caplog):
    file = tmp_path / "token"
    file.write_text("revoked")
    with Client(address, tls_ca="certs/ca.crt", token_file=file) as cairn:
        with pytest.raises(CairnError, match="UNAUTHENTICATED"):
            cairn.highest(f"cart|{name}")
        shutil.copy("token", file)
        assert cairn.append(f"cart|{name}", b"", after=0) == 1
        file.write_text("")
        eventually(lambda: cairn.highest(f"cart|{name}") == 1 and "Keeping the previous credentials" in caplog.text)


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        ({"tls_ca": "token"}, "token must hold certificates"),
        ({"tls_cert": "certs/shop.crt", "tls_key": "certs/node.key"}, "must hold a certificate and its unencrypted key"),
        ({"tls": True, "token_file": "certs/ca.crt"}, "must hold one token"),
        ({"tls_ca": "missing"}, "cannot read .*missing"),
    ],
)
def test_bad_file_is_refused_before_connecting(address, options, expected):
    with pytest.raises(ValueError, match=expected):
        Client(address, **options)
