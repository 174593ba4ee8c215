"""A client's settings, from its arguments and the variables of the command line."""

import math
import os
import re
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import TypedDict, Unpack

DEFAULT_ENDPOINTS = "127.0.0.1:7101,127.0.0.1:7102,127.0.0.1:7103"
ENDPOINT = re.compile(r"(?:(?P<scheme>https?)://)?(?P<address>(?:[\w.-]+|\[[0-9A-Fa-f:.]+\]):(?P<port>[0-9]{1,5}))/?")
SECONDS_PER_UNIT = frozendict(ms=0.001, s=1, m=60, h=3600, d=86400)
TIMEOUT_SECONDS_MAX = 365 * 86400

type File = str | os.PathLike[str]


class Options(TypedDict, total=False):
    """The keyword arguments of a client. One that is absent or None defaults to its `CAIRN_*` variable."""

    timeout: float | None
    tls: bool | None
    tls_ca: File | None
    tls_cert: File | None
    tls_key: File | None
    tls_server_name: str | None
    token: str | None
    token_file: File | None
    allow_plaintext_token: bool | None


@dataclass(frozen=True)
class Settings:
    addresses: list[str]
    timeout: float
    tls: bool
    tls_ca: Path | None
    tls_cert: Path | None
    tls_key: Path | None
    tls_server_name: str | None
    token: str | None = field(repr=False)
    token_file: Path | None


def resolve(endpoints: str | Sequence[str] | None, **options: Unpack[Options]) -> Settings:
    if unknown := options.keys() - Options.__optional_keys__:
        raise TypeError(f"unknown option {min(unknown)}: use one of {', '.join(sorted(Options.__optional_keys__))}")
    check_text(**options)
    for name in ("tls", "allow_plaintext_token"):
        if not isinstance(value := options.get(name), bool | None):
            raise TypeError(f"{name} is {value!r}: use True or False")
    addresses, has_https = _endpoints(endpoints)

    ca = _path(options.get("tls_ca") or _variable("TLS_CA"))
    cert = _path(options.get("tls_cert") or _variable("TLS_CERT"))
    key = _path(options.get("tls_key") or _variable("TLS_KEY"))
    server_name = options.get("tls_server_name") or _variable("TLS_SERVER_NAME")
    if (cert is None) != (key is None):
        raise ValueError("a client certificate needs both tls_cert and tls_key")
    needs_tls = bool(has_https or ca or cert or server_name)
    if needs_tls and options.get("tls") is False:
        raise ValueError("tls=False contradicts an https:// endpoint, a tls_* option or a CAIRN_TLS_* variable: remove one")
    tls = needs_tls or bool(options.get("tls"))

    token, token_file = options.get("token"), options.get("token_file")
    if token is not None and token_file is not None:
        raise ValueError("pass either token or token_file, not both")
    if token is None and token_file is None:
        token_file = _variable("TOKEN_FILE")
        token = None if token_file else _variable("TOKEN")
    if (token is not None or token_file is not None) and not tls and not _allows_plaintext(options.get("allow_plaintext_token")):
        raise ValueError("the token would be sent in plain text: turn on TLS, or set allow_plaintext_token")

    return Settings(addresses, _timeout(options.get("timeout")), tls, ca, cert, key, server_name, token, _path(token_file))


def check_text(**arguments: object) -> None:
    """Empty text would be taken for the default."""
    for name, value in arguments.items():
        if value == "":
            raise ValueError(f"{name} is empty: pass a value, or leave it out")


def check_positive(**arguments: float | None) -> None:
    """The node checks the exact range, but takes 0 for the default."""
    for name, value in arguments.items():
        if isinstance(value, bool) or not isinstance(value, int | float | None):
            raise TypeError(f"{name} is {value!r}: use a number")
        if value is not None and not 0 < value < math.inf:
            raise ValueError(f"{name} is {value}: use a positive, finite number, or leave it out")


def _variable(name: str) -> str | None:
    return os.environ.get(f"CAIRN_{name}") or None


def _path(file: File | None) -> Path | None:
    # The file is read again later, perhaps in another working directory.
    return None if file is None else Path(file).absolute()


def _endpoints(given: str | Sequence[str] | None) -> tuple[list[str], bool]:
    if given is None:
        given = _variable("ENDPOINTS")
    if given is None:
        if _variable("CONTEXT"):
            raise ValueError("the Python client does not read CAIRN_CONTEXT: pass the endpoints, or set CAIRN_ENDPOINTS")
        given = DEFAULT_ENDPOINTS
    addresses, has_https = [], False
    for text in given.split(",") if isinstance(given, str) else given:
        match = ENDPOINT.fullmatch(text.strip())
        if not match or not 0 < int(match["port"]) < 65536:
            raise ValueError(f"{text!r} is not an endpoint: use HOST:PORT, such as 127.0.0.1:7101")
        addresses.append(match["address"])
        has_https |= match["scheme"] == "https"
    if not addresses:
        raise ValueError("the list of endpoints is empty: pass at least one HOST:PORT")
    return addresses, has_https


def _allows_plaintext(given: bool | None) -> bool:
    if given is not None:
        return given
    text = (_variable("ALLOW_PLAINTEXT_TOKEN") or "false").lower()
    if text in ("true", "yes", "on", "1"):
        return True
    if text in ("false", "no", "off", "0"):
        return False
    raise ValueError(f"CAIRN_ALLOW_PLAINTEXT_TOKEN is {text!r}: use true or false")


def _timeout(seconds: float | None) -> float:
    if seconds is None:
        text = _variable("DEADLINE") or "30s"
        part = r"([0-9]+(?:\.[0-9]+)?) ?(ms|[smhd]) ?"
        if not re.fullmatch(f"(?:{part})+", text):
            raise ValueError(f"CAIRN_DEADLINE is {text!r}: use a duration such as 30s or 500ms")
        seconds = sum(float(number) * SECONDS_PER_UNIT[unit] for number, unit in re.findall(part, text))
    check_positive(timeout=seconds)
    if seconds > TIMEOUT_SECONDS_MAX:
        raise ValueError(f"timeout is {seconds} seconds: use at most a year")
    return seconds
