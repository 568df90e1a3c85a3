//! The inputs of the planner other than the catalog.

use std::{collections::BTreeMap, time::Duration};

use pacsvault_model::config::HealingConfig;
use pacsvault_model::{
    health::VolumeSpace,
    ids::{NodeId, VolumeId, WallMillis},
    layout::Layout,
};

/// The state of the cluster that the planner needs in addition to the catalog's stripes.
#[derive(Debug, Clone, Copy)]
pub struct PlannerInput<'a> {
    pub layout: &'a Layout,
    /// The time since the last heartbeat of each node that has no recent heartbeat. A new leader
    /// initially lists all nodes.
    pub heartbeat_ages: &'a BTreeMap<NodeId, Duration>,
    pub config: &'a HealingConfig,
    /// The time with which the maintenance windows are compared.
    pub now: WallMillis,
    /// The most recently reported space usage of each volume. Repair assumes that a volume without
    /// an entry has free space.
    pub spaces: &'a BTreeMap<VolumeId, VolumeSpace>,
}
