"""The connections to one cluster: which is in use, and with what credentials."""

import asyncio
import logging
import random
import time

import grpc

from ._credentials import Credentials
from ._process import check_process, is_forked
from ._settings import Settings

RELOAD_SECONDS = 2
# Failures come in bursts, and each new connection costs a handshake.
RECONNECT_SECONDS = 0.25
CHANNEL_OPTIONS = (
    ("grpc.max_receive_message_length", 8 << 20),
    # gRPC's own retries would hide attempts that may have been applied.
    ("grpc.enable_retries", 0),
    ("grpc.service_config_disable_resolution", 1),
    # Channels to one address would share a connection, so a load balancer could not choose another node.
    ("grpc.use_local_subchannel_pool", 1),
    ("grpc.enable_http_proxy", 0),
    ("grpc.keepalive_time_ms", 10_000),
    ("grpc.keepalive_timeout_ms", 10_000),
)

log = logging.getLogger(__package__)


class Connection:
    def __init__(self, address: str, settings: Settings, credentials: Credentials) -> None:
        self.address = address
        self.created = time.monotonic()
        self.users = 0
        self.has_responded = False
        target, options = f"dns:///{address}", list[tuple[str, int | str]](CHANNEL_OPTIONS)
        if settings.tls_server_name:
            options.append(("grpc.ssl_target_name_override", settings.tls_server_name))
        if settings.tls:
            tls = grpc.ssl_channel_credentials(credentials.ca, credentials.key, credentials.cert)
            self.channel = grpc.aio.secure_channel(target, tls, options)
        else:
            self.channel = grpc.aio.insecure_channel(target, options)

    @property
    def is_established(self) -> bool:
        return self.has_responded and self.channel.get_state() == grpc.ChannelConnectivity.READY


class Endpoints:
    def __init__(self, settings: Settings) -> None:
        self.settings = settings
        self.cluster_id: str | None = None
        self.is_closed = False
        self._credentials = Credentials.read(settings).checked(settings)
        self._next_reload = 0.0
        self._reload_error = ""
        self._loop: asyncio.AbstractEventLoop | None = None
        self._connections: dict[int, Connection] = {}
        self._retired: set[Connection] = set()
        # Spreads the clients of an application over the nodes.
        self._current = random.randrange(len(settings.addresses))

    def acquire(self) -> Connection:
        """The connection for the next attempt, which must `release` it."""
        check_process()
        self._loop = self._loop or asyncio.get_running_loop()
        if self._loop is not asyncio.get_running_loop():
            raise RuntimeError("this AsyncClient belongs to another event loop: create one for each loop")
        if time.monotonic() >= self._next_reload:
            self._reload()
        if self._current not in self._connections:
            address = self.settings.addresses[self._current]
            self._connections[self._current] = Connection(address, self.settings, self._credentials)
        connection = self._connections[self._current]
        connection.users += 1
        return connection

    async def release(self, connection: Connection) -> None:
        connection.users -= 1
        await self._close([retired for retired in self._retired if not retired.users])

    def metadata(self) -> tuple[tuple[str, str], ...]:
        token = self._credentials.token
        values = {"cairn-cluster-id": self.cluster_id, "authorization": token and f"Bearer {token}"}
        return tuple((key, value) for key, value in values.items() if value)

    def fail_over(self, failed: Connection) -> None:
        """Moves to the next address, unless another call already has. The failed one will get a new connection."""
        if self._connections.get(self._current) is failed:
            if time.monotonic() - failed.created > RECONNECT_SECONDS:
                self._retired.add(self._connections.pop(self._current))
            self._current = (self._current + 1) % len(self.settings.addresses)

    def reload_soon(self) -> None:
        self._next_reload = 0

    async def close(self) -> None:
        self.is_closed = True
        if is_forked():  # The connections are the parent's.
            return
        self._retire_all()
        await self._close(list(self._retired))

    async def _close(self, connections: list[Connection]) -> None:
        self._retired.difference_update(connections)
        for connection in connections:
            await connection.channel.close()

    def _retire_all(self) -> None:
        self._retired.update(self._connections.values())
        self._connections.clear()

    def _reload(self) -> None:
        self._next_reload = time.monotonic() + RELOAD_SECONDS
        try:
            if (latest := Credentials.read(self.settings)) != self._credentials:
                self._credentials = latest.checked(self.settings)
                self._retire_all()
            self._reload_error = ""
        except ValueError as error:
            if self._reload_error != str(error):
                self._reload_error = str(error)
                log.warning("Keeping the previous credentials: %s", error)
