"""The default topology of six nodes in three zones, with local disks and in a non-default namespace."""

import filecmp
import json
import time
from pathlib import Path

import pydicom
import yaml
from harness import WORKSTATION_ADDRESS, Topology, scenario, wait_until
from harness.images import IMAGE_REPOSITORY, PROGRAMS
from harness.traffic import MODALITY
from pydicom.uid import CTImageStorage
from pynetdicom import AE

MACHINES = ["a1", "a2", "b1", "b2", "c1", "c2"]
ADDED_MACHINES = ["a3", "b3", "c3"]
LOCAL_DISKS = {"/mnt/pacsvault/data": "20G", "/mnt/pacsvault/volume-1": "100G"}
NODES = "pacsvault"
GATEWAYS = "pacsvault-gateway"
CONTROLLER = "pacsvault-controller"
FIRST_STUDY_IMAGES = 20
FIRST_STUDY_LIMIT_S = 300
# Shorter than the default, to keep the rollouts quick.
SOAK_S = 5
# How long a bad rollout is left alone after it has visibly failed.
UNATTENDED_S = 20
# Longer than the rig's DNS TTL of 30 seconds.
DNS_EXPIRY_S = 35
# Another address of the workstation, which the values do not list.
UNLISTED_ADDRESS = "10.0.0.1"
FAILING_PROGRAM = Path("/bin/false")
WITHOUT_WAITING = {"--wait --timeout 30m": ""}
# The limits for planned changes and bad rollouts, which a modality must not notice.
UNDISTURBED = {"max_interruption_s": 10, "max_failed_stores": 0}


def install(env):
    """Three commands lead from an empty Kubernetes cluster to a stored study."""
    env.replacements |= {"registry.example.org/pacsvault": IMAGE_REPOSITORY, "192.0.2.10": WORKSTATION_ADDRESS}
    env.kubectl("delete", "storageclass", "rig")
    for machine in MACHINES:
        mount_empty_disks(env, machine)
    env.run_block("local-disks")
    images = write_study(env)

    started_at = time.monotonic()
    env.rig("load", env.options.image)
    env.run_block("install")
    env.run_block("first-study", {"192.0.2.21": list_pods(env, GATEWAYS)[0]["status"]["hostIP"]})
    elapsed_s = time.monotonic() - started_at
    env.note(f"first study after {elapsed_s:.0f} s")
    assert elapsed_s <= FIRST_STUDY_LIMIT_S
    assert retrieve_study(env, images[0].StudyInstanceUID) == {image.SOPInstanceUID: image for image in images}

    env.run_block("backup-keys")
    env.run_block("helm-test")
    env.run_block("chart-variable")
    set_values(env, f"rollout.soakSeconds={SOAK_S}")
    wait_for_full_health(env)
    env.run_block("status")


THREE_ZONES = Topology("three-zones", {"rig": MACHINES}, install, namespace="imaging", preload_images=False)


@scenario(THREE_ZONES, **UNDISTURBED)
def reapply(env):
    """Applying the same values again changes no workload, pod or Secret."""

    def snapshot():
        workloads = env.get("deployments,statefulsets")["items"]
        generations = {item["metadata"]["uid"]: item["metadata"]["generation"] for item in workloads}
        return generations, ready_processes(env, NODES, GATEWAYS, CONTROLLER), secret_versions(env)

    before = snapshot()
    env.run_block("save-values")
    env.run_block("apply-values")
    env.traffic.wait_for_stores()
    assert snapshot() == before


@scenario(THREE_ZONES, **UNDISTURBED)
def closed_by_default(env):
    """Only a listed AE title at its listed source address can store."""
    for resource in yaml.safe_load_all(env.shell('helm template "$CHART"').stdout):
        if resource and resource["kind"] == "Service":
            assert resource["spec"].get("type", "ClusterIP") == "ClusterIP", resource["metadata"]["name"]

    # The gateways accept the regular traffic only from the workstation's address, so the Service must preserve it.
    endpoint = env.dicom_endpoint()
    assert is_rejected(endpoint, ae_title="UNLISTED")
    assert is_rejected(endpoint, source_address=UNLISTED_ADDRESS)
    # The restricted Pod Security Standard warns about each running pod that violates it.
    label = "pod-security.kubernetes.io/enforce=restricted"
    env.kubectl("label", "namespace", env.namespace, label, "--dry-run=server", "--warnings-as-errors")


