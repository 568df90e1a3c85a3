"""Reads an instance with Python's gRPC library, using only the schema that the node provides through reflection.

usage: client.py ADDRESS CA CERT KEY TENANT STUDY SERIES INSTANCE OUTPUT

Prints one result per line, and writes the content of the instance to OUTPUT.
"""

import sys

import grpc
from google.protobuf import descriptor_pb2, descriptor_pool, message_factory
from grpc_health.v1 import health_pb2, health_pb2_grpc
from grpc_reflection.v1alpha import reflection_pb2

# grpc.reflection.v1 uses the same messages as v1alpha under a different package name.
REFLECTION = "/grpc.reflection.v1.ServerReflection/ServerReflectionInfo"


def open_channel(address, ca, cert, key):
    read = lambda path: open(path, "rb").read()
    credentials = grpc.ssl_channel_credentials(read(ca), read(key), read(cert))
    # A shard can be as large as 16 MiB.
    return grpc.secure_channel(address, credentials, [("grpc.max_receive_message_length", 1 << 25), ("grpc.enable_http_proxy", 0)])


def reflect(channel, **request):
    call = channel.stream_stream(
        REFLECTION,
        request_serializer=reflection_pb2.ServerReflectionRequest.SerializeToString,
        response_deserializer=reflection_pb2.ServerReflectionResponse.FromString,
    )
    return next(call(iter([reflection_pb2.ServerReflectionRequest(**request)]), timeout=10))


def qualified(name):
    """Adds the package to the name of one of the cluster's services or RPCs."""
    packages = {"Admin": "admin", "Governance": "admin", "DicomService": "dicom"}
    return f"pacsvault.{packages.get(name.split('/')[0], 'internal')}.v1.{name}"


def load_schema(channel, symbol):
    pool = descriptor_pool.DescriptorPool()
    pending = [("file_containing_symbol", symbol)]
    files = {}
    while pending:
        kind, name = pending.pop()
        for encoded in reflect(channel, **{kind: name}).file_descriptor_response.file_descriptor_proto:
            file = descriptor_pb2.FileDescriptorProto.FromString(encoded)
            if file.name not in files:
                files[file.name] = file
                pending += [
                    ("file_by_filename", dependency) for dependency in file.dependency if dependency not in files
                ]

    def add(name):
        for dependency in files[name].dependency:
            if dependency in files:
                add(dependency)
        try:
            pool.FindFileByName(name)
        except KeyError:
            pool.Add(files[name])

    for name in list(files):
        add(name)
    return pool


def main():
    address, ca, cert, key, tenant, study, series, instance, output = sys.argv[1:]
    channel = open_channel(address, ca, cert, key)
    health = health_pb2_grpc.HealthStub(channel).Check(health_pb2.HealthCheckRequest(), timeout=10)
    print("health", health_pb2.HealthCheckResponse.ServingStatus.Name(health.status))
    services = sorted(service.name for service in reflect(channel, list_services="").list_services_response.service)
    print("services", " ".join(services))

    pool = load_schema(channel, "pacsvault.internal.v1.Archive")
    message = lambda name: message_factory.GetMessageClass(pool.FindMessageTypeByName("pacsvault.v1." + name))
    method = lambda kind, name, request, reply: getattr(channel, kind)(
        f"/pacsvault.internal.v1.Archive/{name}",
        request_serializer=message(request).SerializeToString,
        response_deserializer=message(reply).FromString,
    )
    object_key = message("ObjectKey")(tenant=tenant)
    object_key.instance.study = study
    object_key.instance.series = series
    object_key.instance.instance = instance
    listed = method("unary_unary", "List", "ListRequest", "ListResponse")(
        message("ListRequest")(tenant=tenant, study=study), timeout=10
    )
    print("listed", len(listed.stored))
    with open(output, "wb") as file:
        for reply in method("unary_stream", "Get", "GetRequest", "GetResponse")(
            message("GetRequest")(key=object_key), timeout=60
        ):
            file.write(reply.data)
            if reply.HasField("header"):
                print("announced", reply.header.len_bytes)

    object_key.instance.instance = "1.2.3.404"
    try:
        method("unary_unary", "Head", "HeadRequest", "HeadResponse")(message("HeadRequest")(key=object_key), timeout=10)
    except grpc.RpcError as error:
        print("missing", error.code().name, error.details())


if __name__ == "__main__":
    main()
