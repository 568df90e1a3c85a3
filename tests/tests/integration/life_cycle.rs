//! Follows studies from their arrival to a disaster recovery in each topology. The steps are in
//! `tools/life_cycle.py`.

use crate::object_storage::run_script;

#[test]
fn recovery_preserves_every_answer_in_two_sites_with_bucket() -> anyhow::Result<()> {
    run_script("life_cycle.py", "two_sites_with_bucket")
}

#[test]
#[ignore = "repeats the life cycle in another topology"]
fn recovery_preserves_every_answer_in_two_sites_with_witness() -> anyhow::Result<()> {
    run_script("life_cycle.py", "two_sites_with_witness")
}

#[test]
#[ignore = "repeats the life cycle in another topology"]
fn recovery_preserves_every_answer_in_three_sites() -> anyhow::Result<()> {
    run_script("life_cycle.py", "three_sites")
}

#[test]
#[ignore = "repeats the life cycle in another topology"]
fn recovery_preserves_every_answer_in_cold_tier() -> anyhow::Result<()> {
    run_script("life_cycle.py", "cold_tier")
}