@scenario(THREE_ZONES, **UNDISTURBED)
def preemption(env):
    """An application with priority 1000 that needs a whole machine displaces no pod."""
    before = ready_processes(env, NODES, GATEWAYS, CONTROLLER)
    cpus = env.get("node", MACHINES[0])["status"]["allocatable"]["cpu"]
    container = {"name": "greedy", "image": "localhost/busybox:1", "resources": {"requests": {"cpu": cpus}}}
    pod = {
        "apiVersion": "v1",
        "kind": "Pod",
        "metadata": {"name": "greedy"},
        "spec": {"priorityClassName": "greedy", "containers": [container]},
    }
    env.kubectl("create", "priorityclass", "greedy", "--value=1000")
    env.kubectl("create", "-f", "-", stdin=json.dumps(pod))
    env.kubectl("wait", "pod/greedy", "--for=condition=PodScheduled=false")
    env.traffic.wait_for_stores()
    assert "nominatedNodeName" not in env.get("pod/greedy")["status"]
    assert ready_processes(env, NODES, GATEWAYS, CONTROLLER) == before
    env.kubectl("delete", "pod/greedy", "priorityclass/greedy")


@scenario(THREE_ZONES, **UNDISTURBED)
def gateway_restart(env):
    """All gateways are replaced."""
    old_pods = pod_names(env, GATEWAYS)
    env.run_block("restart-gateways")
    wait_until("the old gateways have exited", lambda: old_pods.isdisjoint(pod_names(env, GATEWAYS)))


@scenario(THREE_ZONES, **UNDISTURBED)
def broken_image(env):
    """An image in which no program starts stops no node and no gateway."""
    env.load_derived_image("broken", dict.fromkeys(PROGRAMS, FAILING_PROGRAM))
    before = ready_processes(env, NODES, GATEWAYS)
    env.run_block("rolling-upgrade-upgrade", {"$TAG": "broken"} | WITHOUT_WAITING)
    wait_for_failed_check(env)
    time.sleep(UNATTENDED_S)
    assert ready_processes(env, NODES, GATEWAYS) == before
    # A pod that is lost in the meantime must return with the working image.
    recreate_pod(env, "pacsvault-b-1")
    env.run_block("rolling-upgrade-rollback")


@scenario(THREE_ZONES, **UNDISTURBED)
def broken_node_binary(env):
    """An image in which only the node fails to start stops no node."""
    env.load_derived_image("broken-node", {"pacsvault-node": FAILING_PROGRAM})
    before = ready_processes(env, NODES)
    env.run_block("rolling-upgrade-upgrade", {"$TAG": "broken-node"} | WITHOUT_WAITING)
    wait_for_failed_check(env)
    time.sleep(UNATTENDED_S)
    env.run_block("rolling-upgrade-rollback")
    assert ready_processes(env, NODES) == before


@scenario(THREE_ZONES, **UNDISTURBED)
def crashing_node(env):
    """A node binary that passes the configuration check and then exits is tried on one node, which is reverted."""
    env.load_derived_image("crashing-node", {"pacsvault-node": Path("/bin/true")})
    before = ready_processes(env, NODES)
    images_before = running_images(env, NODES)
    env.run_block("rolling-upgrade-upgrade", {"$TAG": "crashing-node"} | WITHOUT_WAITING)
    wait_until("the rollout has failed", lambda: rollout_status(env).startswith("failed"))
    wait_until("the node is reverted", lambda: len(ready_processes(env, NODES)) == len(before))
    reverted = ready_processes(env, NODES)
    assert len(before - reverted) == 1, f"restarted nodes: {before - reverted}"
    assert running_images(env, NODES) == images_before
    env.run_block("rolling-upgrade-logs")

    # A restarted controller must remember the failure.
    env.kubectl("delete", "pods", "--selector", selector(CONTROLLER))
    time.sleep(UNATTENDED_S)
    assert rollout_status(env).startswith("failed")
    env.run_block("rolling-upgrade-rollback")
    assert ready_processes(env, NODES) == reverted


