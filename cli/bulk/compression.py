"""Decompresses the input of `load` as a stream: gzip, zstd, Hadoop's Snappy and other formats."""

import bz2
import gzip
import io
import lzma
import re
import zipfile
import zlib
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Any, BinaryIO, NamedTuple

CHUNK_BYTES = 64 * 1024
MAGIC_BYTES = 10  # how many bytes identify a compression
MAX_BLOCK_BYTES = 64 * 1024 * 1024  # Hadoop's blocks have 256 KiB unless configured otherwise
TRUNCATED = "the compressed data ends too early"
CORRUPT = "the compressed data is corrupt, or not in Hadoop's block format"
# What the decompressors raise for bad data, besides OSError.
DECOMPRESSION_ERRORS = (EOFError, zlib.error, lzma.LZMAError, zipfile.BadZipFile)


class Compression(NamedTuple):
    extensions: tuple[str, ...]
    magic: bytes  # a pattern for the first bytes; empty if only the extension tells
    open: Callable[[BinaryIO], Any]
    command: str = ""  # a shell command that decompresses a file to its standard output


class _Chunks(io.RawIOBase):
    """A stream of the bytes that an iterator yields."""

    def __init__(self, chunks: Iterator[bytes]) -> None:
        self._chunks, self._rest = chunks, memoryview(b"")

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        if not self._rest:
            self._rest = memoryview(next(filter(None, self._chunks), b""))
        count = min(len(buffer), len(self._rest))
        buffer[:count], self._rest = self._rest[:count], self._rest[count:]
        return count


def _with_arrow(codec: str, file: BinaryIO) -> _Chunks:
    import pyarrow as pa

    stream = pa.CompressedInputStream(file, codec)
    return _Chunks(iter(partial(stream.read, CHUNK_BYTES), b""))


def _inflated(file: BinaryIO) -> Iterator[bytes]:
    packed = b""
    while packed := packed or file.read(CHUNK_BYTES):  # streams may have been concatenated
        stream = zlib.decompressobj()
        while not stream.eof:
            packed = packed or file.read(CHUNK_BYTES)
            chunk = stream.decompress(packed, CHUNK_BYTES)
            if not (packed or chunk or stream.eof):
                raise EOFError(TRUNCATED)
            yield chunk
            packed = stream.unused_data if stream.eof else stream.unconsumed_tail


def _streams(new: Callable[[], Any], file: BinaryIO) -> Iterator[bytes]:
    """Decompress concatenated bzip2 or xz streams, which zero bytes may separate."""
    # BZ2File and LZMAFile would take padding or a damaged later stream for the end of the file.
    packed = b""
    while packed := packed or file.read(CHUNK_BYTES):
        if packed := packed.lstrip(b"\0"):
            stream = new()
            yield stream.decompress(packed, CHUNK_BYTES)
            while not stream.eof:
                packed = file.read(CHUNK_BYTES) if stream.needs_input else b""
                if stream.needs_input and not packed:
                    raise EOFError(TRUNCATED)
                yield stream.decompress(packed, CHUNK_BYTES)
            packed = stream.unused_data


def _hadoop_blocks(codec: str, size_of: Callable[[bytes], int], file: BinaryIO) -> Iterator[bytes]:
    """Decompress Hadoop's block format: an uncompressed size, then length-prefixed chunks."""
    import pyarrow as pa

    def take(count: int) -> bytes:
        if count > MAX_BLOCK_BYTES:
            raise OSError(CORRUPT)
        if len(taken := file.read(count)) < count:
            raise EOFError(TRUNCATED)
        return taken

    while first := file.read(1):
        left = int.from_bytes(first + take(3))
        while left:
            piece = take(int.from_bytes(take(4)))
            try:
                size = size_of(piece)
            except IndexError:
                raise OSError(CORRUPT) from None
            if size > min(left, MAX_BLOCK_BYTES):
                raise OSError(CORRUPT)
            yield pa.decompress(piece, size, codec, asbytes=True)
            left -= size


def _snappy_size(piece: bytes) -> int:
    size = 0
    for at in range(5):  # a varint
        size |= (piece[at] & 0x7F) << 7 * at
        if piece[at] < 0x80:
            break
    return size


def _lz4_size(piece: bytes) -> int:
    """Return an LZ4 block's uncompressed size, which it does not store, by parsing the block."""
    size = at = 0

    def length(short: int) -> int:
        nonlocal at
        goes_on = short == 15
        while goes_on:
            short, goes_on, at = short + piece[at], piece[at] == 255, at + 1
        return short

    while True:
        token, at = piece[at], at + 1
        literals = length(token >> 4)
        size, at = size + literals, at + literals + 2
        if at > len(piece):  # the last sequence has no match
            return size
        size += length(token & 15) + 4


def _only_member(file: BinaryIO) -> Any:
    try:
        archive = zipfile.ZipFile(file)
        names = [n for n in archive.namelist() if not re.search("^__MACOSX/|/$", n)]
        if len(names) == 1:
            return archive.open(names[0])
    except (RuntimeError, ValueError) as error:  # encrypted, corrupt, or of an unknown kind
        raise OSError(str(error)) from error
    raise OSError(f"the archive holds {len(names)} files instead of one, so unzip it first")


COMPRESSIONS = (
    Compression((".gz", ".gzip"), rb"\x1f\x8b", lambda f: gzip.GzipFile(fileobj=f), "gzip -dc"),
    Compression(
        (".bz2",),
        rb"BZh[1-9](1AY&SY|\x17rE8P\x90)",
        lambda f: _Chunks(_streams(bz2.BZ2Decompressor, f)),
        "bzip2 -dc",
    ),
    Compression(
        (".xz",), rb"\xfd7zXZ\0", lambda f: _Chunks(_streams(lzma.LZMADecompressor, f)), "xz -dc"
    ),
    Compression((".zst", ".zstd"), rb"\x28\xb5\x2f\xfd", partial(_with_arrow, "zstd"), "zstd -dc"),
    Compression((".lz4",), rb"\x04\x22\x4d\x18", partial(_with_arrow, "lz4"), "lz4 -dc"),
    Compression((".lz4",), b"", lambda f: _Chunks(_hadoop_blocks("lz4_raw", _lz4_size, f))),
    Compression((".snappy",), b"", lambda f: _Chunks(_hadoop_blocks("snappy", _snappy_size, f))),
    Compression((".deflate",), b"", lambda f: _Chunks(_inflated(f))),
    Compression((".br",), b"", partial(_with_arrow, "brotli"), "brotli -dc"),
    Compression((".zip",), b"", _only_member, "unzip -p"),  # Excel's files have the same magic
)


def compression_of(path: Path, head: bytes) -> Compression | None:
    """Detect a file's compression from its magic bytes or extension; None if uncompressed."""
    if head.startswith(b"PAR1\x15"):  # the name of a Parquet file may end in its inner codec
        return None
    by_magic = (one for one in COMPRESSIONS if one.magic and re.match(one.magic, head))
    suffix = path.suffix.lower()
    by_name = (one for one in COMPRESSIONS if not one.magic and suffix in one.extensions)
    return next(by_magic, None) or next(by_name, None)


def plain_extension(path: Path) -> str:
    """Return the extension that names a file's format, such as `csv` for `rows.CSV.gz`."""
    is_packed = any(path.suffix.lower() in one.extensions for one in COMPRESSIONS)
    return (path.with_suffix("") if is_packed else path).suffix.lower().lstrip(".")
