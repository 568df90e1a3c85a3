"""Starts the archives that the benchmarks compare with. They run in a root file system of Debian testing."""

import json
import os
import subprocess
from pathlib import Path

from injector.host import http_get
from injector.system import run, wait_until
from study_clients import AE_TITLE, DESTINATION_PORTS, DISCARD, Server, start_process

PLUGINS = "/usr/share/orthanc/plugins"
POSTGRESQL_SETTINGS = """
listen_addresses = '*'
shared_buffers = 1GB
max_wal_size = 8GB
checkpoint_timeout = 1h
wal_compression = lz4
"""


def in_debian(directory, *command):
    """Returns a command that sees `directory` as /mnt."""
    script = 'mount --bind "$1" "$0/mnt" && mount --rbind /dev "$0/dev" && mount --rbind /proc "$0/proc" && shift && exec chroot "$@"'
    root = os.environ["PACSVAULT_BENCH_DEBIAN_ROOT"]
    return ["unshare", "--mount", "sh", "-c", script, root, directory, "--userspec=postgres", root, *command]


def start_orthanc(cleanup, directory, number=0, plugins=("DicomWeb",), **settings):
    """Returns the server and its process. Servers with different numbers have different ports."""
    directory.chmod(0o777)
    modalities = {**DESTINATION_PORTS, AE_TITLE: DESTINATION_PORTS[DISCARD]}
    settings |= {
        "StorageDirectory": f"/mnt/orthanc-{number}",
        "HttpPort": 8042 + number,
        "DicomPort": 4242 + number,
        # Otherwise, Orthanc would process each study a minute after its arrival, during another measurement.
        "StableAge": 86400,
        "MaximumPduLength": 131072,
        "DicomModalities": {name: [name, "127.0.0.1", port] for name, port in modalities.items()},
        "Plugins": [f"{PLUGINS}/libOrthanc{name}.so" for name in plugins],
        "DicomWeb": {"WadoRsLoaderThreadsCount": 4},
    }
    path = directory / f"orthanc-{number}.json"
    path.write_text(json.dumps(settings))
    process = start_process(cleanup, in_debian(directory, "Orthanc", f"/mnt/{path.name}"), path.with_suffix(".log"))
    server = Server(f"127.0.0.1:{settings['DicomPort']}", f"127.0.0.1:{settings['HttpPort']}", is_orthanc=True)
    wait_until("Orthanc", lambda: http_get(server.web, "/system")[0] == 200)
    return server, process


def start_replicated_orthanc(cleanup, directory, network):
    """Starts Orthanc with its index and files in PostgreSQL in site a, and a synchronous standby in site b.

    Returns the server and its processes.
    """
    root = Path(os.environ["PACSVAULT_BENCH_DEBIAN_ROOT"])
    [programs] = [Path("/", path.relative_to(root)) for path in root.glob("usr/lib/postgresql/*/bin")]
    (address, in_site_a), (_, in_site_b) = network.add_host("primary", "a"), network.add_host("standby", "b")

    def postgresql(program, *arguments):
        return in_debian(directory, "env", "LC_ALL=C.UTF-8", programs / program, *arguments)

    def start(name, prefix, socket_directory):
        command = postgresql("postgres", "-D", f"/mnt/{name}", "-k", socket_directory)
        return start_process(cleanup, [*prefix, *command], directory / f"{name}.log")

    def query(sql):
        return subprocess.run(postgresql("psql", "-h", "/mnt", "-Atc", sql), capture_output=True, text=True).stdout.strip()

    run("env", *postgresql("initdb", "--no-sync", "/mnt/primary"))
    with (directory / "primary/postgresql.conf").open("a") as file:
        file.write(POSTGRESQL_SETTINGS)
    (directory / "primary/pg_hba.conf").write_text("local all all trust\nhost replication all all trust\n")
    primary = start("primary", in_site_a, "/mnt")
    wait_until("PostgreSQL", lambda: query("SELECT 1"))
    run("env", *in_site_b, *postgresql("pg_basebackup", "-h", address, "-D", "/mnt/standby", "-R", "-N", "--checkpoint=fast"))
    standby = start("standby", in_site_b, "")
    query("ALTER SYSTEM SET synchronous_standby_names = '*'")
    query("SELECT pg_reload_conf()")
    wait_until("the standby", lambda: query("SELECT sync_state FROM pg_stat_replication") == "sync")

    database = {"EnableIndex": True, "EnableStorage": True, "IndexConnectionsCount": 8}
    database["ConnectionUri"] = "postgresql:///postgres?host=/mnt"
    plugins = ["DicomWeb", "PostgreSQLIndex", "PostgreSQLStorage"]
    server, process = start_orthanc(cleanup, directory, 1, plugins, PostgreSQL=database)
    return server, [process, primary, standby]
