"""Decrypts pacsvault data, using only the specification in docs/reference/encryption-format.md.

Requires the package `cryptography`.

usage: decrypt.py VECTORS

VECTORS is the path of core/keys/tests/vectors.json.
"""

import hmac
import json
import sys

from cryptography.hazmat.primitives.ciphers import Cipher, algorithms, modes
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDFExpand

FRAME_BYTES = 65536
TAG_BYTES = 16


def derive(secret, label, data=b""):
    return HKDFExpand(SHA256(), 32, b"pacsvault " + label + b"\0" + data).derive(secret)


def digest(secret, *parts):
    framed = b"".join(len(part).to_bytes(4, "big") + part for part in parts[:-1])
    return hmac.digest(secret, framed + parts[-1], "sha256")


def decrypt_text(secret, context, data):
    text = AESGCM(derive(secret, b"text", data[:16])).decrypt(bytes(12), data[16:], context)
    assert digest(secret, b"text", context, text)[:16] == data[:16]
    return text


def parse_keys(value):
    """Parses a secret in a keyring file."""
    if isinstance(value, dict):
        return {tenant: bytes.fromhex(key) for tenant, key in value.items()}
    return bytes.fromhex(value)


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


def details_tag(data_key, key, content_hash, numbers, attributes):
    """`numbers` are the size of the content, and the offset and the length of its extent."""
    encoded = [number.to_bytes(8) for number in numbers]
    return digest(derive(data_key, b"member tag"), key.encode(), content_hash, *encoded, attributes)[:8]


def decrypt_details(data_key, key, content_hash, numbers, details):
    """Authenticates the arguments of `details_tag`, and returns the body: the extent key of a member, and the
    encoded attributes."""
    cipher_key = derive(data_key, b"member attributes", details[:8] + numbers[1].to_bytes(8))
    attributes = Cipher(algorithms.AES(cipher_key), modes.CTR(bytes(16))).decryptor().update(details[8:])
    if not hmac.compare_digest(details[:8], details_tag(data_key, key, content_hash, numbers, attributes)):
        raise ValueError("the details of a version fail authentication")
    return attributes


def stored_length(length):
    return length + TAG_BYTES * -(-length // (FRAME_BYTES - TAG_BYTES))


def decrypt_extent(extent_key, stripes, offset, length):
    """Returns the plaintext of an extent. `stripes` has the salt and the stored bytes of each content stripe."""
    plaintext = b""
    for salt, stored in stripes:
        remaining = stored_length(length - len(plaintext))
        section = stored[offset : offset + remaining]
        offset = max(0, offset - len(stored))
        if section:
            key = derive(extent_key, b"section", len(plaintext).to_bytes(8) + (salt if plaintext else b""))
            plaintext += decrypt_frames(key, section, len(section) == remaining)
    return plaintext


def decrypt_loose(data_key, stripes, length):
    """Like `decrypt_extent`, for a version that has a write of its own."""
    return decrypt_extent(derive(data_key, b"extent", stripes[0][0]), stripes, 0, length)


def decrypt_excerpts(data_key, salt, stored):
    return decrypt_frames(derive(derive(data_key, b"excerpts", salt), b"section", bytes(8)), stored, True)


def decrypt_frames(section_key, stored, is_last):
    cipher = AESGCM(section_key)
    frames = [stored[position : position + FRAME_BYTES] for position in range(0, len(stored), FRAME_BYTES)]
    nonce = lambda position: bytes([is_last and position + 1 == len(frames)]) + bytes(7) + position.to_bytes(4, "big")
    return b"".join(cipher.decrypt(nonce(position), frame, None) for position, frame in enumerate(frames))


def content_digest(tenant_naming_key, key, content_id):
    cipher_key = digest(tenant_naming_key, b"content", key.encode())
    return Cipher(algorithms.AES(cipher_key), modes.ECB()).decryptor().update(content_id)


def main():
    vectors = json.load(open(sys.argv[1]))
    root = bytes.fromhex(vectors["root_key"])
    generations = {number: derive(root, b"generation", number.to_bytes(4, "big")) for number in [1, 2]}
    naming_key = derive(root, b"names")
    for vector in vectors["objects"]:
        field = lambda name: bytes.fromhex(vector[name])
        key = content_key(generations, vector["key"], field("attempt"), field("encrypted_key"))
        stripes = [(bytes.fromhex(entry["salt"]), bytes.fromhex(entry["stored"])) for entry in vector["stripes"]]
        content = field("content")
        extent = decrypt_loose(key, stripes, 4 + len(content))
        # The extent is one uncompressed block.
        assert extent == len(content).to_bytes(4) + content
        decrypt_details(key, vector["key"], field("digest"), (len(content), 0, len(extent)), field("details"))
        tenant_naming_key = key_of_tenant(naming_key, vector["key"].split("/")[0])
        assert content_digest(tenant_naming_key, vector["key"], field("content_id")) == field("digest")
        print("opened", vector["key"], len(content))
    access_key = vectors["access_key"]
    encrypted = bytes.fromhex(access_key["encrypted_secret"])
    secret = decrypt_access_key_secret(generations, access_key["tenant"], access_key["id"], encrypted)
    assert secret.decode() == access_key["secret"]


if __name__ == "__main__":
    main()
