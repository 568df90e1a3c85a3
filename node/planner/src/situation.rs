//! The inputs of the planner other than the catalog.

use std::{collections::BTreeMap, time::Duration};

use pacsvault_model::{
    health::VolumeSpace,
    ids::{NodeId, VolumeId},
    layout::Layout,
};

use crate::pace::Pace;

/// What the planner looks at besides the catalog.
#[derive(Debug, Clone, Copy)]
pub struct Situation<'a> {
    /// The present layout.
    pub layout: &'a Layout,
    /// How long each node has been silent; absent when it is heard. A new leader has heard nobody yet.
    pub silent: &'a BTreeMap<NodeId, Duration>,
    /// Timings.
    pub pace: &'a Pace,
    /// What nodes told last of their volumes; a volume that is absent here is taken to have room.
    pub spaces: &'a BTreeMap<VolumeId, VolumeSpace>,
}
