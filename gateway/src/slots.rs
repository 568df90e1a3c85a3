//! Limits the established DIMSE associations or HL7 connections of several listeners together.
//!
//! A peer that leaks connections must not lock out the others. One peer may therefore use a
//! quarter of the slots, and the rules of [`pacsvault_net::fair`] keep slots free for peers
//! that have few. A peer that is not listed in the configuration can invent any number of AE
//! titles, so it is identified by its address.

use pacsvault_net::fair::{Grant, Owner, Pool, Shares};

pub(crate) struct ConnectionSlots {
    pool: Pool,
    owner_slots_max: u64,
}

impl ConnectionSlots {
    pub(crate) fn new(capacity: usize) -> Self {
        let capacity = capacity as u64;
        Self {
            pool: Pool::new(Shares::new(capacity, capacity.div_ceil(64))),
            owner_slots_max: capacity.div_ceil(4),
        }
    }

    /// Acquires a slot, or returns `None` if `owner` has used its share.
    pub(crate) fn try_acquire(&self, owner: &Owner) -> Option<Grant> {
        self.pool
            .try_acquire(owner, 1)
            .filter(|_| self.pool.held_by(owner) <= self.owner_slots_max)
    }
}

#[cfg(test)]
mod tests {
    use std::net::IpAddr;

    use super::*;

    /// Four compromised peers, and unlisted peers at many addresses, open all the associations that
    /// they can.
    #[test]
    fn association_flood_leaves_slots_for_a_modality() {
        let slots = ConnectionSlots::new(256);
        let take_all = |owner: Owner| -> Vec<Grant> {
            std::iter::from_fn(|| slots.try_acquire(&owner)).collect()
        };
        let listed = ["A", "B", "C", "D"].map(Owner::configured).map(take_all);
        assert_eq!(listed[0].len(), 64);
        let _unlisted: Vec<_> = (0..=255)
            .map(|host| take_all(Owner::address(IpAddr::from([192, 0, 2, host]))))
            .collect();
        assert_eq!(take_all(Owner::configured("CT1")).len(), 4);
    }
}
