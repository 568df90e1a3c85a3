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


def decrypt_details(key, encrypted):
    return decrypt_text(derive(key, b"details"), b"", encrypted)


def decrypt_stripe(key, index, salt, stored, is_last):
    return decrypt_frames(derive(key, b"stripe", index.to_bytes(4, "big") + salt), stored, is_last)


def decrypt_frames(stripe_key, stored, is_last):
    cipher = AESGCM(stripe_key)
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
        assert content_digest(tenant_naming_key, vector["key"], field("content_id")) == text[2:34]
        print("opened", vector["key"], len(content))
    access_key = vectors["access_key"]
    encrypted = bytes.fromhex(access_key["encrypted_secret"])
    secret = decrypt_access_key_secret(generations, access_key["tenant"], access_key["id"], encrypted)
    assert secret.decode() == access_key["secret"]


if __name__ == "__main__":
    main()
