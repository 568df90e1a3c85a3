"""Tests object storage as a site and as a cold tier, with MinIO as the provider. `minio` must be on the PATH."""

import argparse
import re
import shutil
import subprocess
import tempfile
from pathlib import Path

import pydicom
from injector.host import http_get
from object_storage_fixture import DISK_NODES, PREFIX, SECRET_ACCESS_KEY, TENANT, add_arguments, first_key, running_cluster
from study_clients import Study

CLOUD = "cloud"
TWO_CLOUDS = ["cloud-east", "cloud-west"]
DISK_SITES = ["a", "b"]
PATIENT_NAME = "Confidential^Patient"
# The UIDs are long, so that they cannot appear in ciphertext by chance.
FIRST_STUDY_NUMBER = 314159265358979
# The gateway certificate reads the shards directly, and the operator reads through a node.
CLIENT_CONFIGS = ["client.toml", "pacsvault.toml"]
NODE_SETTINGS = """
[healing]
suspect_after = "3s"
down_after = "6s"
repair_after = "1s"
reconcile_interval = "2s"

[gc]
interval = "2s"

[erasure]
delay = "1s"
"""
OBJECT_STORE_SETTINGS = """
check_interval = "1s"
list_interval = "1s"
request_timeout = "4s"
"""
SCENARIOS = {}


def scenario(*buckets):
    def register(function):
        SCENARIOS[function.__name__] = (function, list(buckets))
        return function

    return register


def new_study(cluster, index, modality="CT"):
    templates = cluster.directory / f"templates-{index}"
    cluster.cli(f"study generate {templates} --slices 4 --seed {index + 1}")
    paths = sorted(templates.glob("*.dcm"))
    for path in paths:
        dataset = pydicom.dcmread(path)
        dataset.update({"PatientName": PATIENT_NAME, "Modality": modality})
        dataset.save_as(path)
    return Study(FIRST_STUDY_NUMBER + index, len(paths), paths, cluster.directory / f"study-{index}")


def patient_of(study):
    return pydicom.dcmread(study.paths[0]).PatientID


def assert_readable(cluster, study):
    expected = sorted(path.read_bytes() for path in study.paths)
    for config in CLIENT_CONFIGS:
        out = Path(tempfile.mkdtemp(dir=cluster.directory))
        cluster.cli(f"study get {study.uid} --out {out} --config {config}")
        is_equal = sorted(path.read_bytes() for path in out.rglob("*.dcm")) == expected
        assert is_equal, f"study {study.uid} differs from the original when it is read with {config}"


def wait_until_intact(cluster, study):
    def is_intact():
        below_target = cluster.report("storage repair status").get("below_target", {}).get("stripes")
        return below_target == 0 and cluster.run(f"study verify {study.uid}").returncode == 0

    cluster.wait_until(f"every shard of study {study.uid} is intact", is_intact)


def health_findings(cluster, code):
    checks = [check for check in cluster.report("health").get("checks", []) if check["name"] == "object-storage"]
    return [text for check in checks for text in [check["summary"], *check["details"]] if code in text]


def wait_for_finding(cluster, code):
    cluster.wait_until(f"`pacsvault health` reports {code}", lambda: health_findings(cluster, code))


def wait_until_bucket_is_out_of_service(cluster):
    """Waits for the change of the layout, which can come later than a health finding or a quarantined stripe."""
    cluster.wait_until("the volume is out of service", lambda: sorted(cluster.volumes_up()) == DISK_NODES)


def read_object(cluster, bucket, name):
    return cluster.s3.get_object(Bucket=bucket, Key=name)["Body"].read()


def add_hybrid_profile(cluster):
    cluster.cli("storage profile set 'hybrid=2+1:1 site' --media hybrid --allow-write-outage")
    cluster.cli("storage profile set 'standard=1+1:1 site' --pack-profile hybrid --default --allow-write-outage")


def hybrid_study(cluster):
    """Stores a pack that has one shard of each stripe in each site and in the bucket."""
    add_hybrid_profile(cluster)
    study = new_study(cluster, 0)
    cluster.store_unpacked(study)
    cluster.pack(study)
    wait_until_only_packed(cluster, study)
    return study


def wait_until_only_packed(cluster, study):
    cluster.wait_until_stored_in(study, [*DISK_SITES, CLOUD])
    # Until the unpacked instances are collected, they could hide a failure to read the pack.
    shard_count = len(DISK_SITES) * len(cluster.stripe_sites(study))
    cluster.wait_until("only the pack is on the disks", lambda: cluster.shard_count_on_disks() == shard_count)


