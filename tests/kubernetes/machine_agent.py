"""Replaces two Kubernetes add-ons on a machine of the rig: NetworkPolicy enforcement and volume provisioning.

Usage: machine_agent.py MACHINE CLUSTER_DIRECTORY
"""

import http.client
import json
import ssl
import subprocess
import sys
import threading
import time
from dataclasses import dataclass
from pathlib import Path

RIG = Path(__file__).with_name("rig")
STORAGE_CLASS = "rig"
WATCH_TIMEOUT_S = 30
REQUEST_TIMEOUT_S = WATCH_TIMEOUT_S + 10
# Changes that arrive within this time are handled together.
BATCH_DELAY_S = 0.2
WATCHED_RESOURCES = {
    "pods": "/api/v1/pods",
    "namespaces": "/api/v1/namespaces",
    "claims": "/api/v1/persistentvolumeclaims",
    "policies": "/apis/networking.k8s.io/v1/networkpolicies",
}


@dataclass(frozen=True)
class Direction:
    """The terms that NetworkPolicies and nftables use for one direction of traffic."""

    policy_type: str
    peers_key: str
    pod_field: str
    peer_field: str


INGRESS = Direction("Ingress", peers_key="from", pod_field="daddr", peer_field="saddr")
EGRESS = Direction("Egress", peers_key="to", pod_field="saddr", peer_field="daddr")


class ApiClient:
    def __init__(self, cluster_directory):
        self.address = (cluster_directory / "address").read_text().strip()
        token = (cluster_directory / "tokens").read_text().split(",")[0]
        self.headers = {"Authorization": f"Bearer {token}", "Content-Type": "application/json"}
        self.tls = ssl.create_default_context(cafile=cluster_directory / "ca.pem")

    def request(self, method, path, body=None):
        connection = http.client.HTTPSConnection(self.address, 6443, context=self.tls, timeout=REQUEST_TIMEOUT_S)
        connection.request(method, path, body and json.dumps(body), self.headers)
        return connection.getresponse()


class ResourceCache:
    """A copy of the watched resources. It keeps their last known state while the API server is unreachable."""

    def __init__(self, api):
        self.api = api
        self.resources = {}
        self.changed = threading.Event()
        for kind in WATCHED_RESOURCES:
            threading.Thread(target=self._follow, args=[kind], daemon=True).start()

    def wait_for_change(self):
        """Returns the list of objects of each kind."""
        while True:
            self.changed.wait()
            time.sleep(BATCH_DELAY_S)
            self.changed.clear()
            if len(self.resources) == len(WATCHED_RESOURCES):
                return dict(self.resources)

    def _follow(self, kind):
        while True:
            try:
                self._list_and_watch(kind)
            except (OSError, KeyError, ValueError, http.client.HTTPException) as error:
                print(f"cannot watch {kind}, retrying: {error!r}", flush=True)
                time.sleep(1)

    def _list_and_watch(self, kind):
        path = WATCHED_RESOURCES[kind]
        listing = json.load(self.api.request("GET", path))
        version = listing["metadata"]["resourceVersion"]
        objects = {item["metadata"]["uid"]: item for item in listing["items"]}
        self._publish(kind, objects)
        while True:
            query = f"watch=1&timeoutSeconds={WATCH_TIMEOUT_S}&resourceVersion={version}"
            for line in self.api.request("GET", f"{path}?{query}"):
                event = json.loads(line)
                if event["type"] == "ERROR":
                    return
                metadata = event["object"]["metadata"]
                version = metadata["resourceVersion"]
                if event["type"] == "DELETED":
                    del objects[metadata["uid"]]
                else:
                    objects[metadata["uid"]] = event["object"]
                self._publish(kind, objects)

    def _publish(self, kind, objects):
        self.resources[kind] = list(objects.values())
        self.changed.set()


