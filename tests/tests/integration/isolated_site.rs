//! Isolates a site during C-STORE and retrieval, kills and restarts its processes, and reconnects
//! it. Every entry point must reject writes with a temporary status until then, and accept them
//! afterward. The steps and their checks are in `tests/tests/tools/isolated_site.py`.
//! `site_cache.py` checks the cache on which such a site depends, and `two_sites.py` the addition of a site.

use pacsvault_testkit::run_testbed_script;

const TMP_DIR: &str = env!("CARGO_TARGET_TMPDIR");

#[test]
fn isolated_site_keeps_working_without_losing_data() -> anyhow::Result<()> {
    run_testbed_script(TMP_DIR, "isolated_site", &[])
}

#[test]
fn site_cache_follows_changes_to_studies() -> anyhow::Result<()> {
    run_testbed_script(TMP_DIR, "site_cache", &[])
}

#[test]
#[ignore = "takes several minutes"]
fn two_sites_grow_to_three_without_a_failed_store() -> anyhow::Result<()> {
    run_testbed_script(TMP_DIR, "two_sites", &[])
}