def bucket_holds_one_opaque_shard_of_each_pack_stripe(cluster):
    """Stores and checks a packed study, and returns it."""
    add_hybrid_profile(cluster)
    study = new_study(cluster, 0)
    cluster.store_unpacked(study)
    assert cluster.stripe_sites(study) == [DISK_SITES], cluster.stripe_sites(study)
    assert not cluster.objects(CLOUD), "unpacked data is in the bucket"

    cluster.pack(study)
    stripes = cluster.stripe_sites(study)
    assert stripes == [[*DISK_SITES, CLOUD]] * len(stripes), stripes
    assert len(cluster.objects(CLOUD)) == len(stripes), cluster.objects(CLOUD)

    # After a complete scrub, no background read is due.
    cluster.cli("storage scrub start --wait")
    cluster.proxy.requests.clear()
    assert_readable(cluster, study)
    shard_reads = [target for method, target in cluster.proxy.requests if method == "GET" and f"/{PREFIX}/shards/" in target]
    assert not shard_reads, f"normal reads caused egress: {shard_reads}"

    metrics = http_get(cluster.addresses[f"{CLOUD}-ops"], "/metrics")[1]
    reference = Path(__file__).parents[3] / "docs/reference/metrics.md"
    exported = re.findall(r"^# TYPE (pacsvault_object_store_\w+) (\w+)", metrics, re.M)
    documented = re.findall(r"`(pacsvault_object_store_\w+)` \| (\w+)", reference.read_text())
    assert exported and sorted(exported) == sorted(documented), exported

    secrets = [study.uid, TENANT, PATIENT_NAME, patient_of(study)]
    for name in cluster.objects(CLOUD, ""):
        assert re.fullmatch(rf"{PREFIX}/(volume|state/[\w.-]+|shards/[0-9a-f]+)", name), name
        response = cluster.s3.get_object(Bucket=CLOUD, Key=name)
        visible = f"{name} {response['Metadata']}".encode() + response["Body"].read()
        assert not [secret for secret in secrets if secret.encode() in visible], f"{name} contains plaintext"
    return study


@scenario(CLOUD)
def damaged_objects_are_repaired(cluster):
    def damage_count():
        findings = " ".join(health_findings(cluster, "PV-OBJECT-STORE-DAMAGED"))
        return max(map(int, re.findall(r"(\d+) in total", findings)), default=0)

    study = hybrid_study(cluster)
    sizes = cluster.objects(CLOUD)
    name = max(sizes, key=sizes.get)
    original = read_object(cluster, CLOUD, name)
    corrupt = original[:1000] + bytes(100) + original[1100:]
    cluster.s3.put_object(Bucket=CLOUD, Key=name, Body=corrupt)
    cluster.cli(f"storage scrub start --node {CLOUD}")
    assert_readable(cluster, study)
    wait_for_finding(cluster, "PV-OBJECT-STORE-DAMAGED")

    def is_rebuilt():
        try:
            return read_object(cluster, CLOUD, name)[:2000] == original[:2000]
        except cluster.s3.exceptions.NoSuchKey:
            return False

    cluster.wait_until("the corrupt object is rebuilt", is_rebuilt)
    wait_until_intact(cluster, study)

    # Nothing reads these objects, so only a listing can find the loss.
    count_before = damage_count()
    for deleted in sizes:
        cluster.s3.delete_object(Bucket=CLOUD, Key=deleted)
    cluster.wait_until("`pacsvault health` reports the deleted objects", lambda: damage_count() > count_before)
    cluster.wait_until("the deleted objects are rebuilt", lambda: cluster.objects(CLOUD).keys() == sizes.keys())
    wait_until_intact(cluster, study)


@scenario(CLOUD)
def opaque_shards_in_a_slow_bucket_cover_a_site_loss(cluster):
    packed = bucket_holds_one_opaque_shard_of_each_pack_stripe(cluster)
    wait_until_only_packed(cluster, packed)
    unpacked = new_study(cluster, 1)
    cluster.store_unpacked(unpacked)
    cluster.proxy.latency_s = 0.5
    cluster.kill("b1")
    for study in [packed, unpacked]:
        assert_readable(cluster, study)
    cluster.wait_until("site b is down", lambda: cluster.report("storage repair status").get("sites_down") == ["b"])
    for study in [packed, unpacked]:
        assert_readable(cluster, study)