class Firewall:
    """Translates NetworkPolicies into nftables rules for the pods of one machine.

    The rules apply to new forwarded connections, after Service addresses have been translated. Traffic from the machine
    itself, such as probes, is always allowed.
    """

    def __init__(self, machine, resources):
        self.machine = machine
        self.namespaces = resources["namespaces"]
        self.policies = resources["policies"]
        self.pods = [
            pod
            for pod in resources["pods"]
            if "podIP" in pod["status"] and pod["status"]["phase"] in ("Pending", "Running")
        ]

    def render(self):
        lines = ["table ip policies", "delete table ip policies", "table ip policies {"]
        for direction in (INGRESS, EGRESS):
            lines.append(f"chain Pod{direction.policy_type} {{")
            lines.append("type filter hook forward priority 10")
            lines.append("ct state established,related accept")
            for pod in self.pods:
                if pod["spec"]["nodeName"] == self.machine:
                    lines.extend(self._pod_rules(pod, direction))
            lines.append("}")
        lines.append("}\n")
        return "\n".join(lines)

    def _pod_rules(self, pod, direction):
        namespace = pod["metadata"]["namespace"]
        pod_match = f"ip {direction.pod_field} {pod['status']['podIP']}"
        policies = [
            policy["spec"]
            for policy in self.policies
            if policy["metadata"]["namespace"] == namespace
            and direction.policy_type in policy["spec"]["policyTypes"]
            and selects(policy["spec"]["podSelector"], pod)
        ]
        for policy in policies:
            for rule in policy.get(direction.policy_type.lower(), []):
                for peer_match, peer_pod in self._peer_matches(rule, namespace, direction):
                    server = pod if direction is INGRESS else peer_pod
                    for port_match in port_matches(rule, server):
                        yield f"{pod_match} {peer_match} {port_match} accept"
        if policies:
            yield f"{pod_match} counter drop"

    def _peer_matches(self, rule, namespace, direction):
        """Yields an nftables expression for each peer of a rule, together with the peer's pod if it is one."""
        field = f"ip {direction.peer_field}"
        peers = rule.get(direction.peers_key, [])
        if not peers:
            yield "", None
        for peer in peers:
            if block := peer.get("ipBlock"):
                # The rig has no IPv6.
                if ":" not in block["cidr"]:
                    exceptions = "".join(f" {field} != {cidr}" for cidr in block.get("except", []))
                    yield f"{field} {block['cidr']}{exceptions}", None
                continue
            namespaces = [namespace]
            if "namespaceSelector" in peer:
                selector = peer["namespaceSelector"]
                namespaces = [item["metadata"]["name"] for item in self.namespaces if selects(selector, item)]
            for pod in self.pods:
                if pod["metadata"]["namespace"] in namespaces and selects(peer.get("podSelector", {}), pod):
                    yield f"{field} {pod['status']['podIP']}", pod


def selects(selector, resource):
    """Returns whether a label selector matches a resource."""
    labels = resource["metadata"].get("labels", {})
    for expression in selector.get("matchExpressions", []):
        if "values" in expression:
            found = labels.get(expression["key"]) in expression["values"]
        else:
            found = expression["key"] in labels
        if found != (expression["operator"] in ("In", "Exists")):
            return False
    return selector.get("matchLabels", {}).items() <= labels.items()


def port_matches(rule, server):
    """Yields an nftables expression for each port of a rule. Port names refer to the pod `server`."""
    if not rule.get("ports"):
        yield ""
        return
    named_ports = {}
    if server:
        for container in server["spec"]["containers"]:
            for port in container.get("ports", []):
                named_ports[port.get("name")] = port["containerPort"]
    for entry in rule["ports"]:
        protocol = entry["protocol"].lower()
        port = entry.get("port")
        if port is None:
            yield f"meta l4proto {protocol}"
        elif "endPort" in entry:
            yield f"{protocol} dport {port}-{entry['endPort']}"
        elif isinstance(port, int):
            yield f"{protocol} dport {port}"
        elif port in named_ports:
            yield f"{protocol} dport {named_ports[port]}"


def needs_volume(claim, machine):
    selected_machine = claim["metadata"].get("annotations", {}).get("volume.kubernetes.io/selected-node")
    spec = claim["spec"]
    return selected_machine == machine and spec.get("storageClassName") == STORAGE_CLASS and "volumeName" not in spec


def provision_volume(api, claim, machine):
    """Creates a file system and a PersistentVolume on this machine. Both outlive the claim."""
    metadata = claim["metadata"]
    size = claim["spec"]["resources"]["requests"]["storage"]
    path = f"/mnt/claims/{metadata['uid']}"
    if not Path(path).is_mount():
        subprocess.run([RIG, "internal", "create_disk", machine, path, size.removesuffix("i")], check=True)
    on_this_machine = {"key": "kubernetes.io/hostname", "operator": "In", "values": [machine]}
    volume = {
        "metadata": {"name": f"pv-{metadata['uid']}"},
        "spec": {
            "capacity": {"storage": size},
            "accessModes": claim["spec"]["accessModes"],
            "storageClassName": STORAGE_CLASS,
            "local": {"path": path},
            "claimRef": {key: metadata[key] for key in ("namespace", "name", "uid")},
            "nodeAffinity": {"required": {"nodeSelectorTerms": [{"matchExpressions": [on_this_machine]}]}},
        },
    }
    api.request("POST", "/api/v1/persistentvolumes", volume)


def main():
    machine = sys.argv[1]
    api = ApiClient(Path(sys.argv[2]))
    cache = ResourceCache(api)
    applied_rules = None
    while True:
        resources = cache.wait_for_change()
        rules = Firewall(machine, resources).render()
        if rules != applied_rules:
            subprocess.run(["nft", "-f", "-"], input=rules, text=True, check=True)
            applied_rules = rules
        for claim in resources["claims"]:
            if needs_volume(claim, machine):
                provision_volume(api, claim, machine)


if __name__ == "__main__":
    main()
