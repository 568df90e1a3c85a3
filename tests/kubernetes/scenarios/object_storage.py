"""The topologies in docs/operations/kubernetes/object-storage.md, with MinIO as the provider."""

import json
import os
import socket
import subprocess
from contextlib import contextmanager

import boto3
import yaml

from harness import WORKSTATION_ADDRESS, Topology, scenario, wait_until
from harness.installation import install_with_values, wait_for_health

from .three_zones import pacsvault
from .topologies import survive_outage

PORT = 9100
ENDPOINT = f"http://{WORKSTATION_ADDRESS}:{PORT}"
BUCKET = "hospital-archive"
ACCESS_KEY_ID = "pacsvault"
SECRET_ACCESS_KEY = "example-secret"
CLOUD_POD = "pacsvault-cloud-0"
# In the cold tier, each of these sites has a bucket with the same name.
COLD_SITES = ["cloud-1", "cloud-2"]
PACKING_TIMEOUT_S = 300
TAKEOVER_TIMEOUT_S = 300
# Packs the images while the modality is still sending.
PACKING_VALUES = "cluster:\n  config:\n    packing: {idle_after: 5s, max_wait: 10s}\n"


def start_provider(env):
    """Runs MinIO on the workstation until the scenario ends. The objects last as long as the installation."""
    command = ["minio", "server", "--quiet", "--address", f"{WORKSTATION_ADDRESS}:{PORT}", "minio"]
    variables = {"MINIO_ROOT_USER": ACCESS_KEY_ID, "MINIO_ROOT_PASSWORD": SECRET_ACCESS_KEY, "MINIO_BROWSER": "off"}
    server = subprocess.Popen(
        command, cwd=env.work_dir, env=os.environ | variables, stdout=env.log_file, start_new_session=True
    )
    env.background_groups.append(server.pid)
    wait_until("MinIO accepts connections", is_listening)
    return server


@contextmanager
def provider(env):
    """Yields a client, and stops MinIO before the runner verifies the images."""
    with start_provider(env) as server:
        try:
            yield s3_client()
        finally:
            server.kill()


def s3_client():
    s3 = boto3.client(
        "s3", endpoint_url=ENDPOINT, aws_access_key_id=ACCESS_KEY_ID, aws_secret_access_key=SECRET_ACCESS_KEY
    )
    # With this header, MinIO deletes a bucket together with its objects.
    s3.meta.events.register(
        "before-sign.s3.DeleteBucket", lambda request, **_: request.headers.add_header("x-minio-force-delete", "true")
    )
    return s3


def is_listening():
    with socket.socket() as connection:
        return connection.connect_ex((WORKSTATION_ADDRESS, PORT)) == 0


def has_shards(s3, bucket, prefix=""):
    return s3.list_objects_v2(Bucket=bucket, Prefix=f"{prefix}shards/")["KeyCount"] > 0


def create_credentials_secret(env, name):
    (env.work_dir / "access-key-id").write_text(ACCESS_KEY_ID)
    (env.work_dir / "secret-access-key").write_text(SECRET_ACCESS_KEY)
    env.run_block("object-store-secret", {"pacsvault-object-store-cloud": name})


def report(env, *arguments):
    """Returns the report of a command that also fails if the cluster is unhealthy. It can be empty."""
    return json.loads(pacsvault(env, *arguments, "--json", check=False).partition("\n")[0] or "{}")


def assert_has_only_its_own_keys(env, pod):
    """Checks the whole of each Secret that an object store pod uses, because the pod's host can read it."""
    entries = set()
    for volume in env.get("pod", pod)["spec"]["volumes"]:
        for source in volume.get("projected", {}).get("sources", [volume]):
            if secret := source.get("secret"):
                entries |= env.get("secret", secret.get("secretName") or secret["name"])["data"].keys()
    expected = {"ca.pem", "object-store.key", "access-key-id", "secret-access-key"}
    assert entries == expected, entries


def install(env):
    """Installs two storage sites and a witness that serves a bucket."""
    values = env.block("two-sites-cloud-values", {"https://s3.eu-central-1.amazonaws.com": ENDPOINT})
    with provider(env) as s3:
        s3.create_bucket(Bucket=BUCKET)
        create_credentials_secret(env, "pacsvault-object-store-cloud")
        install_with_values(env, values + PACKING_VALUES)
        assert "hybrid" in env.run_block("list-profiles").stdout
        env.run_block("helm-test")


TWO_SITES_CLOUD = Topology(name="two-sites-cloud", clusters={"rig": ["a1", "a2", "b1", "b2", "w1"]}, install=install)


