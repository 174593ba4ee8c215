"""Decodes the JSON and CBOR that other clients write. The format is recognized from the bytes, as in the web console."""

import gzip
import json
import zlib
from io import BytesIO
from typing import Any

import cbor2

DECOMPRESSED_BYTES_MAX = 256 << 20
# The serializer id of the Rust actors' CBOR codec.
CBOR_SERIALIZER_ID = 4201
GZIP_MAGIC = b"\x1f\x8b"
CBOR_MAGIC = b"\xd9\xd9\xf7"
# Pekko's and Akka's Jackson serializers write it with `compression.algorithm = lz4`.
LZ4_MAGIC = b"\x87\xd9\x6d\xf6"


def decode(data: bytes, serializer_id: int) -> Any:
    if data.startswith(LZ4_MAGIC):
        raise ValueError("the data is compressed with LZ4: decompress `data` yourself, or have the writer use gzip")
    if data.startswith(GZIP_MAGIC):
        data = _gunzip(data)
    # Short texts are often valid CBOR scalars. No text starts like an array, a map or CBOR's magic number.
    is_cbor = serializer_id == CBOR_SERIALIZER_ID or b"\x80" <= data[:1] <= b"\xbf" or data.startswith(CBOR_MAGIC)
    try:
        return _cbor(data.removeprefix(CBOR_MAGIC)) if is_cbor else json.loads(data.decode("utf-8-sig"))
    except (ValueError, RecursionError, cbor2.CBORDecodeError) as error:
        raise ValueError(f"the data of serializer {serializer_id} is neither JSON nor CBOR: decode `data` yourself") from error


def _gunzip(data: bytes) -> bytes:
    try:
        plain = gzip.GzipFile(fileobj=BytesIO(data)).read(DECOMPRESSED_BYTES_MAX + 1)
    except (OSError, EOFError, zlib.error) as error:
        raise ValueError(f"the data starts like gzip, but cannot be decompressed: {error}") from None
    if len(plain) > DECOMPRESSED_BYTES_MAX:
        raise ValueError("the data is larger than 256 MiB after decompression: decompress `data` yourself")
    return plain


def _cbor(data: bytes) -> Any:
    source = BytesIO(data)
    value = cbor2.load(source)
    if source.tell() != len(data):
        raise ValueError("more bytes follow the CBOR value")
    return value