@scenario(THREE_ZONES, **UNDISTURBED)
def configuration_typo(env):
    """Misspelled node and gateway settings stop no node and no gateway."""
    before = ready_processes(env, NODES, GATEWAYS)
    typos = {"max_journal_size=1GiB": "max_journal_sise=1GiB,gateway.config.dicom.max_asociations=9"}
    env.run_block("change-setting", typos | WITHOUT_WAITING)
    message = wait_for_failed_check(env)
    assert "max_journal_sise" in message or "max_asociations" in message, message
    time.sleep(UNATTENDED_S)
    assert ready_processes(env, NODES, GATEWAYS) == before
    recreate_pod(env, "pacsvault-c-1")
    env.run_block("rolling-upgrade-rollback")


@scenario(THREE_ZONES, **UNDISTURBED)
def omitted_site(env):
    """Values that omit a site are rejected until an operator confirms its removal."""
    before = ready_processes(env, NODES, GATEWAYS)
    env.run_block("save-values")
    omission = {"values.yaml": "values.yaml --set sites.c=null"}
    rejected = env.run_block("apply-values", omission | WITHOUT_WAITING, check=False)
    assert "cannot lower the number of nodes in site c from 2 to 0" in rejected.stdout
    env.kubectl("annotate", "statefulset/pacsvault-c", "pacsvault.io/scale-down-to=0")
    env.run_block("apply-values", omission | {"--wait --timeout 30m": "--dry-run=server >/dev/null"})
    env.kubectl("annotate", "statefulset/pacsvault-c", "pacsvault.io/scale-down-to-")
    assert ready_processes(env, NODES, GATEWAYS) == before


@scenario(THREE_ZONES, **UNDISTURBED)
def upgrade_and_rollback(env):
    """All pods move to a different build and back, and the Secrets stay the same."""
    assert env.options.upgrade_binaries, "this scenario needs a second build; pass --upgrade-binaries"
    programs = {name: env.options.upgrade_binaries / name for name in PROGRAMS}
    _, changed, _ = filecmp.cmpfiles(env.options.binaries, env.options.upgrade_binaries, PROGRAMS, shallow=False)
    unchanged = sorted(set(PROGRAMS) - set(changed))
    assert not unchanged, f"the two builds do not differ in {unchanged}; pass another directory as --upgrade-binaries"
    env.load_derived_image("next", programs)
    secrets = secret_versions(env)
    images_before = running_images(env, NODES, GATEWAYS)

    env.run_block("rolling-upgrade-upgrade", {"$TAG": "next"})
    assert rollout_status(env).startswith("complete")
    assert running_images(env, NODES, GATEWAYS) == {f"{IMAGE_REPOSITORY}:next"}
    env.verify_images()

    env.run_block("rolling-upgrade-rollback")
    assert running_images(env, NODES, GATEWAYS) == images_before
    assert secret_versions(env) == secrets


@scenario(THREE_ZONES, max_interruption_s=30)
def zone_outage(env):
    """The leader's zone is cut off until Kubernetes has noticed."""
    machine = leader_machine(env)
    env.rig("cut", f"zone-{machine[0]}")
    check_service_without(env, machine)
    env.rig("cut")
    wait_for_full_health(env)


@scenario(THREE_ZONES, max_interruption_s=30)
def machine_loss(env):
    """The leader's machine is powered off until Kubernetes has noticed."""
    machine = leader_machine(env)
    env.rig("off", machine)
    check_service_without(env, machine)
    env.rig("up", machine)
    wait_for_full_health(env)


@scenario(THREE_ZONES, max_interruption_s=30)
def dns_outage(env):
    """DNS stops responding, and then the leader's machine is cut off."""
    machine = leader_machine(env)
    env.rig("dns", "off")
    time.sleep(DNS_EXPIRY_S)
    assert not env.traffic.failed_stores(), "the DNS outage alone disturbed the modality"
    env.rig("cut", machine)
    env.traffic.wait_for_stores(count=20)
    env.verify_images()
    env.rig("cut")
    env.rig("dns", "on")
    wait_for_full_health(env)


