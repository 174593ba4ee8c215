"""Reads and checks a client's token and certificate files."""

import codecs
import re
import ssl
from dataclasses import dataclass
from pathlib import Path
from typing import Self

from ._settings import Settings

FILE_BYTES_MAX = 1 << 20


@dataclass(frozen=True, repr=False)
class Credentials:
    """The contents of the files at one moment."""

    ca: bytes | None
    cert: bytes | None
    key: bytes | None
    token: str | None

    @classmethod
    def read(cls, settings: Settings) -> Self:
        token = _text(settings.token_file) if settings.token_file else settings.token
        if token is not None and not re.fullmatch(r"[!-~]+", token := token.strip()):
            raise ValueError(f"{settings.token_file or 'the token option'} must hold one token, as written by `cairn auth token`")
        ca, cert, key = (
            _text(path).encode() if path else None for path in (settings.tls_ca, settings.tls_cert, settings.tls_key)
        )
        return cls(ca, cert, key, token)

    def checked(self, settings: Settings) -> Self:
        """gRPC would only log a bad file, and report an outage. A rotation that has replaced half of a pair also fails here."""
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        if self.ca is not None:
            try:
                context.load_verify_locations(cadata=self.ca.decode("ascii", "ignore"))
            except ssl.SSLError, ValueError:
                raise ValueError(f"{settings.tls_ca} must hold certificates in PEM format") from None
        if settings.tls_cert:
            try:
                context.load_cert_chain(settings.tls_cert, settings.tls_key, password="")
            except OSError:
                raise ValueError(
                    f"{settings.tls_cert} and {settings.tls_key} must hold a certificate and its unencrypted key, in PEM format"
                ) from None
        return self


def _text(path: Path) -> str:
    try:
        with path.open("rb") as file:
            data = file.read(FILE_BYTES_MAX + 1)
    except OSError as error:
        raise ValueError(f"cannot read {path}: {error.strerror}") from None
    if len(data) > FILE_BYTES_MAX:
        raise ValueError(f"{path} is larger than 1 MiB, so it is not a token, certificate or key")
    # Editors on Windows add a byte order mark, and PowerShell writes UTF-16.
    is_utf16 = data.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE))
    return data.decode("utf-16" if is_utf16 else "utf-8-sig", "replace")