@scenario(TWO_SITES_CLOUD)
def cloud_data_center_outage(env):
    """Cuts off one data center after packing, so that reads need the bucket."""
    with provider(env) as s3:
        wait_until("the bucket contains shards", lambda: has_shards(s3, BUCKET), PACKING_TIMEOUT_S)
        wait_for_health(env)
        survive_outage(env, "zone-a")
    # The runner now verifies all images again, without the bucket.


@scenario(TWO_SITES_CLOUD)
def cloud_node_replacement(env):
    """The object store node loses its PersistentVolume, and its successor takes over the bucket without a keyring."""

    def serving_voter():
        for node in report(env, "status").get("nodes", []):
            is_voter = node["name"] == CLOUD_POD and node["role"] in ("voter", "leader")
            if is_voter and node["state"] == "up" and [volume["state"] for volume in node["volumes"]] == ["up"]:
                return node
        return None

    def successor():
        node = serving_voter()
        return node if node and node["id"] != old_node["id"] else None

    def persistent_volume():
        return env.get("pvc", f"data-{CLOUD_POD}")["spec"]["volumeName"]

    with provider(env) as s3:
        wait_until("the bucket contains shards", lambda: has_shards(s3, BUCKET), PACKING_TIMEOUT_S)
        old_node = wait_until("the node serves the bucket", serving_voter)
        old_persistent_volume = persistent_volume()

        env.run_block("replace-object-store-node")
        new_node = wait_until("a new node serves the bucket", successor, TAKEOVER_TIMEOUT_S)
        assert persistent_volume() != old_persistent_volume
        assert new_node["volumes"][0]["id"] == old_node["volumes"][0]["id"]
        assert_has_only_its_own_keys(env, CLOUD_POD)
        wait_for_health(env)

        # Retrieval prefers the disks, but verification also reads the shards in the bucket.
        pacsvault(env, "access", "grant", "operator/pacsvault", "reader", "--all-tenants")
        for study in env.traffic.earlier_studies():
            env.log(pacsvault(env, "study", "verify", study))
        pacsvault(env, "access", "revoke", "operator/pacsvault", "reader", "--all-tenants")


def cold_tier_values(env):
    """Returns examples/cold-tier.yaml, adapted to MinIO and to one storage node in each zone."""
    values = yaml.safe_load((env.work_dir / "deploy/helm/pacsvault/examples/cold-tier.yaml").read_text())
    for site in COLD_SITES:
        store = values["sites"][site]["objectStore"]
        store |= {"endpoint": ENDPOINT, "bucket": site, "credentialsSecret": f"pacsvault-object-store-{site}"}
        for aws_setting in ["region", "storageClass", "serviceAccountAnnotations"]:
            store.pop(aws_setting, None)
    three_hosts = yaml.safe_load(env.block("three-hosts-values"))
    return three_hosts | values | {"sites": three_hosts["sites"] | values["sites"]}


def install_cold_tier(env):
    """Installs three storage sites and a cold tier in two buckets."""
    values = cold_tier_values(env)
    with provider(env) as s3:
        for site in COLD_SITES:
            s3.create_bucket(Bucket=site)
            create_credentials_secret(env, values["sites"][site]["objectStore"]["credentialsSecret"])
        install_with_values(env, yaml.safe_dump(values))
        env.run_block("enable-cold-tier")
        env.run_block("helm-test")
    for site in COLD_SITES:
        assert_has_only_its_own_keys(env, f"pacsvault-{site}-0")


COLD_TIER = Topology(name="cold-tier", clusters={"rig": ["a1", "a2", "b1", "b2", "c1"]}, install=install_cold_tier)


@scenario(COLD_TIER)
def cold_tier_bucket_loss(env):
    """Moves a study to both buckets, deletes one of them and reads the study.

    The bucket is not restored, so this must be the last scenario of its topology, and a second run needs --fresh.
    """
    start_provider(env)
    s3 = s3_client()
    wait_for_health(env)
    study = env.traffic.earlier_studies()[0]
    # The workload could add a rejection note to the study.
    with env.traffic.paused():
        pacsvault(env, "storage", "pack", "run", study, "--timeout", f"{PACKING_TIMEOUT_S}s")
        pacsvault(env, "storage", "tier", "freeze", study, "--wait")
        status = report(env, "storage", "tier", "status", study)
    assert status["state"] == "cold" and status["cold_profile"] == "cloud-archive", status
    assert has_shards(s3, "cloud-1") and has_shards(s3, "cloud-2", prefix="pacsvault/")

    s3.delete_bucket(Bucket="cloud-1")
    env.verify_images()
    wait_until(
        "the health report names the missing bucket",
        lambda: "PV-OBJECT-STORE-MISSING" in pacsvault(env, "health", "--json", check=False),
    )
    # The runner now verifies all images again, while MinIO is still running.
