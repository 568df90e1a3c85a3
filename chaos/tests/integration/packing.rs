//! Verifies with planted bugs that the simulator detects defects in the switch-over to a pack.

use pacsvault_chaos::{
    bugs,
    scenario::{PackingBug, PlantedBug},
};

#[test]
fn planted_bugs_in_the_switch_over_are_detected() {
    let planted = PackingBug::ALL.map(PlantedBug::Packing);
    let all_detected = bugs::search(&planted, None, 1, &|result| println!("{result}"));
    assert!(all_detected);
}
