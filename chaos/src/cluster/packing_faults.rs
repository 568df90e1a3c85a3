//! The state of the packing faults: the defects of faulty packs, and the listener for steps.

use std::{collections::BTreeMap, sync::OnceLock};

use pacsvault_model::{catalog::CommitRecord, ids::WriteId, pack::PackManifest};
use parking_lot::{Mutex, MutexGuard};

/// A point in the switch-over from the originals to a pack.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PackingStep {
    /// The packer has written the shards and proposes the pack.
    Prepare,
    /// The verifier has checked the pack and proposes its activation.
    Activate,
}

/// A callback that receives each step and the machine that performs it.
pub type StepListener = Box<dyn Fn(PackingStep, usize) + Send + Sync>;

/// A mistake of a faulty packer. Each one would make some member unreadable or less durable.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PackDefect {
    TruncatedExtent,
    CorruptDetails,
    WrongSalt,
    WrongMerkleRoot,
    /// Two shards are each recorded on the volume of the other.
    SwappedShards,
}

impl PackDefect {
    pub(super) const ALL: [Self; 5] = [
        Self::TruncatedExtent,
        Self::CorruptDetails,
        Self::WrongSalt,
        Self::WrongMerkleRoot,
        Self::SwappedShards,
    ];

    pub(super) fn apply(self, commit: &mut CommitRecord, manifest: &mut PackManifest) {
        let stripe = &mut commit.stripes[0];
        let member = manifest.members.last_mut().expect("a pack has members");
        match self {
            Self::TruncatedExtent => member.extent.length -= 1,
            Self::CorruptDetails => {
                member.details = member.details.iter().map(|byte| byte ^ 1).collect();
            }
            Self::WrongSalt => stripe.salt[0] ^= 1,
            Self::WrongMerkleRoot => stripe.shard_root.0[0] ^= 1,
            Self::SwappedShards => {
                let first = stripe.persisted.trailing_zeros() as usize;
                let other = stripe
                    .placement
                    .iter()
                    .rposition(|volume| *volume != stripe.placement[first])
                    .expect("a stripe is on several volumes");
                stripe.placement.swap(first, other);
            }
        }
    }
}

/// The state of the packing faults of one run.
#[derive(Default)]
pub struct PackingFaults {
    /// The decision for each proposed pack, which also applies when the proposal is repeated.
    defects: Mutex<BTreeMap<WriteId, Option<PackDefect>>>,
    listener: OnceLock<StepListener>,
}

impl PackingFaults {
    pub(super) fn defects(&self) -> MutexGuard<'_, BTreeMap<WriteId, Option<PackDefect>>> {
        self.defects.lock()
    }

    /// Returns the defect of a pack, if a faulty packer has proposed it.
    pub fn defect_of(&self, write_id: WriteId) -> Option<PackDefect> {
        self.defects().get(&write_id).copied().flatten()
    }

    /// Sets the callback for all later steps. Only the first call has an effect.
    pub fn set_listener(&self, listener: StepListener) {
        self.listener.get_or_init(|| listener);
    }

    pub(super) fn notify(&self, step: PackingStep, machine: usize) {
        if let Some(listener) = self.listener.get() {
            listener(step, machine);
        }
    }
}