@scenario(CLOUD)
def replacement_node_takes_over_the_volume(cluster):
    study = hybrid_study(cluster)
    volume = cluster.volumes_up()[CLOUD]
    cluster.kill(CLOUD)
    shutil.rmtree(cluster.directory / CLOUD / "data")
    cluster.proxy.requests.clear()
    cluster.start(CLOUD)
    # The new process serves shards, and appears to be its predecessor, before it has joined.
    catalog = cluster.directory / CLOUD / "data" / "state"
    cluster.wait_until("the new node has joined", catalog.exists)
    wait_until_intact(cluster, study)
    cluster.wait_until_up()
    assert cluster.volumes_up()[CLOUD] == volume
    uploads = [target for method, target in cluster.proxy.requests if method == "PUT" and "/shards/" in target]
    assert not uploads, f"shards were uploaded again: {uploads}"
    cluster.kill("b1")
    assert_readable(cluster, study)


@scenario(CLOUD)
def provider_failures_appear_in_health(cluster):
    study = hybrid_study(cluster)
    secret_file = cluster.directory / CLOUD / "secret-access-key"
    secret_file.write_text("an-expired-secret-key")
    wait_for_finding(cluster, "PV-OBJECT-STORE-DENIED")
    assert_readable(cluster, study)
    secret_file.write_text(SECRET_ACCESS_KEY)
    for fault, code in [("throttle", "PV-OBJECT-STORE-THROTTLED"), ("hang", "PV-OBJECT-STORE-UNREACHABLE")]:
        cluster.proxy.fault = fault
        wait_for_finding(cluster, code)
        assert_readable(cluster, study)
    cluster.proxy.fault = None
    wait_until_intact(cluster, study)
    cluster.wait_until("the warnings have ended", lambda: not health_findings(cluster, "PV-OBJECT-STORE-"))


@scenario(CLOUD)
def deleted_bucket_is_rebuilt_in_a_new_bucket(cluster):
    study = hybrid_study(cluster)
    shard_count = len(cluster.objects(CLOUD))
    cluster.s3.delete_bucket(Bucket=CLOUD)
    assert_readable(cluster, study)
    wait_for_finding(cluster, "PV-OBJECT-STORE-MISSING")
    wait_until_bucket_is_out_of_service(cluster)
    assert_readable(cluster, study)

    cluster.s3.create_bucket(Bucket="replacement")
    cluster.kill(CLOUD)
    config = cluster.config_path(CLOUD)
    config.write_text(config.read_text().replace(f'bucket = "{CLOUD}"', 'bucket = "replacement"'))
    cluster.start(CLOUD)
    cluster.wait_until("the new bucket has all shards", lambda: len(cluster.objects("replacement")) == shard_count)
    wait_until_intact(cluster, study)
    cluster.wait_until_up()
    cluster.kill("b1")
    assert_readable(cluster, study)


def retire_cloud_node(cluster, study, remove_options=""):
    """Drains and removes the first object store node, deletes its bucket, and checks that nothing depended on them."""
    cluster.cli(f"node drain {CLOUD} --dry-run")
    cluster.cli(f"node drain {CLOUD} --yes --wait")
    cluster.cli(f"node remove {CLOUD} --yes {remove_options}")
    cluster.kill(CLOUD)
    cluster.nodes.remove(CLOUD)
    cluster.wait_until_up()
    cluster.wait_until("the cluster is healthy", lambda: cluster.report("health").get("status") == "ok")
    cluster.s3.delete_bucket(Bucket=CLOUD)
    cluster.cli(f"study verify {study.uid}")
    cluster.cli("cluster plan")
    cluster.cli("health")
    cluster.kill("b1")
    assert_readable(cluster, study)


@scenario(CLOUD)
def drain_moves_the_shards_to_another_bucket(cluster):
    """Follows "Move to another bucket" in docs/operations/object-storage.md."""
    study = hybrid_study(cluster)
    shards = cluster.objects(CLOUD)
    cluster.assert_fails(f"node drain {CLOUD} --yes", "PV-TARGET-UNACHIEVABLE")
    cluster.add_node("cloud-2", CLOUD, ["object-store", "voter"])
    # The old bucket is not empty when it is deleted, because a node keeps a moved shard for at least two minutes.
    retire_cloud_node(cluster, study)
    assert cluster.objects("cloud-2") == shards, cluster.objects("cloud-2")


