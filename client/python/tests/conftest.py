import os
import socket
import uuid

import pytest

from cairn_client import Client
from cluster import ENVIRONMENT, Cluster
from proxy import Proxy


@pytest.fixture(autouse=True)
def without_variables(monkeypatch):
    for variable in os.environ.keys() - ENVIRONMENT.keys():
        if variable.startswith("CAIRN_"):
            monkeypatch.delenv(variable)


@pytest.fixture(scope="session")
def cluster(tmp_path_factory):
    """With one shard, two of the nodes have to forward every write."""
    with Cluster(tmp_path_factory.mktemp("cluster")) as cluster:
        yield cluster


@pytest.fixture
def cairn(cluster):
    with Client(cluster.endpoints) as client:
        yield client


@pytest.fixture
def proxy(cluster):
    with Proxy(cluster.endpoints[0]) as proxy:
        yield proxy


@pytest.fixture
def proxied(proxy):
    with Client(proxy.address) as client:
        yield client


@pytest.fixture
def name():
    """A persistence id, prefix or group name that no other test uses."""
    return uuid.uuid4().hex


@pytest.fixture(scope="session")
def reserve_address():
    """A socket that is bound but does not listen refuses connections, keeps the port from others, and lets a node bind it."""
    sockets = []

    def reserve():
        sockets.append(reserved := socket.socket())
        reserved.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        reserved.bind(("127.0.0.1", 0))
        return f"127.0.0.1:{reserved.getsockname()[1]}"

    yield reserve
    for reserved in sockets:
        reserved.close()