@scenario(THREE_ZONES, **UNDISTURBED)
def drain_every_machine(env):
    """Each machine in turn is drained and returned to service, behind a Service of type LoadBalancer."""
    request_load_balancer(env)
    before = ready_processes(env, NODES)
    for machine in env.get("nodes")["items"]:
        host = {"HOST": machine["metadata"]["name"]}
        env.run_block("drain", host)
        env.traffic.wait_for_stores()
        env.run_block("uncordon", host)
    assert before.isdisjoint(ready_processes(env, NODES))


@scenario(THREE_ZONES, **UNDISTURBED)
def eviction_webhook(env):
    """The webhook allows the eviction of one node, and denies that of a second one while the first is down."""
    env.run_block("eviction-webhook-secret", {".pacsvault.svc": f".{env.namespace}.svc"})
    env.run_block("eviction-webhook-enable")
    first, second = (env.get("pod", name)["spec"]["nodeName"] for name in ["pacsvault-a-0", "pacsvault-b-0"])
    drain = f"kubectl drain --delete-emptydir-data --pod-selector '{selector(NODES)}'"
    env.shell(f"{drain} --timeout 2m {first}")
    denied = env.shell(f"{drain} --timeout 8s {second}", check=False)
    env.kubectl("uncordon", first, second)
    assert denied.returncode != 0
    assert "not yet safe to stop" in denied.stdout, denied.stdout
    set_values(env, "evictionWebhook.enabled=false")
    env.kubectl("delete", "secret", "pacsvault-eviction-webhook")
    wait_for_full_health(env)


@scenario(THREE_ZONES, max_interruption_s=30)
def failed_disk(env):
    """A local disk fails, and its node is replaced."""
    machine = env.get("pod/pacsvault-a-0")["spec"]["nodeName"]
    env.rig("fail-disk", machine, "/mnt/pacsvault/volume-1")
    wait_until("the health report names the node", lambda: "pacsvault-a-0" in pacsvault(env, "health", check=False))
    env.traffic.wait_for_stores()
    env.run_block("replace-node-1")
    env.run_block("replace-node-2")
    env.run_block("replace-node-3")
    mount_empty_disks(env, machine)
    env.run_block("replace-node-4")
    env.run_block("replace-node-5")
    wait_for_full_health(env)
    env.run_block("helm-test")


@scenario(THREE_ZONES, max_interruption_s=None)
def uninstall_and_reinstall(env):
    """The data and the keys outlive the release."""
    secrets = secret_versions(env)
    with env.traffic.paused():
        env.run_block("uninstall")
        assert not list_pods(env, NODES, GATEWAYS, CONTROLLER)
        env.run_block("install")
    assert secret_versions(env) == secrets
    set_values(env, f"rollout.soakSeconds={SOAK_S}")
    wait_for_full_health(env)


@scenario(THREE_ZONES, **UNDISTURBED)
def scale_up(env):
    """Each site gets a third node, and the existing nodes keep running."""
    before = ready_processes(env, NODES)
    env.rig("up", *ADDED_MACHINES)
    for machine in ADDED_MACHINES:
        mount_empty_disks(env, machine)
    env.run_block("local-disks")
    env.traffic.reconfigure_load_balancer()
    env.run_block("scale-up")
    after = ready_processes(env, NODES)
    assert before <= after
    assert len(after) == len(MACHINES + ADDED_MACHINES)
    patch = json.dumps({"spec": {"replicas": 2}})
    scale_down = f"kubectl -n {env.namespace} patch statefulset pacsvault-a --dry-run=server --patch '{patch}'"
    assert "cannot lower the number of nodes" in env.shell(scale_down, check=False).stdout
    env.run_block("helm-test")
    wait_for_full_health(env)


def mount_empty_disks(env, machine):
    for path, size in LOCAL_DISKS.items():
        env.rig("disk", machine, path, size)


def write_study(env):
    env.shell(f"pacsvault study generate study --slices {FIRST_STUDY_IMAGES}")
    images = list(map(pydicom.dcmread, env.work_dir.glob("study/*")))
    for image in images:
        # The workload refuses a tenant that has other patients.
        image.PatientID = "WORKLOAD-FIRST-STUDY"
        image.save_as(image.filename)
    return images