@scenario(CLOUD)
def cluster_can_leave_the_provider(cluster):
    """Follows "Leave the provider" in docs/operations/object-storage.md."""
    study = hybrid_study(cluster)
    cluster.cli("storage capacity")
    cluster.cli("storage tier disable")
    cluster.cli("storage profile set 'standard=1+1:1 site' --default --allow-write-outage")
    cluster.assert_fails(f"node drain {CLOUD} --yes", "PV-TARGET-UNACHIEVABLE")
    cluster.cli(f"study set-profile {study.uid} standard")
    cluster.add_node("witness", "c", ["voter"])
    cluster.wait_until("no data remains to be moved", lambda: cluster.report(f"node drain {CLOUD} --dry-run").get("empty"))
    cluster.wait_until("the bucket has no shards", lambda: not cluster.objects(CLOUD))
    cluster.assert_fails(f"node remove {CLOUD} --yes", "last node of site")
    retire_cloud_node(cluster, study, "--force")


def move_ct_studies_to_buckets(cluster, studies):
    cluster.cli("storage profile set 'cloud-archive=1+1:1 site' --media object-store")
    # The idle period makes the leader check the rule every few seconds.
    cluster.cli("storage tier enable --modality CT --after 2s --profile cloud-archive --yes")
    # Polling one study would count as using it.
    cluster.wait_until("the studies are cold", lambda: cluster.report("storage tier status").get("cold") == len(studies))
    for study in studies:
        cluster.wait_until_stored_in(study, TWO_CLOUDS)


def patient_erasure_removes_the_objects(cluster, erased, kept):
    cluster.cli(f"patient erase --patient {patient_of(erased)} --yes --wait --timeout 120s")
    for bucket in TWO_CLOUDS:
        assert len(cluster.objects(bucket)) == len(cluster.stripe_sites(kept)), cluster.objects(bucket)
    wait_until_intact(cluster, kept)


@scenario(*TWO_CLOUDS)
def cold_study_survives_another_erasure_and_the_loss_of_a_bucket(cluster):
    ct = new_study(cluster, 0)
    mr = new_study(cluster, 1, "MR")
    erased = new_study(cluster, 2)
    for study in [ct, mr, erased]:
        cluster.store(study)
    move_ct_studies_to_buckets(cluster, [ct, erased])
    patient_erasure_removes_the_objects(cluster, erased, ct)

    mr_stripes = cluster.stripe_sites(mr)
    assert mr_stripes == [DISK_SITES] * len(mr_stripes), mr_stripes
    cluster.wait_until("only the MR study is on the disks", lambda: cluster.shard_count_on_disks() == 2 * len(mr_stripes))
    assert_readable(cluster, ct)
    assert cluster.cli(f"object receipt get {first_key(ct)} --out cold.receipt")
    assert cluster.cli("object receipt show cold.receipt")[0]["single_provider"] is None

    cluster.s3.delete_bucket(Bucket=TWO_CLOUDS[0])
    assert_readable(cluster, ct)
    wait_for_finding(cluster, "PV-OBJECT-STORE-MISSING")
    assert_readable(cluster, ct)


@scenario(*TWO_CLOUDS)
def round_trip_preserves_the_study_and_its_records(cluster):
    study = new_study(cluster, 0)
    cluster.store(study)
    cluster.cli(f"retention hold place case-17 {study.uid}")
    cluster.cli(f"object receipt get {first_key(study)} --out original.receipt")
    holds = cluster.cli("retention hold list")
    history = cluster.cli(f"study history {study.uid}")
    assert holds and history

    def assert_preserved():
        assert_readable(cluster, study)
        assert cluster.cli("retention hold list") == holds
        cluster.assert_fails(f"study delete {study.uid} --yes", "PV-LEGAL-HOLD")
        assert cluster.cli(f"study history {study.uid}")[: len(history)] == history
        cluster.cli("security audit verify")
        cluster.cli("object receipt verify original.receipt")

    move_ct_studies_to_buckets(cluster, [study])
    cluster.wait_until("the disks are empty", lambda: cluster.shard_count_on_disks() == 0)
    assert_preserved()
    history = cluster.cli(f"study history {study.uid}")

    cluster.cli(f"study set-profile {study.uid} standard")
    cluster.wait_until_stored_in(study, DISK_SITES)
    cluster.wait_until("the buckets are empty", lambda: not any(map(cluster.objects, TWO_CLOUDS)))
    assert_preserved()


