"""Extracts the members of packs from segment files, without a catalog or a running cluster.

The script follows docs/reference/pack-format.md, and shares no code with pacsvault. It keeps all packs in memory, and
requires the packages `cryptography` and `zstandard`.

usage: read_pack.py KEYRING OUTPUT DIRECTORY...

It reads the segment files below each DIRECTORY, and writes each member to OUTPUT/INSTANCE_UID-VERSION.dcm. An object of a
bucket is written to OUTPUT/DIGEST, and its key and version are printed on standard error. The script prints
the BLAKE3 digest that the pack records for each file, in the format of `b3sum --check`.
"""

import io
import re
import struct
import sys
import tomllib
from collections import defaultdict
from dataclasses import dataclass
from pathlib import Path

import zstandard

from decrypt import (
    content_digest,
    content_key,
    decrypt_details,
    decrypt_excerpts,
    decrypt_extent,
    key_of_tenant,
    parse_keys,
)

RECORD_MAGIC = b"PVSRECRD"
PACK_MEDIA_TYPE = b"application/vnd.pacsvault.pack"
BLOCK_BYTES = 65536


def require(condition, problem):
    if not condition:
        raise ValueError(problem)


def read_struct(stream, layout):
    return struct.unpack(layout, stream.read(struct.calcsize(layout)))


def read_varint(stream):
    value = 0
    for shift in range(0, 70, 7):
        (byte,) = stream.read(1)
        value |= (byte & 0x7F) << shift
        if byte < 0x80:
            return value
    raise ValueError("a varint is too long")


class Message:
    """A Protobuf message whose fields are varints or length-delimited."""

    def __init__(self, data):
        self.fields = defaultdict(list)
        stream = io.BytesIO(data)
        while stream.tell() < len(data):
            number, wire_type = divmod(read_varint(stream), 8)
            require(wire_type in (0, 2), "a field has an unexpected wire type")
            value = read_varint(stream)
            self.fields[number].append(stream.read(value) if wire_type == 2 else value)

    @classmethod
    def framed(cls, data):
        require(data[0] == 1, "a message has an unknown format")
        return cls(data[1:])

    def integer(self, number):
        return (self.fields[number] or [0])[-1]

    def data(self, number):
        return (self.fields[number] or [b""])[-1]

    def text(self, number):
        return self.data(number).decode()

    def message(self, number):
        return Message(self.data(number))


@dataclass
class Shard:
    write_id: bytes
    stripe: int
    index: int
    data_shards: int
    stripe_bytes: int
    label: Message
    payload: bytes
    record: bytes


def crc32c(data):
    crc = 0xFFFFFFFF
    for byte in data:
        crc ^= byte
        for _ in range(8):
            crc = (crc >> 1) ^ (0x82F63B78 * (crc & 1))
    return crc ^ 0xFFFFFFFF


def read_shards(segment):
    """Yields the shards in the content of a segment file."""
    for start in range(0, len(segment), 512):
        if not segment.startswith(RECORD_MAGIC, start):
            continue
        version, kind, data_shards, index, header_bytes, span = struct.unpack_from("<HBBxBxxI4xQ", segment, start + 8)
        record = segment[start : start + span]
        header = record[: header_bytes - 4]
        if kind != 1 or crc32c(header).to_bytes(4, "little") != record[len(header) : header_bytes]:
            continue
        require(version == 1, "a record has an unknown format version")
        write_id, stripe, label_bytes, stripe_bytes, payload_bytes = struct.unpack_from("<16sIIQQ", header, 88)
        label = Message.framed(header[-label_bytes:])
        payload = record[header_bytes : header_bytes + payload_bytes]
        yield Shard(write_id, stripe, index, data_shards, stripe_bytes, label, payload, record)


