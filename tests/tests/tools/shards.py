"""Reads a loose instance directly from the catalog and the volumes, and decrypts it with the keyring.

The script uses the gRPC schema but none of the Rust client code.

usage: shards.py ADDRESS CA CERT KEY KEYRING TENANT STUDY SERIES INSTANCE OUTPUT
"""

import sys
import tomllib

from client import open_channel, load_schema, qualified
from google.protobuf import message_factory
from decrypt import content_digest, content_key, decrypt_details, decrypt_loose, key_of_tenant, parse_keys
from read_pack import decode_extent, deinterleave


def main():
    address, ca, cert, key, keyring, tenant, study, series, instance, output = sys.argv[1:]
    secrets = tomllib.load(open(keyring, "rb"))["secrets"]
    generations = {entry["number"]: parse_keys(entry["secret"]) for entry in secrets["generations"]}
    channels = {address: open_channel(address, ca, cert, key)}
    pools = [load_schema(channels[address], qualified(name)) for name in ["Catalog", "Shards"]]

    def message(name):
        for pool in pools:
            try:
                return message_factory.GetMessageClass(pool.FindMessageTypeByName("pacsvault.v1." + name))
            except KeyError:
                pass
        raise KeyError(name)

    def call(channel, method, request, reply):
        encode = type(request).SerializeToString
        decode = message(reply).FromString
        return channel.unary_unary("/" + qualified(method), encode, decode)(request, timeout=20)

    layout = call(channels[address], "Catalog/GetLayout", message("GetLayoutRequest")(), "Layout")
    addresses = {node.id: node.address for node in layout.nodes}
    volume_addresses = {volume.id: addresses[volume.node] for volume in layout.volumes}
    lookup = message("LookupRequest")()
    lookup.key.tenant = tenant
    name = lookup.key.instance
    name.study = study
    name.series = series
    name.instance = instance
    commit = call(channels[address], "Catalog/Lookup", lookup, "LookupResponse").stored.commit

    object_key = "/".join([tenant, study, series, instance])
    data_key = content_key(
        generations, object_key, commit.encryption.write_id or commit.write_id, commit.encryption.key
    )
    digest = content_digest(key_of_tenant(parse_keys(secrets["names"]), tenant), object_key, commit.content_id)
    length = commit.encryption.extent.length
    decrypt_details(data_key, object_key, digest, (commit.size_bytes, 0, length), commit.encryption.details)
    print("digest", digest.hex())
    stripes = []
    for index, stripe in enumerate(commit.stripes):
        parts = []
        for shard in range(commit.code.data):
            volume = stripe.volumes[16 * shard : 16 * shard + 16]
            node_address = volume_addresses[volume]
            channel = channels.setdefault(node_address, None) or open_channel(node_address, ca, cert, key)
            channels[node_address] = channel
            request = message("GetShardRequest")(
                volume=volume, write_id=commit.write_id, stripe=index, shard=shard, len_bytes=1 << 24
            )
            parts.append(call(channel, "Shards/GetShard", request, "GetShardReply").data)
        stripes.append((stripe.salt, deinterleave(parts, stripe.stripe_bytes)))
    with open(output, "wb") as file:
        file.write(decode_extent(decrypt_loose(data_key, stripes, length), commit.size_bytes))


main()