def retrieve_study(env, uid):
    address, port = env.dicom_endpoint()
    keys = f"-k QueryRetrieveLevel=STUDY -k StudyInstanceUID={uid}"
    env.shell(f"mkdir retrieved; cd retrieved; getscu --study +B -aet {MODALITY} -aec PACSVAULT {keys} {address} {port}")
    return {image.SOPInstanceUID: image for image in map(pydicom.dcmread, env.work_dir.glob("retrieved/*"))}


def is_rejected(endpoint, ae_title=MODALITY, source_address=""):
    caller = AE(ae_title)
    caller.add_requested_context(CTImageStorage)
    association = caller.associate(*endpoint, ae_title="PACSVAULT", bind_address=(source_address, 0))
    association.release()
    return association.is_rejected


def set_values(env, assignments):
    env.run_block("change-setting", {"node.config.isolation.max_journal_size=1GiB": assignments} | WITHOUT_WAITING)


def request_load_balancer(env):
    set_values(env, "gateway.dicomService.type=LoadBalancer")
    # A provider would report an address. Helm waits for it, although the simulated load balancer does not need one.
    status = {"status": {"loadBalancer": {"ingress": [{"hostname": "dicom.example.org"}]}}}
    env.kubectl("patch", "service/pacsvault-dicom", "--subresource=status", "--patch", json.dumps(status))
    # Cloud load balancers are slow to remove a host. Seven checks take most of the 10-second shutdown delay.
    env.traffic.reconfigure_load_balancer(unhealthy_threshold=7)


def pacsvault(env, *arguments, check=True):
    return env.kubectl("exec", f"deployment/{CONTROLLER}", "--", "pacsvault", *arguments, check=check)


def wait_for_full_health(env):
    env.wait_until_healthy()
    env.log(pacsvault(env, "health", "--wait"))


def leader_machine(env):
    leader = json.loads(pacsvault(env, "storage", "repair", "status", "--json", check=False))["leader"]
    return env.get("pod", leader)["spec"]["nodeName"]


def check_service_without(env, machine):
    """Checks writes and reads during an outage, and waits until Kubernetes has marked the machine as unreachable."""
    env.traffic.wait_for_stores()
    env.verify_images()
    env.kubectl("wait", f"node/{machine}", "--for=condition=Ready=Unknown", "--timeout=2m")
    env.traffic.wait_for_stores()


def selector(*applications):
    return f"app.kubernetes.io/name in ({','.join(applications)})"


def list_pods(env, *applications):
    return env.get("pods", "--selector", selector(*applications))["items"]


def pod_names(env, application):
    return {pod["metadata"]["name"] for pod in list_pods(env, application)}


def ready_pods(env, *applications):
    for pod in list_pods(env, *applications):
        containers = pod["status"].get("containerStatuses")
        if containers and containers[0]["ready"] and "deletionTimestamp" not in pod["metadata"]:
            yield pod


def ready_processes(env, *applications):
    """Returns the pod names and container IDs of the ready pods. Any restart changes the result."""
    pods = ready_pods(env, *applications)
    return {(pod["metadata"]["name"], pod["status"]["containerStatuses"][0]["containerID"]) for pod in pods}


def running_images(env, *applications):
    return {pod["spec"]["containers"][0]["image"] for pod in ready_pods(env, *applications)}


def secret_versions(env):
    secrets = env.get("secrets", "--field-selector", "type=Opaque")["items"]
    versions = {secret["metadata"]["name"]: secret["metadata"]["resourceVersion"] for secret in secrets}
    assert "pacsvault-keys" in versions
    return versions


def recreate_pod(env, name):
    env.kubectl("delete", "pod", name)
    wait_until(f"{name} is ready again", lambda: name in dict(ready_processes(env, NODES)))


def rollout_status(env):
    return env.run_block("rolling-upgrade-status").stdout


def wait_for_failed_check(env):
    """Waits until an init container of the new controller has failed, and returns its message."""

    def find_failure():
        for pod in list_pods(env, CONTROLLER):
            for container in pod["status"].get("initContainerStatuses", []):
                termination = container["lastState"].get("terminated")
                if termination and termination["exitCode"] != 0:
                    return termination
        return None

    return wait_until("a check of the new controller has failed", find_failure).get("message", "")
