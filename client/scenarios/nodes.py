"""Real nodes on free loopback ports."""

import asyncio
import json
import os
import shutil
import socket
import tomllib
from asyncio.subprocess import DEVNULL, PIPE, Process
from contextlib import suppress
from pathlib import Path
from typing import Any

POLL_SECONDS = 0.05
BLOCK_PORTS = 32
ENVIRONMENT = {name: value for name, value in os.environ.items() if not name.startswith("CAIRN_")}


class CommandError(Exception):
    pass


class Nodes:
    """A cluster with one shard. Its node ids start at 1."""

    def __init__(self, cairn: str, directory: Path) -> None:
        self.cairn, self.directory = cairn, directory
        self.addresses: dict[int, str] = {}
        self.processes: dict[int, Process] = {}
        self.reservations: list[socket.socket] = []
        self.settings = ["--set=raft.spread_leaders=false"]

    async def create(self, count: int) -> None:
        # `cairn dev` only writes the settings, because it would restart killed nodes.
        arguments = ["dev", f"--nodes={count}", "--shards=1", "--free-ports", f"--dir={self.directory}"]
        dev = await asyncio.create_subprocess_exec(self.cairn, *arguments, env=ENVIRONMENT, stdin=DEVNULL, stdout=PIPE)
        try:
            assert dev.stdout
            line = await anext(line async for line in dev.stdout if b"CAIRN_ENDPOINTS=" in line)
            self.addresses = dict(enumerate(line.decode().split("CAIRN_ENDPOINTS=")[1].strip().split(","), 1))
            self.reserve_ports()
        finally:
            with suppress(ProcessLookupError):
                dev.terminate()
            await dev.communicate()

    def reserve_ports(self) -> None:
        """Keeps concurrent tests from taking the ports of a stopped node, in the same way as `cairn_bench::KeptPorts`."""
        listens = [tomllib.loads((self.directory / f"node-{node}.toml").read_text())["listen"] for node in self.addresses]
        for block in {int(address.rsplit(":", 1)[1]) // BLOCK_PORTS for listen in listens for address in listen.values()}:
            self.reservations.append(socket.socket(type=socket.SOCK_DGRAM))
            with suppress(OSError):
                self.reservations[-1].bind(("127.0.0.1", (block + 1) * BLOCK_PORTS - 1))

    async def start(self) -> None:
        """Starts the nodes that are not running, and waits until all are ready."""
        stopped = self.addresses.keys() - self.processes.keys()
        for node in stopped:
            # The node stops when its standard input closes, so none outlives this program.
            arguments = ["node", "--stop-with-parent", f"--config={self.directory}/node-{node}.toml", *self.settings]
            with (self.directory / f"node-{node}.log").open("a") as log:
                self.processes[node] = await asyncio.create_subprocess_exec(
                    self.cairn, *arguments, env=ENVIRONMENT, stdin=PIPE, stdout=log, stderr=log
                )
        if stopped:
            await self.leader()

    async def leader(self) -> int:
        """Waits until all nodes are ready and one of them leads, and returns its id."""
        while True:
            assert all(process.returncode is None for process in self.processes.values()), "a node has exited"
            with suppress(CommandError):
                status = await self.json("cluster", "status")
                if all(node["state"] == "ready" for node in status["nodes"]) and status["shards"][0]["leader_answers"]:
                    return int(status["shards"][0]["leader"])
            await asyncio.sleep(POLL_SECONDS)

    async def kill(self, *nodes: int) -> None:
        for node in nodes:
            process = self.processes.pop(node)
            with suppress(ProcessLookupError):
                process.kill()
            await process.wait()

    async def back_up(self) -> None:
        await self.run("backup", "create", f"--to={self.directory}/archive")

    async def restore(self) -> None:
        """Replaces a cluster of one node with its backup, at the same address."""
        await self.kill(1)
        shutil.rmtree(self.directory / "node-1")
        report = await self.json("restore", f"--from={self.directory}/archive", f"--config={self.directory}/node-1.toml")
        shutil.rmtree(self.directory / "archive")
        self.settings.append(f"--set=cluster.id={report['cluster_id']}")
        await self.start()

    async def run(self, *arguments: str, lines: bytes = b"") -> bytes:
        """Runs a command of the CLI, which bypasses the proxy."""
        environment = ENVIRONMENT | {"CAIRN_ENDPOINTS": ",".join(self.addresses.values())}
        words = [self.cairn, "--deadline=60s", "-o", "json", *arguments]
        process = await asyncio.create_subprocess_exec(*words, env=environment, stdin=PIPE, stdout=PIPE, stderr=PIPE)
        output, errors = await process.communicate(lines)
        if process.returncode:
            raise CommandError(errors.decode())
        return output

    async def json(self, *arguments: str) -> Any:
        return json.loads(await self.run(*arguments))