def find_packs(directories):
    """Yields the stripes of each pack, as lists of shards in index order."""
    stripes = defaultdict(dict)
    stripe_counts = {}
    for directory in directories:
        for path in sorted(Path(directory).rglob("seg-*.pvs")):
            for shard in read_shards(path.read_bytes()):
                stripes[shard.write_id, shard.stripe][shard.index] = shard
                if shard.label.message(2).data(5) == PACK_MEDIA_TYPE:
                    stripe_counts[shard.write_id] = shard.stripe + 1
    for write_id, count in stripe_counts.items():
        pack = [[shard for _, shard in sorted(stripes[write_id, index].items())] for index in range(count)]
        if all(shards and len(shards) >= shards[0].data_shards for shards in pack):
            yield pack
        else:
            print(f"skipping the incomplete pack {write_id.hex()}", file=sys.stderr)


def multiply(left, right):
    """Multiplies two elements of GF(2^8)."""
    product = 0
    for bit in range(8):
        if right >> bit & 1:
            product ^= left
        left = (left << 1) ^ (0x11D if left & 0x80 else 0)
    return product


def divide(dividend, divisor):
    return next(quotient for quotient in range(256) if multiply(quotient, divisor) == dividend)


def interpolate(shards, index):
    """Computes shard `index` from exactly k shards."""
    result = 0
    for shard in shards:
        weight = 1
        for other in shards:
            if other is not shard:
                weight = multiply(weight, divide(index ^ other.index, shard.index ^ other.index))
        products = bytes(multiply(weight, value) for value in range(256))
        result ^= int.from_bytes(shard.payload.translate(products))
    return result.to_bytes(len(shards[0].payload))


def deinterleave(data_shards, stripe_bytes):
    stripe = bytearray(len(data_shards) * len(data_shards[0]))
    for index, shard in enumerate(data_shards):
        stripe[index :: len(data_shards)] = shard
    return bytes(stripe[:stripe_bytes])


def assemble(shards):
    """Returns the bytes of a stripe from at least k of its shards."""
    count = shards[0].data_shards
    payloads = {shard.index: shard.payload for shard in shards}
    data_shards = [payloads.get(index) or interpolate(shards[:count], index) for index in range(count)]
    return deinterleave(data_shards, shards[0].stripe_bytes)


def decompress(frames, length):
    reader = zstandard.ZstdDecompressor().stream_reader(frames, read_across_frames=True)
    content = reader.read(length + 1)
    require(len(content) == length, "compressed data has the wrong length")
    return content


def join_planes(planes):
    count = len(planes) // 2
    word = 0
    content = bytearray()
    for low, high in zip(planes[:count], planes[count:]):
        zigzag = low + 256 * high
        difference = -(zigzag + 1) // 2 if zigzag % 2 else zigzag // 2
        word = (word + difference) % 65536
        content += word.to_bytes(2, "little")
    return bytes(content) + planes[2 * count :]


def decode_extent(extent, size):
    stream = io.BytesIO(extent)
    blocks = []
    table = []
    for start in range(0, max(size, 1), BLOCK_BYTES):
        table.append(stream.tell().to_bytes(8))
        length = min(BLOCK_BYTES, size - start)
        (method,) = stream.read(1)
        block = stream.read(int.from_bytes(stream.read(3)))
        require(method <= 2 and len(block) <= length, "a block has an invalid header")
        if method != 0:
            block = decompress(block, length)
        if method == 2:
            block = join_planes(block)
        require(len(block) == length, "a block has the wrong length")
        blocks.append(block)
    require(stream.read() == b"".join(table[1:]), "an offset table does not match its blocks")
    return b"".join(blocks)


