"""Real nodes on free loopback ports. `./check` names the binary in CAIRN."""

import json
import os
import shutil
import subprocess
import sys
import time
from pathlib import Path

import grpc

from cairn.v1.cluster_pb2 import StatusRequest
from cairn.v1.cluster_pb2_grpc import ClusterStub

CAIRN = os.environ["CAIRN"]
ENVIRONMENT = {name: value for name, value in os.environ.items() if not name.startswith("CAIRN_")}
PATIENCE = 60
EXAMPLE = Path(__file__).parents[1] / "example.py"
EXAMPLE_OUTPUT = """\
appended up to 2
conflict: the journal is at 2
read 3 plum
read 2 pear
received 1 apple
received 2 pear
received 3 plum
"""


def eventually(condition):
    """Returns the condition's first true value."""
    deadline = time.monotonic() + PATIENCE
    while not (value := condition()):
        assert time.monotonic() < deadline, "the condition never held"
        time.sleep(0.05)
    return value


def run(*command, cwd=None, **variables):
    return subprocess.run(
        command, check=False, cwd=cwd, env=ENVIRONMENT | variables, capture_output=True, text=True, timeout=PATIENCE
    )


def output_of(*command, **options):
    ended = run(*command, **options)
    assert ended.returncode == 0, ended.stderr
    return ended.stdout


def run_example(**variables):
    return run(sys.executable, EXAMPLE, **variables)


def start_node(config, *arguments):
    """The node stops when its standard input closes, so none outlives the tests."""
    command = [CAIRN, "node", "--stop-with-parent", "--config", config, *arguments]
    with config.with_suffix(".log").open("a") as log:
        return subprocess.Popen(command, cwd=config.parent, env=ENVIRONMENT, stdin=subprocess.PIPE, stdout=log, stderr=log)


def kill(process):
    process.kill()
    process.communicate()


class Cluster:
    def __init__(self, directory, nodes=3, shards=1, archive=None):
        """An archive is restored into a cluster of one node."""
        # `cairn dev` only writes the settings, because it would restart killed nodes.
        command = [CAIRN, "dev", f"--nodes={nodes}", f"--shards={shards}", "--free-ports", f"--dir={directory}"]
        with subprocess.Popen(command, env=ENVIRONMENT, stdout=subprocess.PIPE, text=True) as dev:
            try:
                line = next(line for line in dev.stdout if "CAIRN_ENDPOINTS=" in line)
            finally:
                dev.terminate()
                dev.communicate()
        self.endpoints = line.strip().split("CAIRN_ENDPOINTS=")[1].split(",")
        # A leader that moves by itself would repeat the batches of a test that expects each once.
        settings = ["--set=raft.spread_leaders=false"]
        if archive:
            shutil.rmtree(directory / "node-1")
            report = output_of(CAIRN, "restore", "--from", archive, "--config", directory / "node-1.toml", "-o", "json")
            settings.append(f"--set=cluster.id={json.loads(report)['cluster_id']}")
        self.nodes = {number: start_node(directory / f"node-{number}.toml", *settings) for number in range(1, nodes + 1)}

    def __enter__(self):
        eventually(lambda: all((status := self._status(address)) and not status.not_ready for address in self.endpoints))
        return self

    def __exit__(self, *_):
        for number in list(self.nodes):
            self.kill(number)

    def kill(self, number):
        kill(self.nodes.pop(number))

    def run(self, *arguments):
        return output_of(CAIRN, *arguments, CAIRN_ENDPOINTS=",".join(self.endpoints))

    def _status(self, address):
        with grpc.insecure_channel(address) as channel:
            try:
                return ClusterStub(channel).Status(StatusRequest(), timeout=5)
            except grpc.RpcError:
                return None
