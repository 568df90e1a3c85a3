//! Combines the failure of a gateway during a series with administrative commands. The cases are in
//! `tools/open_packs.py`.

use crate::object_storage::run_script;

#[test]
fn commands_cover_the_open_pack_of_a_killed_gateway() -> anyhow::Result<()> {
    run_script("open_packs.py", "three_sites")
}

#[test]
#[ignore = "repeats the cases in another topology"]
fn commands_cover_open_packs_in_two_sites_with_bucket() -> anyhow::Result<()> {
    run_script("open_packs.py", "two_sites_with_bucket")
}