def read_excerpts(plaintext):
    """Returns the (offset, bytes) pieces of each member, by the offset of its extent."""
    group_count, version, magic = struct.unpack(">II8s", plaintext[-16:])
    require(magic == b"PVLTPACK" and version == 2, "the trailer has an unknown format")
    position = 0
    trailer_start = len(plaintext) - 16 - 16 * group_count
    excerpts = defaultdict(list)
    for _, stored_length, length in struct.iter_unpack(">QII", plaintext[trailer_start:-16]):
        group = io.BytesIO(decompress(plaintext[position : position + stored_length], length))
        position += stored_length
        while group.tell() < length:
            extent_offset, piece_count = read_struct(group, ">QI")
            for _ in range(piece_count):
                offset, piece_length = read_struct(group, ">QI")
                excerpts[extent_offset].append((offset, group.read(piece_length)))
    require(position == trailer_start, "the excerpt groups do not end at the trailer")
    return excerpts


@dataclass
class Member:
    file_name: str
    digest: bytes
    offset: int
    extent: bytes
    content: bytes


class Pack:
    """A decrypted pack."""

    def __init__(self, stripes, keyring_path):
        *member_stripes, excerpt_stripe, manifest_stripe = stripes
        label = manifest_stripe[0].label
        self.tenant = label.message(1).text(1)
        self.is_bucket = bool(label.message(1).data(4))
        name = label.message(1).message(4 if self.is_bucket else 3)
        self.collection = f"{self.tenant}/{'@' if self.is_bucket else ''}{name.text(1)}"
        self.manifest = assemble(manifest_stripe)

        secrets = tomllib.loads(Path(keyring_path).read_text())["secrets"]
        generations = {entry["number"]: parse_keys(entry["secret"]) for entry in secrets["generations"]}
        self.naming_key = key_of_tenant(parse_keys(secrets["names"]), self.tenant)
        encryption = label.message(2).message(7)
        pack_key = self.object_key("@", name.text(2))
        self.data_key = content_key(generations, pack_key, encryption.data(1), encryption.data(2))

        self.stripes = [(shards[0].label.data(3), assemble(shards)) for shards in member_stripes]
        self.excerpts = decrypt_excerpts(self.data_key, excerpt_stripe[0].label.data(3), assemble(excerpt_stripe))

    def object_key(self, series, name):
        return f"{self.collection}/{name}" if self.is_bucket else f"{self.collection}/{series}/{name}"

    def members(self):
        manifest = Message.framed(self.manifest)
        groups = [Message(group) for group in manifest.fields[4]]
        excerpts = read_excerpts(self.excerpts)
        for entry in map(Message, manifest.fields[5]):
            member = self.read_member(entry, groups[entry.integer(1)].text(1))
            for offset, piece in excerpts[member.offset]:
                require(member.content.startswith(piece, offset), "an excerpt differs from its member")
            yield member

    def read_member(self, entry, series):
        name = entry.text(2)
        key = self.object_key(series, name)
        size = entry.integer(6)
        offset = entry.message(8).integer(1)
        length = entry.message(8).integer(2)
        member_digest = content_digest(self.naming_key, key, entry.data(7))

        extent_key = decrypt_details(self.data_key, key, member_digest, (size, offset, length), entry.data(9))[:32]
        extent = decrypt_extent(extent_key, self.stripes, offset, length)
        content = decode_extent(extent, size)
        if self.is_bucket:
            print(f"{member_digest.hex()} is version {entry.integer(3)} of {key}", file=sys.stderr)
            return Member(member_digest.hex(), member_digest, offset, extent, content)
        require(re.fullmatch(r"[\w.-]+", name), "an instance UID is not a safe file name")
        return Member(f"{name}-{entry.integer(3)}.dcm", member_digest, offset, extent, content)


def main():
    if len(sys.argv) < 4:
        sys.exit(__doc__)
    keyring_path, output, *directories = sys.argv[1:]
    Path(output).mkdir(exist_ok=True)
    for stripes in find_packs(directories):
        for member in Pack(stripes, keyring_path).members():
            path = Path(output, member.file_name)
            require(not path.exists() or path.read_bytes() == member.content, f"{path} exists with other content")
            path.write_bytes(member.content)
            print(f"{member.digest.hex()}  {member.file_name}")


if __name__ == "__main__":
    main()
