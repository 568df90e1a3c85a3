//! Crashes packers, verifiers and leaders between the steps of a switch-over.

use std::{sync::Arc, time::Duration};

use super::Nemesis;
use crate::{
    cluster::{
        StopMode,
        packing::{PackingStep, step_rng},
    },
    scenario::Fault,
};

/// The share of steps, per 1,000, that a crash follows.
const CRASH_PER_MILLE: u64 = 300;
const DOWNTIME_MAX: Duration = Duration::from_millis(1_500);

/// Makes a crash follow some of the steps that occur until the faults end.
pub(super) fn crash_between_steps(nemesis: &Arc<Nemesis>) {
    let weak_nemesis = Arc::downgrade(nemesis);
    nemesis
        .cluster
        .packing_faults
        .set_listener(Box::new(move |step, machine| {
            if let Some(nemesis) = weak_nemesis.upgrade() {
                on_step(&nemesis, step, machine);
            }
        }));
}

fn on_step(nemesis: &Arc<Nemesis>, step: PackingStep, proposer: usize) {
    let mut rng = step_rng(&nemesis.cluster, Fault::CrashInPacking);
    if !rng.chance(CRASH_PER_MILLE) {
        return;
    }
    // The crash falls before the proposal is sent, during its replication, or into the next step.
    let delay_max_micros = *rng.pick(&[0, 10_000, 200_000]);
    let delay = rng.micros(0, delay_max_micros);
    nemesis.schedule(delay, move |nemesis| {
        if !nemesis.cluster.faults_enabled() {
            return;
        }
        let leader = nemesis.leader_machine().filter(|_| rng.chance(350));
        let tag = match (step, leader) {
            (PackingStep::Prepare, None) => "packing: packer crashed at Prepare",
            (PackingStep::Prepare, Some(_)) => "packing: leader crashed at Prepare",
            (PackingStep::Activate, None) => "packing: verifier crashed at Activate",
            (PackingStep::Activate, Some(_)) => "packing: leader crashed at Activate",
        };
        let machine = leader.unwrap_or(proposer);
        nemesis.cluster.sim.hit(tag);
        nemesis
            .cluster
            .sim
            .event("pack", &[machine as u64], || tag.to_owned());
        let mode = *rng.pick(&[StopMode::Process, StopMode::Power]);
        nemesis.take_down(
            &[machine],
            mode,
            DOWNTIME_MAX,
            Fault::CrashInPacking,
            &mut rng,
        );
    });
}
