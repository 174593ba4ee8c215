"""The runner of the fault scenarios that all clients share. See client/scenarios/README.md."""

import faulthandler
import subprocess
import sys
from base64 import b64decode, b64encode
from contextlib import ExitStack
from pathlib import Path

from cairn_client import CairnError, Client, ConflictError, UnknownOutcomeError
from cluster import CAIRN

PLAY = Path(__file__).parents[2] / "scenarios" / "play.py"


class Runner(ExitStack):
    def answer(self, words):
        match words:
            case ["connect", endpoints, seconds, _]:
                self.close()
                self.cairn = self.enter_context(Client(endpoints, timeout=int(seconds)))
            case ["append", name, number, writer, data]:
                writer_id = None if writer == "any" else writer
                assert self.cairn.append(name, data.encode(), after=int(number) - 1, writer_id=writer_id) == int(number)
                return "stored"
            case ["delete", name, number]:
                self.cairn.delete_events(name, to=int(number))
            case ["subscribe", name, *_]:
                return self.read(name, None)
            case ["resume", name, offset]:
                return self.read(name, b64decode(offset))
            case ["tail", name]:
                self.batches = ([(event.sequence_number,) for event in page] for page in self.cairn.subscribe(prefix=name))
            case ["join", group]:
                self.batches = map(acknowledged, self.cairn.consume(group))
            case ["take", _, number]:
                events = []
                while not events or events[-1][0] < int(number):
                    events += next(self.batches)
                return " ".join(":".join(map(str, event)) for event in events)
            case _:
                raise ValueError(words)
        return "done"

    def read(self, name, offset):
        pages = list(self.cairn.subscribe(prefix=name, offset=offset, current=True))
        return " ".join(str(event.sequence_number) for page in pages for event in page) + offset_word(pages[-1].offset)


def acknowledged(batch):
    with batch:
        return [(event.sequence_number, *event.key) for event in batch]


def offset_word(offset):
    return f" @{b64encode(offset).decode()}"


def outcome(error):
    if isinstance(error, UnknownOutcomeError):
        return "unknown"
    if error.rewind:
        return "rewind" + offset_word(error.rewind)
    if isinstance(error, ConflictError):
        return "conflict"
    return "fenced" if error.reason == "FENCED" else "failed"


def test_client_passes_the_shared_scenarios(pytestconfig):
    command = [sys.executable, PLAY, CAIRN, "subscribe", "delete"]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as player, Runner() as runner:
        for line in player.stdout:
            # The time limit of a test applies to each call, because all scenarios together are slow on a busy machine.
            faulthandler.dump_traceback_later(float(pytestconfig.getini("faulthandler_timeout")), exit=True, file=sys.__stderr__)
            try:
                answer = runner.answer(line.split())
            except CairnError as error:
                answer = f"{outcome(error)} # {error!r}"
            print(answer, file=player.stdin, flush=True)
    assert player.returncode == 0
