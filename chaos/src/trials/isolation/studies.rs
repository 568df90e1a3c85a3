//! The studies of the trial, and the ledger of the results that clients have received.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Range,
    time::Duration,
};

use bytes::Bytes;
use pacsvault_coordinator::PutHeader;
use pacsvault_model::{
    catalog::command::Attribute,
    ids::{ObjectKey, ObjectScope, Tenant},
};

use crate::rng::{SimRng, splitmix};

pub(super) const PATIENT_ID_TAG: u32 = 0x0010_0020;
/// The numbers of the instances that a study has before the isolation.
pub(super) const INITIAL_INSTANCES: Range<u64> = 0..2;

/// A study, named after its role in the trial. Each one has its own patient.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Study {
    /// Enters the cache because it is read in the site.
    Viewed,
    /// Is not used in the site before the isolation.
    Uncached,
    /// Is cached, and is erased elsewhere during the isolation.
    Erased,
    /// Receives instances in the site throughout the trial.
    Incoming,
    /// Is rejected by the isolated site while its patient is merged elsewhere, and is stored after
    /// the reconnection.
    Merged,
}

impl Study {
    pub(super) const CACHED: [Self; 2] = [Self::Viewed, Self::Erased];

    /// Returns the UID, which shard labels contain in plaintext.
    pub(super) fn uid(self) -> String {
        format!("1.987654321.{}", self as u8)
    }

    pub(super) fn patient_id(self) -> String {
        format!("P{}", self as u8)
    }

    pub(super) fn scope(self) -> ObjectScope {
        ObjectScope::containing(&self.instance(0).key())
    }

    pub(super) fn instance(self, number: u64) -> Instance {
        Instance {
            study: self,
            number,
        }
    }

    pub(super) fn initial_instances(self) -> impl Iterator<Item = Instance> {
        INITIAL_INSTANCES.map(move |number| self.instance(number))
    }
}

/// An instance, whose key and content are derived from these fields.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Instance {
    pub(super) study: Study,
    pub(super) number: u64,
}

impl Instance {
    pub(super) fn key(self) -> ObjectKey {
        let study = self.study.uid();
        let text = format!("{}/{study}/{study}.1/{study}.1.{}", tenant(), self.number);
        text.parse().expect("a valid key")
    }

    pub(super) fn header(self) -> PutHeader {
        let mut header = PutHeader::new(self.key(), "application/dicom");
        header.attributes = vec![Attribute {
            tag: PATIENT_ID_TAG,
            value: self.study.patient_id(),
        }];
        header
    }

    /// Returns content of up to three disk sectors, so that a power loss can tear it.
    pub(super) fn content(self) -> Bytes {
        let seed = self.number << 8 | self.study as u64;
        let mut rng = SimRng::new(splitmix(seed));
        let size_bytes = 100 + rng.index(10_000);
        rng.bytes(size_bytes).into()
    }
}

/// The observations of the clients. The ledger outlives the gateways.
#[derive(Default)]
pub(super) struct Ledger {
    /// The instances that have a receipt.
    pub(super) stored: BTreeSet<Instance>,
    /// The study that each viewer has read. A viewer makes only one request.
    pub(super) served: BTreeMap<String, Study>,
    /// The time since which the link of the site has been down.
    pub(super) cut_at: Option<Duration>,
    pub(super) are_clients_stopped: bool,
    last_number: u64,
}

impl Ledger {
    /// Returns an unused number for an instance or a viewer.
    pub(super) fn next_number(&mut self) -> u64 {
        self.last_number += 1;
        self.last_number
    }

    /// Returns whether the link has been down from `time` until now.
    pub(super) fn is_cut_since(&self, time: Duration) -> bool {
        self.cut_at.is_some_and(|cut_at| cut_at <= time)
    }
}

pub(super) fn tenant() -> Tenant {
    "main".parse().expect("a valid name")
}
