"""Runs `cairn node` processes on loopback. `./check` names the binary in CAIRN."""

import json
import os
import secrets
import socket
import subprocess
import tempfile
import time
import uuid
from contextlib import ExitStack
from pathlib import Path

TIMEOUT = 60
ENVIRONMENT = {name: value for name, value in os.environ.items() if not name.startswith("CAIRN_")}


class Cluster(ExitStack):
    """A cluster in a temporary directory. Leaving the context kills it."""

    def __init__(self, node_ids: list[int]) -> None:
        super().__init__()
        self.directory = Path(self.enter_context(tempfile.TemporaryDirectory()))
        self.addresses = {node: {port: self.reserve_address() for port in ("client", "peer", "http")} for node in node_ids}
        self.processes: dict[int, subprocess.Popen[bytes]] = {}
        self.variables = ENVIRONMENT | {"CAIRN_ENDPOINTS": ",".join(ports["client"] for ports in self.addresses.values())}

    def reserve_address(self) -> str:
        """A socket that is bound but does not listen keeps the port from others, and lets the node bind it."""
        reserved = self.enter_context(socket.socket())
        reserved.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        reserved.bind(("127.0.0.1", 0))
        return f"127.0.0.1:{reserved.getsockname()[1]}"

    def start(self, shards: int, settings: str = "") -> None:
        founders = ", ".join(
            f'{{ node_id = {node}, peer_address = "{ports["peer"]}", client_address = "{ports["client"]}" }}'
            for node, ports in self.addresses.items()
        )
        cluster = f'id = "{uuid.uuid4()}", secret = "{secrets.token_hex()}", shards = {shards}, founders = [{founders}]'
        for node, ports in self.addresses.items():
            listen = ", ".join(f'{port} = "{address}"' for port, address in ports.items())
            text = f'data_dir = "data-{node}"\nnode.id = {node}\ncluster = {{ {cluster} }}\nlisten = {{ {listen} }}\n{settings}'
            (self.directory / f"{node}.toml").write_text(text)
            self.start_node(node)
        deadline = time.monotonic() + TIMEOUT
        while self.run("cluster", "status", "--check").returncode != 0:
            assert time.monotonic() < deadline, [log.read_text() for log in self.directory.glob("*.log")]
            time.sleep(0.2)

    def start_node(self, node: int) -> None:
        with (self.directory / f"{node}.log").open("a") as log:
            command = [os.environ["CAIRN"], "node", "--config", f"{node}.toml"]
            self.processes[node] = subprocess.Popen(command, cwd=self.directory, env=ENVIRONMENT, stdout=log, stderr=log)
        self.callback(self.kill, node)

    def kill(self, node: int) -> None:
        self.processes[node].kill()
        self.processes[node].wait()

    def console_key(self, node: int) -> str:
        return (self.directory / f"data-{node}" / "console-key").read_text().strip()

    def run(self, *arguments: str, text: str = "") -> subprocess.CompletedProcess[str]:
        command = [os.environ["CAIRN"], *arguments]
        return subprocess.run(
            command,
            check=False,
            cwd=self.directory,
            env=self.variables,
            input=text,
            capture_output=True,
            text=True,
            timeout=TIMEOUT,
        )

    def cairn(self, *arguments: str, text: str = "") -> str:
        ended = self.run(*arguments, text=text)
        assert ended.returncode == 0, ended
        return ended.stdout

    def leaders(self) -> list[int]:
        """Waits for any election in progress."""
        deadline = time.monotonic() + TIMEOUT
        while True:
            leaders = [shard["leader"] for shard in json.loads(self.cairn("cluster", "status", "-o", "json"))["shards"]]
            if None not in leaders:
                return leaders
            assert time.monotonic() < deadline, leaders
            time.sleep(0.2)
