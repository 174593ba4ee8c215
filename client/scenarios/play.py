"""Plays scenarios.toml for the client that started this program: play.py CAIRN CALL... See README.md."""

import asyncio
import os
import shutil
import sys
import tempfile
import tomllib
import traceback
from itertools import pairwise
from pathlib import Path

from nodes import POLL_SECONDS, Nodes
from proxy import SETTLE_SECONDS, Hold, Proxy

PATIENCE_SECONDS = 120
CLIENT_TIMEOUT_SECONDS = 60
# An event is twice this, which exceeds a page. Its mark fills the second half, so no frame that has it ends an earlier event.
HALF_EVENT_BYTES = 300_000


class Player:
    """Plays one scenario, on a journal of its own."""

    def __init__(self, nodes: Nodes, proxy: Proxy, endpoints: str, name: str, call: str) -> None:
        self.nodes, self.proxy, self.endpoints, self.call = nodes, proxy, endpoints, call
        self.group, self.journal = name, f"{name}|"
        self.line, self.offset = "", ""
        self.offsets: dict[str, str] = {}
        self.deliveries: list[str] = []
        proxy.hold = proxy.only_node = None

    def mark(self, number: int | str) -> str:
        return f"<{self.journal}{number}>"

    async def state(self, field: str) -> int:
        return int((await self.nodes.json("journal", "highest", self.journal))[field])

    def send(self, words: list[str]) -> None:
        match words:
            case ["connect", seconds]:
                words = ["connect", self.endpoints, seconds, ",".join(self.nodes.addresses.values())]
            case ["call", number]:
                words = [self.call, self.journal, number]
            case ["append", number, writer]:
                words = ["append", self.journal, number, writer, self.mark(number)]
            case ["resume", name]:
                words = ["resume", self.journal, self.offsets[name]]
            case ["join"]:
                words = ["join", self.group]
            case [("subscribe" | "tail" | "take") as call, *arguments]:
                words = [call, self.journal, *arguments]
            case _:
                raise ValueError(f"there is no such step, or it needs a hold: {words}")
        print(*words, flush=True)

    async def receive(self) -> str:
        """Returns the runner's answer without its offset and its comment."""
        self.line = await asyncio.to_thread(sys.stdin.readline)
        assert self.line, "the runner has ended"
        answer, _, offset = self.line.partition("#")[0].partition("@")
        self.offset = offset.strip()
        return answer.strip()

    async def expect(self, expected: list[str]) -> None:
        answer = await self.receive()
        match expected:
            case ["keys", last]:
                self.deliveries += answer.split()
                self.check_keys(int(last))
            case _:
                assert answer in " ".join(expected).split(" or "), f"the client answered: {self.line}"

    def check_keys(self, last: int) -> None:
        """A group may repeat events, but it leaves none out, and an event keeps its key."""
        keys: dict[int, list[int]] = {}
        for delivery in self.deliveries:
            assert delivery.count(":") == 2, f"the client answered: {self.line}"
            number, *key = map(int, delivery.split(":"))
            assert keys.setdefault(number, key) == key, f"a key has changed: {self.deliveries}"
        assert list(keys) == list(range(1, last + 1)), f"an event is missing or out of order: {self.deliveries}"
        assert all(earlier < later for earlier, later in pairwise(keys.values())), f"the keys do not rise: {self.deliveries}"

    async def step(self, words: list[str]) -> None:
        nodes, hold = self.nodes, self.proxy.hold
        match words:
            case ["write", count]:
                first = await self.state("highest") + 1
                marks = [self.mark(first + index).encode() for index in range(int(count))]
                lines = b"".join(b"." * HALF_EVENT_BYTES + mark * (HALF_EVENT_BYTES // len(mark)) + b"\n" for mark in marks)
                await nodes.run("journal", "append", self.journal, "--atomic", "--tag", self.journal, lines=lines)
            case ["journal", name, *arguments]:
                await nodes.run("journal", name, self.journal, *arguments)
            case ["create-group"]:
                await nodes.run("consumer", "create", self.group, "--prefix", self.journal)
            case ["back-up"]:
                await nodes.back_up()
            case ["restore"]:
                await nodes.restore()
            case ["reach-only", ("leader" | "follower") as role]:
                leader = await nodes.leader()
                self.proxy.only_node = nodes.addresses[leader if role == "leader" else leader % len(nodes.addresses) + 1]
            case ["kill-leader"]:
                await nodes.kill(await nodes.leader())
                self.proxy.only_node = None
            case ["hold-event", number]:
                self.proxy.hold = Hold("event", self.mark(number).encode())
            case ["hold-append", number]:
                self.proxy.hold = Hold("request", self.mark(number).encode())
            case ["hold-response", number]:
                self.proxy.hold = Hold("response", self.mark(number).encode())
            case ["hold-deletion", number]:
                # The first two fields of a DeleteToRequest.
                self.proxy.hold = Hold("request", bytes([0x0A, len(self.journal), *self.journal.encode(), 0x10, int(number)]))
            case ["cut"] if hold:
                hold.cut.set()
            case ["release"] if hold:
                hold.released.set()
                await hold.answered.wait()
            case ["keep-offset", name]:
                assert self.offset, f"the answer has no offset: {self.line}"
                self.offsets[name] = self.offset
            case ["expect", *expected]:
                await self.expect(expected)
            case ["highest", expected]:
                while (highest := await self.state("highest")) < int(expected):
                    await asyncio.sleep(POLL_SECONDS)
                assert highest == int(expected), f"the journal ends at {highest}"
            case ["deleted-to", expected]:
                deleted_to = await self.state("deleted_to")
                assert deleted_to == int(expected), f"the journal is deleted to {deleted_to}"
            case ["until-stored", *call]:
                self.send(call)
                while (answer := await self.receive()) != "stored":
                    assert answer in ("failed", "unknown"), f"the client answered: {self.line}"
                    self.send(call)
            case ["until-unknown", *call] if hold:
                # On a busy machine, a short timeout can end before the request is sent.
                answers = set()
                while not hold.reached.is_set():
                    self.send(call)
                    answers.add(await self.receive())
                assert answers - {"failed"} == {"unknown"}, f"the client answered: {self.line}"
            case _ if "->" in words:
                self.send(words[: words.index("->")])
                await self.expect(words[words.index("->") + 1 :])
            case _:
                self.send(words)
                assert hold, "a call needs a hold, or an answer to expect"
                await hold.reached.wait()
                await asyncio.sleep(SETTLE_SECONDS)


async def play(cairn: str, calls: list[str], directory: Path, clusters: list[Nodes]) -> None:
    scenarios = tomllib.loads(Path(__file__).with_name("scenarios.toml").read_text())["scenario"]
    runs = [(scenario, call) for scenario in scenarios for call in scenario.get("calls", [""]) if call in ["", *calls]]
    assert {call for _, call in runs} >= set(calls), f"the scenarios do not use each of these calls: {calls}"
    proxy, endpoints = Proxy(), ""
    for index, (scenario, call) in enumerate(runs):
        count, step = scenario.get("nodes", 1), "start the nodes"
        try:
            async with asyncio.timeout(PATIENCE_SECONDS):
                if not clusters or len(clusters[-1].addresses) != count:
                    clusters.append(Nodes(cairn, directory / f"cluster-{len(clusters)}"))
                    await clusters[-1].create(count)
                    endpoints = ",".join([await proxy.listen(node) for node in clusters[-1].addresses.values()])
                await clusters[-1].start()
            player = Player(clusters[-1], proxy, endpoints, f"scenario-{index}", call)
            for step in [f"connect {CLIENT_TIMEOUT_SECONDS} -> done", *scenario["steps"]]:
                await asyncio.wait_for(player.step(step.split()), PATIENCE_SECONDS)
        except Exception as error:
            error.add_note(f"FAILED: {scenario['name']} {call}, at `{step}`. The nodes' logs are in {directory}")
            raise


async def main(cairn: str, *calls: str) -> None:
    directory, has_passed = Path(tempfile.mkdtemp(prefix="cairn-scenarios-")), False
    clusters: list[Nodes] = []
    try:
        await play(cairn, list(calls), directory, clusters)
        has_passed = True
    except Exception:  # noqa: BLE001
        traceback.print_exc()
    for nodes in clusters:
        await nodes.kill(*nodes.processes)
    if has_passed:
        shutil.rmtree(directory)
    # A normal exit would wait for the thread that reads a stuck runner's answer.
    os._exit(0 if has_passed else 1)


asyncio.run(main(*sys.argv[1:]))
