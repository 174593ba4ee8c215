"""Three member processes consume the demo's sample while one of them and the leader are killed."""

import json
import subprocess
import sys
from collections import defaultdict
from contextlib import ExitStack
from pathlib import Path

import pytest

from cairn_client import Client
from cluster import ENVIRONMENT, PATIENCE, Cluster, eventually

SAMPLE = Path(__file__).parents[3] / "ops/cli/data/sample.jsonl"
MEMBER = Path(__file__).with_name("member.py")
GROUP = "sample"


def batches_in(log):
    *complete_lines, _ = log.read_text().split("\n")
    return [json.loads(line) for line in complete_lines]


def events_in(log):
    return {tuple(event) for batch in batches_in(log) for event in batch["events"]}


def assert_in_order(batches):
    """Each event follows the one before it of its id, or goes back to repeat."""
    last, epochs = defaultdict(int), defaultdict(int)
    for batch in batches:
        seen = set()
        for persistence_id, number in batch["events"]:
            # A member may finish a batch of the dead leader after the id's next owner has begun. The epoch exposes that.
            if batch["epoch"] < epochs[persistence_id]:
                continue
            is_repeat = number <= last[persistence_id] and persistence_id not in seen and batch["epoch"] > epochs[persistence_id]
            assert number == last[persistence_id] + 1 or is_repeat, (persistence_id, number, last[persistence_id])
            last[persistence_id], epochs[persistence_id] = number, batch["epoch"]
            seen.add(persistence_id)
    return last


@pytest.mark.parametrize("shards", [1, 4])
def test_no_event_is_missing_or_out_of_order(tmp_path, shards):
    sample = [(line["persistence_id"], line["sequence_number"]) for line in map(json.loads, SAMPLE.read_text().splitlines())]
    log = tmp_path / "handled.jsonl"
    log.touch()

    def advance(members):
        """Lets the members handle a few hundred more events."""
        goal = len(events_in(log)) + 300
        eventually(lambda: all(member.stdin.write(b"\n") for member in members) and len(events_in(log)) >= goal)

    with Cluster(tmp_path / "cluster", shards=shards) as cluster, Client(cluster.endpoints) as cairn, ExitStack() as processes:
        cluster.run("journal", "import", SAMPLE)
        cairn.groups.create(GROUP)
        environment, members = ENVIRONMENT | {"CAIRN_ENDPOINTS": ",".join(cluster.endpoints)}, []
        for style in ("blocking", "asyncio", "blocking"):
            command = [sys.executable, MEMBER, style, GROUP, log]
            members.append(processes.enter_context(subprocess.Popen(command, env=environment, stdin=subprocess.PIPE, bufsize=0)))
            processes.callback(members[-1].kill)
        eventually(lambda: len(cairn.groups.get(GROUP).members) == 3)
        advance(members)

        busy = eventually(lambda: {member.name for member in cairn.groups.get(GROUP).members if member.unanswered_batches})
        victim = next(member for member in members if str(member.pid) in busy)
        victim.kill()
        members.remove(victim)
        advance(members)

        before = cairn.groups.get(GROUP)
        cluster.kill(before.coordinator)
        assert len(events_in(log)) < len(sample)
        for member in members:
            member.stdin.close()
        eventually(lambda: len((group := cairn.groups.get(GROUP)).members) == 2 and group.lag_events == 0)
        for member in members:
            member.terminate()
        assert [member.wait(PATIENCE) for member in members] == [0, 0]

        after = cairn.groups.get(GROUP)
        assert (after.lag_events, after.parked, after.members) == (0, [], [])
        assert after.coordinator != before.coordinator

    assert events_in(log) == set(sample)
    assert assert_in_order(batches_in(log)) == dict(sample)