@scenario(CLOUD)
def loss_of_a_single_provider_lists_the_affected_studies(cluster):
    lost, local = [new_study(cluster, index) for index in range(2)]
    cluster.store(lost)
    cluster.store(local)
    set_profile = "storage profile set cloud-archive=2+1:none --media object-store"
    cluster.assert_fails(set_profile, "--accept-single-provider")
    cluster.cli(f"{set_profile} --accept-single-provider")
    cluster.cli(f"study set-profile {lost.uid} cloud-archive")
    cluster.wait_until_stored_in(lost, [CLOUD])
    versions = cluster.cli(f"ls {lost.uid} --versions")
    cluster.cli(f"study put {lost.paths[0]} --config client.toml")
    assert cluster.cli(f"ls {lost.uid} --versions") == versions
    assert_readable(cluster, lost)
    for study, provider in [(lost, CLOUD), (local, None)]:
        cluster.cli(f"object receipt get {first_key(study)} --out {study.uid}.receipt")
        [receipt] = cluster.cli(f"object receipt show {study.uid}.receipt")
        assert receipt["single_provider"] == provider, receipt
    prediction = cluster.report("cluster what-if --lose-site b")
    assert prediction["single_providers"] == [CLOUD], prediction

    local_shard_count = 2 * len(cluster.stripe_sites(local))
    cluster.wait_until("the study has left the disks", lambda: cluster.shard_count_on_disks() == local_shard_count)
    cluster.s3.delete_bucket(Bucket=CLOUD)
    wait_for_finding(cluster, "PV-OBJECT-STORE-MISSING")
    wait_until_bucket_is_out_of_service(cluster)

    def affected_scopes():
        return " ".join(stripe["scope"] or "" for stripe in cluster.report("storage repair status").get("quarantined", []))

    cluster.wait_until("`pacsvault storage repair status` lists the study", lambda: lost.uid in affected_scopes())
    assert local.uid not in affected_scopes()
    unreadable = cluster.cli("storage repair unreadable")
    assert unreadable == [{"study": lost.uid, "affected_objects": 4, "objects": 4}], unreadable
    cluster.assert_fails(f"object get {first_key(lost)} --out lost.dcm", "PV-DATA-UNAVAILABLE", "PV-SHARDS-MISSING")
    assert not (cluster.directory / "lost.dcm").exists()
    assert_readable(cluster, local)


@scenario(CLOUD)
def erasure_stays_pending_in_a_bucket_with_versioning(cluster):
    study = hybrid_study(cluster)
    cluster.s3.put_bucket_versioning(Bucket=CLOUD, VersioningConfiguration={"Status": "Enabled"})
    erase = f"patient erase --patient {patient_of(study)} --yes --wait --timeout 15s"
    cluster.assert_fails(erase, "PV-ERASURE-INCOMPLETE")
    wait_for_finding(cluster, "PV-OBJECT-STORE-UNSUPPORTED")


@scenario(*TWO_CLOUDS)
def lost_catalog_is_recovered_from_the_buckets(cluster):
    def recover_catalog(node, *arguments):
        config = cluster.config_path(node)
        command = [cluster.binaries / "pacsvault-node", "--config", config, "recover-catalog", *arguments]
        subprocess.run(command, cwd=cluster.directory, check=True)

    study = new_study(cluster, 0)
    cluster.store(study)
    move_ct_studies_to_buckets(cluster, [study])
    cluster.wait_until("the disks are empty", lambda: cluster.shard_count_on_disks() == 0)
    cluster.kill(*cluster.nodes)
    for node in cluster.nodes:
        recover_catalog(node, "--inventory", f"{node}.inventory", "--yes")
    recover_catalog("a1", "--from", *[f"{node}.inventory" for node in cluster.nodes])
    cluster.start(*cluster.nodes)
    cluster.wait_until_up()
    # The access policy was lost with the catalog.
    for subject in ["gateway/demo", "operator/admin"]:
        cluster.cli(f"access grant {subject} reader")
    wait_until_intact(cluster, study)
    assert_readable(cluster, study)


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("scenario", choices=SCENARIOS)
    add_arguments(parser)
    options = parser.parse_args()
    function, buckets = SCENARIOS[options.scenario]
    with running_cluster(options, buckets, NODE_SETTINGS, OBJECT_STORE_SETTINGS) as cluster:
        function(cluster)


if __name__ == "__main__":
    main()
