"""Plays scenarios.toml for the client that started this program: play.py CAIRN CALL... See README.md."""

from __future__ import annotations

import asyncio
import json
import os
import sys
import tomllib
from contextlib import suppress
from pathlib import Path

PATIENCE_SECONDS = 120
# Time for the data before a held point to reach its reader. If it is too short, a scenario only tests less.
SETTLE_SECONDS = 0.2
# An event is twice this, which exceeds a page. Its mark fills the second half, so no frame that has it ends an earlier event.
HALF_EVENT_BYTES = 300_000
ENVIRONMENT = {name: value for name, value in os.environ.items() if not name.startswith("CAIRN_")}
HTTP2_DATA, HTTP2_HEADERS = 0, 1


class Hold:
    """Stops the first connection that carries `pattern`, in either direction."""

    def __init__(self, pattern: bytes) -> None:
        self.pattern = pattern
        self.reached, self.cut, self.released, self.answered = (asyncio.Event() for _ in range(4))

    def catches(self, data: bytes) -> bool:
        if self.reached.is_set() or self.pattern not in data:
            return False
        self.reached.set()
        return True


class Link:
    """One connection through the proxy."""

    def __init__(self, player: Player, client: asyncio.StreamWriter, node: asyncio.StreamWriter) -> None:
        self.player, self.client, self.node = player, client, node
        self.held_request: Hold | None = None

    async def relay_requests(self, source: asyncio.StreamReader) -> None:
        with suppress(ConnectionError):
            while data := await source.read(1 << 16):
                if (hold := self.player.hold) and hold.catches(data):
                    self.held_request = hold
                    # The end of the request may follow in a frame of its own.
                    with suppress(TimeoutError):
                        data += await asyncio.wait_for(source.read(1 << 16), SETTLE_SECONDS)
                    await hold.cut.wait()
                    self.client.close()
                    await hold.released.wait()
                    self.node.write(data)
                    await hold.answered.wait()
                    break
                self.node.write(data)
        self.node.close()

    async def relay_responses(self, source: asyncio.StreamReader) -> None:
        with suppress(ConnectionError, asyncio.IncompleteReadError):
            while True:
                header = await source.readexactly(9)
                frame = header + await source.readexactly(int.from_bytes(header[:3]))
                if hold := self.held_request:
                    if hold.released.is_set() and header[3] in (HTTP2_DATA, HTTP2_HEADERS):
                        hold.answered.set()
                elif (hold := self.player.hold) and hold.catches(frame):
                    await hold.cut.wait()
                    break
                else:
                    self.client.write(frame)
        self.client.close()


class Player:
    def __init__(self, cairn: str, node: str) -> None:
        self.cairn, self.node = cairn, node
        self.hold: Hold | None = None
        self.call, self.journal, self.highest = "", "", 0

    async def accept(self, from_client: asyncio.StreamReader, client: asyncio.StreamWriter) -> None:
        # A client that gives up on the held connection must not get ahead of the scenario.
        if self.hold and self.hold.reached.is_set():
            await self.hold.cut.wait()
        host, port = self.node.rsplit(":", 1)
        from_node, node = await asyncio.open_connection(host, port)
        link = Link(self, client, node)
        await asyncio.gather(link.relay_requests(from_client), link.relay_responses(from_node))

    async def command(self, name: str, *arguments: str, lines: bytes = b"") -> bytes:
        words = [self.cairn, "--endpoints", self.node, "-o", "json", "journal", name, self.journal, *arguments]
        pipe = asyncio.subprocess.PIPE
        process = await asyncio.create_subprocess_exec(*words, env=ENVIRONMENT, stdin=pipe, stdout=pipe, stderr=pipe)
        output, errors = await process.communicate(lines)
        assert process.returncode == 0, errors.decode()
        return output

    def mark(self, number: int) -> bytes:
        return f"<{self.journal}{number}>".encode()

    async def step(self, words: list[str]) -> None:
        match words:
            case ["write", count]:
                marks = [self.mark(self.highest + 1 + index) for index in range(int(count))]
                lines = b"".join(b"." * HALF_EVENT_BYTES + mark * (HALF_EVENT_BYTES // len(mark)) + b"\n" for mark in marks)
                await self.command("append", "--atomic", "--tag", self.journal, lines=lines)
                self.highest += int(count)
            case ["hold-event", number]:
                self.hold = Hold(self.mark(int(number)))
            case ["hold-deletion", number]:
                # The first two fields of a DeleteToRequest.
                self.hold = Hold(bytes([0x0A, len(self.journal), *self.journal.encode(), 0x10, int(number)]))
            case ["call", number] if self.hold:
                print(self.call, self.journal, number, flush=True)
                await self.hold.reached.wait()
                await asyncio.sleep(SETTLE_SECONDS)
            case ["cut"] if self.hold:
                self.hold.cut.set()
            case ["release"] if self.hold:
                self.hold.released.set()
                await self.hold.answered.wait()
            case ["journal", name, *arguments]:
                await self.command(name, *arguments)
            case ["expect", *expected]:
                answer = (await asyncio.to_thread(sys.stdin.readline)).split()
                assert answer == expected, f"the client answered: {' '.join(answer)}"
            case ["deleted-to", expected]:
                deleted_to = json.loads(await self.command("highest"))["deleted_to"]
                assert deleted_to == int(expected), f"the journal is deleted to {deleted_to}"
            case _:
                raise ValueError(f"there is no such step, or it needs a hold: {words}")

    async def play(self, calls: list[str]) -> bool:
        scenarios = tomllib.loads(Path(__file__).with_name("scenarios.toml").read_text())["scenario"]
        runs = [(scenario, call) for scenario in scenarios for call in scenario["calls"] if call in calls]
        assert {call for _, call in runs} == set(calls) and calls, f"the scenarios do not use each of these calls: {calls}"
        for index, (scenario, call) in enumerate(runs):
            self.call, self.journal, self.highest, self.hold = call, f"scenario-{index}|", 0, None
            for step in scenario["steps"]:
                try:
                    await asyncio.wait_for(self.step(step.split()), PATIENCE_SECONDS)
                except (AssertionError, TimeoutError) as error:
                    print(f"FAILED: {scenario['name']} ({call}), at `{step}`: {error!r}", file=sys.stderr)
                    return False
        return True


async def main(cairn: str, *calls: str) -> None:
    arguments = ["dev", "--nodes=1", "--shards=1", "--free-ports"]
    dev = await asyncio.create_subprocess_exec(
        cairn, *arguments, env=ENVIRONMENT, stdin=asyncio.subprocess.DEVNULL, stdout=asyncio.subprocess.PIPE
    )
    try:
        assert dev.stdout
        line = await anext(line async for line in dev.stdout if b"CAIRN_ENDPOINTS=" in line)
        player = Player(cairn, line.decode().split("CAIRN_ENDPOINTS=")[1].strip())
        proxy = await asyncio.start_server(player.accept, "127.0.0.1", 0)
        print(f"127.0.0.1:{proxy.sockets[0].getsockname()[1]}", flush=True)
        has_passed = await player.play(list(calls))
    finally:
        dev.terminate()
        await dev.communicate()
    # A normal exit would wait for the thread that reads a stuck runner's answer.
    os._exit(0 if has_passed else 1)


asyncio.run(main(*sys.argv[1:]))
