"""Checks which studies a site caches, and that the cache follows their changes.

usage: site_cache.py BIN_DIR TMP_DIR
"""

import sys

from injector.faults import killed
from injector.system import wait_until
from isolated_site import WORKSTATION, Gateway, assert_contains, image, patient_of
from testbed import MANUAL_PACKING, SITE_CACHE, Testbed, UniformNetwork, metric, peer_config

SITE = "a"
VIEWED = "2.25.101"
PRIOR = "2.25.102"
ARRIVING = "2.25.103"
UNUSED = "2.25.104"


class Scenario:
    def __init__(self, testbed):
        self.testbed = testbed
        testbed.network.set_round_trip(10)
        settings = MANUAL_PACKING + "[erasure]\ndelay = '1s'\n" + peer_config(WORKSTATION)
        testbed.start(settings, lambda site: SITE_CACHE if site == SITE else "", recovery_window="2s")
        self.nodes = testbed.select("node", site=SITE)
        self.local = Gateway(testbed, SITE)
        self.remote = Gateway(testbed, "b")
        self.images = [image(VIEWED, number, side=512) for number in range(4)]
        for dataset in [*self.images, image(PRIOR, 0), image(ARRIVING, 0), image(UNUSED, 0)]:
            self.remote.store(WORKSTATION, dataset)

    def metric(self, name, label=""):
        return metric(self.nodes, f"pacsvault_site_cache_{name}", label)

    def files_containing(self, content):
        paths = []
        for path in self.testbed.directory.glob("*/var/lib/pacsvault/site-cache/*.cache"):
            try:
                if content.encode() in path.read_bytes():
                    paths.append(path)
            except FileNotFoundError:
                continue
        return paths

    def view(self):
        assert_contains(self.local.wado(VIEWED).data_sets(), self.images)

    def wait_for_hit(self):
        self.testbed.wait_until_cached(VIEWED, SITE)
        hits = self.metric("reads_total", 'result="hit"')

        def is_hit():
            self.view()
            return self.metric("reads_total", 'result="hit"') > hits

        wait_until("a cache hit", is_hit)

    def read_fills_cache_without_second_transfer(self):
        self.view()
        self.wait_for_hit()
        assert self.metric("added_bytes_total", 'source="reader"') > 0
        assert self.metric("added_bytes_total", 'source="fill"') == 0

    def corrupt_shard_is_replaced(self):
        (path,) = self.files_containing(VIEWED)
        with path.open("r+b") as file:
            file.seek(10_000)
            file.write(b"corruption")
        self.view()
        wait_until("the removal of the corrupt shard", lambda: not path.exists())
        assert self.metric("corrupt_shards_total") == 1
        self.testbed.wait_until_cached(VIEWED, SITE)

    def late_arrival_is_cached_until_deleted(self):
        late = image(VIEWED, 99)
        self.remote.store(WORKSTATION, late)
        self.testbed.wait_until_cached(VIEWED, SITE)
        assert self.files_containing(late.SOPInstanceUID)
        self.testbed.cli(f"object delete main/{VIEWED}/{late.SeriesInstanceUID}/{late.SOPInstanceUID} --yes")
        wait_until("the removal of the instance", lambda: not self.files_containing(late.SOPInstanceUID))

    def packed_study_stays_cached(self):
        # The label of an original has its UID. In a pack, each shard has only every fourth byte of the manifest.
        uids = [dataset.SOPInstanceUID for dataset in self.images]
        assert all(map(self.files_containing, uids))
        self.testbed.cli(f"storage pack run {VIEWED}")
        self.wait_for_hit()
        wait_until("the removal of the originals", lambda: not any(map(self.files_containing, uids)))

    def correction_applies_to_cached_study(self):
        self.testbed.cli(f"study correct {VIEWED} AccessionNumber=CORRECTED --reason test")
        self.testbed.wait_until_cached(VIEWED, SITE)
        wait_until("the correction", lambda: b"CORRECTED" in self.local.wado(VIEWED).content())

    def arrival_prefetches_prior_of_merged_patient(self):
        self.testbed.cli(f"patient merge {patient_of(PRIOR)} {patient_of(ARRIVING)} --yes")
        self.local.store(WORKSTATION, image(ARRIVING, 1))
        for study in (ARRIVING, PRIOR):
            self.testbed.wait_until_cached(study, SITE)
        assert not self.files_containing(UNUSED)

    def erasure_includes_cache(self):
        report = self.testbed.cli(f"patient erase --patient {patient_of(VIEWED)} --yes --wait --timeout 120s")
        assert "'cache'" in str(report), report
        assert not self.files_containing(VIEWED)
        assert sum(node["studies"] for node in self.testbed.cli("storage cache status")) == 2

    def disabled_cache_is_removed(self):
        with killed(self.nodes):
            for node in self.nodes:
                node.config_path.write_text(node.config_path.read_text().replace(SITE_CACHE, ""))
        wait_until("the nodes", lambda: all(node.is_ready() for node in self.nodes))
        assert not self.files_containing("")


def main():
    with Testbed(UniformNetwork(), *sys.argv[1:]) as testbed:
        scenario = Scenario(testbed)
        for step in (
            scenario.read_fills_cache_without_second_transfer,
            scenario.corrupt_shard_is_replaced,
            scenario.late_arrival_is_cached_until_deleted,
            scenario.packed_study_stays_cached,
            scenario.correction_applies_to_cached_study,
            scenario.arrival_prefetches_prior_of_merged_patient,
            scenario.erasure_includes_cache,
            scenario.disabled_cache_is_removed,
        ):
            print(step.__name__, flush=True)
            step()


if __name__ == "__main__":
    main()
