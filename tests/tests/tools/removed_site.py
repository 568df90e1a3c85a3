"""Removes the nodes of an isolated site, and recovers an instance that the site queues afterward.

usage: removed_site.py BIN_DIR TMP_DIR
"""

import shutil
import sys

from injector.faults import killed
from injector.system import Failure, wait_until
from isolated_site import MODALITY, QUEUED, SUCCESS, Gateway, assert_contains, image
from testbed import Testbed, UniformNetwork, peer_config


def run(testbed):
    def is_removed(node):
        try:
            return testbed.cli(f"node remove {node} --force --yes", site="a")
        except Failure as error:
            print(error)
            return False

    testbed.start(peer_config(MODALITY, "store_and_forward = true"))
    with testbed.network.isolate("c"):
        for node in ("c1", "c2"):
            wait_until(f"the removal of {node}", lambda node=node: is_removed(node), interval_s=1)
        gateway = Gateway(testbed, "c")
        instance = image(QUEUED, 1)
        wait_until("the queue", lambda: gateway.try_store(MODALITY, instance).get("Status") == SUCCESS)

    wait_until("the warning", lambda: "removed node c1" in str(testbed.cli("health", site="a", check=False)))

    # These are the steps in docs/runbooks/queued-instances.md.
    for host in testbed.select("node", site="c"):
        host.stop()
    target = testbed.hosts["b2"]
    with killed([target]):
        shutil.copytree(testbed.hosts["c1"].data_dir / "queue", target.data_dir / "queue", dirs_exist_ok=True)
    reader = Gateway(testbed, "a")
    wait_until("forwarding", lambda: reader.wado(QUEUED).status == 200)
    assert_contains(reader.wado(QUEUED).data_sets(), [instance])


if __name__ == "__main__":
    with Testbed(UniformNetwork(), *sys.argv[1:]) as testbed:
        run(testbed)
