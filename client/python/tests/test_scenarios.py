"""The runner of the fault scenarios that all clients share. See client/scenarios/README.md."""

import subprocess
import sys
from pathlib import Path

from cairn_client import Client
from cluster import CAIRN

PLAY = Path(__file__).parents[2] / "scenarios" / "play.py"


def answer(cairn: Client, call: str, name: str, number: str) -> str:
    if call == "delete":
        cairn.delete_events(name, to=int(number))
        return "done"
    return " ".join(str(event.sequence_number) for page in cairn.subscribe(prefix=name, current=True) for event in page)


def test_client_passes_the_shared_scenarios() -> None:
    command = [sys.executable, PLAY, CAIRN, "subscribe", "delete"]
    with (
        subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as player,
        Client(player.stdout.readline().strip(), timeout=60) as cairn,
    ):
        for line in player.stdout:
            print(answer(cairn, *line.split()), file=player.stdin, flush=True)
    assert player.returncode == 0
