"""A scenario for s3_scenarios.py: backs up and restores a bucket that is large enough to be divided into groups."""

import json
import os
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from s3_fixture import FULL, Bucket, create_access_key, read_files, run, run_cli, s3_client

ENV = {"PACSVAULT_CONFIG": "backup.toml", "RESTIC_REPOSITORY": "repository", "RESTIC_PASSWORD": "secret"}
HOSTILE_KEYS = ["../../../escaped", "/absolute", "2026", "folder/", "a//b", "x" * 300]


def backup(line):
    return [json.loads(row) for row in run_cli(f"backup {line} --json", env=ENV).splitlines()]


def kill_backup_after_checkpoint():
    argv = ["pacsvault", "backup", "run", "--checkpoint-interval", "100ms"]
    with subprocess.Popen(argv, env=os.environ | ENV) as process:
        while not any(Path("repository/snapshots").glob("?" * 64)):
            assert process.poll() is None, "the backup ended without a checkpoint"
            time.sleep(0.01)
        process.kill()


def group_trees():
    """Returns the tree IDs of the groups in the latest snapshot."""
    restic = ["restic", "--no-cache", "--repo", "repository/parts/000001"]
    tree = json.loads(run(*restic, "snapshots", "--json", "latest", env=ENV))[0]["tree"]
    for name in ["main", "buckets", "saved", "objects", None]:
        children = {node["name"]: node.get("subtree") for node in json.loads(run(*restic, "cat", "blob", tree, env=ENV))["nodes"]}
        tree = children.get(name)
    return set(children.values())


def bucket_backup():
    bucket = Bucket(s3_client(create_access_key("saved")), "saved").create()
    files = {f"2026/{index % 12}/{index:X}A": b"%d" % index for index in range(11_000 if FULL else 400)}
    hostile = {key: key.encode() for key in HOSTILE_KEYS}
    with ThreadPoolExecutor(32) as pool:
        list(pool.map(lambda item: bucket.put(*item), (files | hostile).items()))
    run_cli("storage pack run @saved")
    backup("init")

    # A killed backup keeps its progress.
    kill_backup_after_checkpoint()
    [checkpoint] = backup("list")
    assert checkpoint["state"] == "incomplete"
    [resumed] = backup("run --checkpoint-interval 1s")
    assert resumed["objects"] == len(files | hostile) and resumed["reused_objects"] == checkpoint["objects"] > 0, resumed
    assert [row["state"] for row in backup("list")] == ["good"]

    # Only the changed objects are listed and read.
    for key in ["2026/0/0A", "New object"]:
        files[key] = b"new"
        bucket.put(key, b"new")
    bucket.delete_object(Key="2026/1/1A")
    bucket.put_bucket_versioning(VersioningConfiguration={"Status": "Enabled"})
    bucket.delete_object(Key="2026/2/2A")
    del files["2026/1/1A"]
    noncurrent = files.pop("2026/2/2A")
    [incremental] = backup("run")
    assert (incremental["listed_objects"], incremental["read_objects"]) == (4, 3), incremental
    # New objects share the last group, so the metadata of the others is not written again.
    new_files = {f"later/{index}": b"later" for index in range(30)}
    for item in new_files.items():
        bucket.put(*item)
    files |= new_files
    before = group_trees()
    backup("run")
    assert len(before - group_trees()) <= 1 < len(before), before
    run("restic", "--no-cache", "--repo", "repository/parts/000001", "check", env=ENV)

    # Objects are restored under their keys, unless those are not safe paths.
    [restored] = backup("restore --study @saved --out restored")
    assert read_files("restored/@saved/objects") == files
    assert sorted(read_files("restored/@saved/other").values()) == sorted([*hostile.values(), noncurrent])
    assert restored["renamed"] == len(hostile) and not Path("escaped").exists()
    metadata = json.loads(Path("restored/@saved/metadata.json").read_text())
    listed_paths = {version["path"] for version in metadata["versions"]}
    assert listed_paths | {"metadata.json"} == set(read_files("restored/@saved"))
