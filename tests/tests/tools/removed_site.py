"""Removes the nodes of an isolated site, and recovers an instance that the site queues afterward.

usage: removed_site.py CHAOS_BINARY BIN_DIR TMP_DIR
"""

import shutil
import sys
import tempfile
from pathlib import Path

from isolated_site import MODALITY, QUEUED, SUCCESS, Gateway, assert_contains, image
from testbed import SITES, Testbed, gateway_of, nodes_of, peer_config, wait_until


def run(testbed):
    def is_removed(node):
        try:
            return testbed.cli("node", "remove", node, "--force", "--yes", site="a")
        except RuntimeError as error:
            print(error)
            return False

    def queue_of(node):
        return testbed.config_paths[node].parent / testbed.config(node)["data_dir"] / "queue"

    testbed.start_cluster(peer_config(MODALITY, "store_and_forward = true"))
    testbed.set_network(0, isolated_site="c")
    for node in nodes_of("c"):
        wait_until(f"the removal of {node}", lambda node=node: is_removed(node), interval_s=1)
    gateway = Gateway(testbed, "c")
    instance = image(QUEUED, 1)
    wait_until("the queue", lambda: gateway.try_store(MODALITY, instance).get("Status") == SUCCESS)

    testbed.set_network(0)
    wait_until("the warning", lambda: "removed node c1" in str(testbed.cli("health", site="a", check=False)))

    # These are the steps in docs/runbooks/queued-instances.md.
    testbed.kill([*nodes_of("c"), "b2"])
    shutil.copytree(queue_of("c1"), queue_of("b2"), dirs_exist_ok=True)
    testbed.start(["b2"])
    reader = Gateway(testbed, "a")
    wait_until("forwarding", lambda: reader.wado(QUEUED).status == 200)
    assert_contains(reader.wado(QUEUED).data_sets(), [instance])


if __name__ == "__main__":
    chaos_binary, binaries, tmp_dir = (Path(argument).absolute() for argument in sys.argv[1:])
    tmp_dir.mkdir(parents=True, exist_ok=True)
    with (
        tempfile.TemporaryDirectory(prefix="removed-site-", dir=tmp_dir) as directory,
        Testbed(chaos_binary, binaries, Path(directory, "cluster")) as testbed,
    ):
        run(testbed)
