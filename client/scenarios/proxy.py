"""A TCP proxy in front of each node, which stalls and cuts the client's connections at a chosen point."""

import asyncio
from contextlib import suppress
from typing import Literal

# Time for the data before a held point to reach its reader. If it is too short, a scenario only tests less.
SETTLE_SECONDS = 0.2
HTTP2_DATA, HTTP2_HEADERS = 0, 1

Held = Literal["request", "response", "event"]


class Hold:
    """Stops the first request or event that contains `pattern`, or the response to that request.

    Every connection to that node then stalls until the cut, so that a client that retries cannot get ahead of the scenario.
    """

    def __init__(self, held: Held, pattern: bytes) -> None:
        self.held, self.pattern, self.node = held, pattern, ""
        self.reached, self.cut, self.released, self.answered = (asyncio.Event() for _ in range(4))


class Proxy:
    def __init__(self) -> None:
        self.hold: Hold | None = None
        # If it is set, connections to the other nodes are closed immediately.
        self.only_node: str | None = None

    async def listen(self, node: str) -> str:
        """Returns a new address that leads to `node`."""

        async def accept(from_client: asyncio.StreamReader, client: asyncio.StreamWriter) -> None:
            with suppress(OSError):
                if self.only_node in (None, node):
                    from_node, to_node = await asyncio.open_connection(*node.rsplit(":", 1))
                    link = Link(self, node, client, to_node)
                    await asyncio.gather(link.relay_requests(from_client), link.relay_responses(from_node))
            client.close()

        server = await asyncio.start_server(accept, "127.0.0.1", 0)
        return f"127.0.0.1:{server.sockets[0].getsockname()[1]}"


class Link:
    """One connection through the proxy."""

    def __init__(self, proxy: Proxy, node: str, client: asyncio.StreamWriter, to_node: asyncio.StreamWriter) -> None:
        self.proxy, self.node, self.client, self.to_node = proxy, node, client, to_node
        self.hold: Hold | None = None

    async def catch(self, data: bytes, *kinds: Held) -> Hold | None:
        """Returns the hold if `data` reaches it. Waits while another connection to this node is held."""
        hold = self.proxy.hold
        if not hold or self.hold:
            return None
        if hold.node == self.node:
            await hold.cut.wait()
        elif not hold.node and hold.held in kinds and hold.pattern in data:
            self.hold, hold.node = hold, self.node
            hold.reached.set()
            return hold
        return None

    async def relay_requests(self, source: asyncio.StreamReader) -> None:
        with suppress(ConnectionError):
            while data := await source.read(1 << 16):
                if (hold := await self.catch(data, "request", "response")) and hold.held == "request":
                    # The end of the request may follow in a frame of its own.
                    with suppress(TimeoutError, ConnectionError):
                        data += await asyncio.wait_for(source.read(1 << 16), SETTLE_SECONDS)
                    await hold.cut.wait()
                    self.client.close()
                    await hold.released.wait()
                    self.to_node.write(data)
                    await hold.answered.wait()
                    break
                self.to_node.write(data)
        self.to_node.close()

    async def relay_responses(self, source: asyncio.StreamReader) -> None:
        with suppress(ConnectionError, asyncio.IncompleteReadError):
            while True:
                header = await source.readexactly(9)
                frame = header + await source.readexactly(int.from_bytes(header[:3]))
                await self.catch(frame, "event")
                if not self.hold:
                    self.client.write(frame)
                elif self.hold.held != "request":
                    await self.hold.cut.wait()
                    break
                elif self.hold.released.is_set() and header[3] in (HTTP2_DATA, HTTP2_HEADERS):
                    break
        if self.hold:
            # This includes a node that has closed the stalled connection, and so will never respond.
            self.hold.answered.set()
            await self.hold.cut.wait()
        self.client.close()
