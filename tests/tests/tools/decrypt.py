"""Decrypts pacsvault data, using only the specification in docs/reference/encryption-format.md.

Requires the package `cryptography`, and `zstandard` for compressed content.

usage: decrypt.py VECTORS

VECTORS is the path of core/keys/tests/vectors.json.
"""

import hmac
import json
import sys

from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDFExpand

FRAME_BYTES = 65536


def derive(secret, label, data=b""):
    return HKDFExpand(SHA256(), 32, b"pacsvault " + label + b"\0" + data).derive(secret)


def digest(secret, *parts):
    framed = b"".join(len(part).to_bytes(4, "big") + part for part in parts[:-1])
    return hmac.digest(secret, framed + parts[-1], "sha256")


def decrypt_text(secret, context, data):
    text = AESGCM(derive(secret, b"text", data[:16])).decrypt(bytes(12), data[16:], context)
    assert digest(secret, b"text", context, text)[:16] == data[:16]
    return text


def key_of_tenant(keys, tenant):
    """`keys` is a secret of a complete keyring, or the keys by tenant of a restricted keyring."""
    return keys[tenant] if isinstance(keys, dict) else derive(keys, b"tenant", tenant.encode())


def decrypt_with_tenant_key(generations, tenant, context, data):
    keys = generations[int.from_bytes(data[:4], "big")]
    return decrypt_text(key_of_tenant(keys, tenant), context, data[4:])


def decrypt_access_key_secret(generations, tenant, access_key_id, data):
    tenant_key = key_of_tenant(generations[int.from_bytes(data[:4], "big")], tenant)
    return decrypt_text(derive(tenant_key, b"access key", access_key_id.encode()), b"", data[4:])


def content_key(generations, key, write_id, encrypted):
    return decrypt_with_tenant_key(generations, key.split("/")[0], write_id + key.encode(), encrypted)


def decrypt_details(key, encrypted):
    return decrypt_text(derive(key, b"details"), b"", encrypted)


def decrypt_stripe(key, index, salt, stored, is_last, label=b"stripe", byte_range=b""):
    cipher = AESGCM(derive(key, label, index.to_bytes(4, "big") + salt + byte_range))
    frames = [stored[position : position + FRAME_BYTES] for position in range(0, len(stored), FRAME_BYTES)]
    nonce = lambda position: bytes([is_last and position + 1 == len(frames)]) + bytes(7) + position.to_bytes(4, "big")
    return b"".join(cipher.decrypt(nonce(position), frame, None) for position, frame in enumerate(frames))


def from_planes(planes):
    count = len(planes) // 2
    word = 0
    content = bytearray()
    for low, high in zip(planes[:count], planes[count : 2 * count]):
        folded = low + 256 * high
        word = (word + (-(folded + 1) // 2 if folded % 2 else folded // 2)) % 65536
        content += word.to_bytes(2, "little")
    return bytes(content) + planes[2 * count :]


def decrypt_compressed_stripe(key, index, salt, stored, stripe_bytes, size):
    from zstandard import decompress

    start = index * stripe_bytes
    end = min((index + 1) * stripe_bytes, size)
    byte_range = start.to_bytes(8, "big") + end.to_bytes(8, "big")
    blocks = decrypt_stripe(key, index, salt, stored, end == size, b"compressed stripe", byte_range)
    content = b""
    while blocks:
        length = int.from_bytes(blocks[5:9], "big")
        expand = [bytes, decompress, lambda payload: from_planes(decompress(payload))][blocks[0]]
        content = content + expand(blocks[9 : 9 + length])
        blocks = blocks[9 + length :]
    return content


def main():
    vectors = json.load(open(sys.argv[1]))
    root = bytes.fromhex(vectors["root_key"])
    generations = {number: derive(root, b"generation", number.to_bytes(4, "big")) for number in [1, 2]}
    naming_key = derive(root, b"names")
    for vector in vectors["objects"]:
        field = lambda name: bytes.fromhex(vector[name])
        key = content_key(generations, vector["key"], field("attempt"), field("encrypted_key"))
        text = decrypt_details(key, field("details"))
        assert text == field("opened_details")
        last = len(vector["stripes"]) - 1
        stripes = [
            (position, bytes.fromhex(entry["salt"]), bytes.fromhex(entry["stored"]))
            for position, entry in enumerate(vector["stripes"])
        ]
        content = b"".join(
            decrypt_stripe(key, position, salt, stored, position == last) for position, salt, stored in stripes
        )
        assert content == field("content")
        # Field 1 of the details is the BLAKE3 digest of the content.
        tenant_naming_key = key_of_tenant(naming_key, vector["key"].split("/")[0])
        assert field("content_id") == digest(tenant_naming_key, b"content", vector["key"].encode(), text[2:34])
        print("opened", vector["key"], len(content))
    access_key = vectors["access_key"]
    encrypted = bytes.fromhex(access_key["encrypted_secret"])
    secret = decrypt_access_key_secret(generations, access_key["tenant"], access_key["id"], encrypted)
    assert secret.decode() == access_key["secret"]


if __name__ == "__main__":
    main()
