//! A pool of a resource, such as memory or connections, that peers share fairly.
//!
//! A fixed quota for each peer either wastes most of the pool or lets a few peers exhaust it. This
//! pool instead limits each peer by what it leaves for the others. A grant must leave the following
//! amount free:
//!
//! | The peer would hold | Amount that must remain free |
//! |---|---|
//! | At most the guaranteed amount, and is a configured DICOM peer | Nothing |
//! | At most the guaranteed amount | [`Shares::configured_reserve`] |
//! | More than the guaranteed amount | [`Shares::guaranteed_reserve`], and as much as the peer holds |
//!
//! # Invariants
//!
//! - The grants never exceed the capacity, and one peer never holds more than half of it unless
//!   that is within the guaranteed amount.
//! - Peers that are not configured cannot take the configured reserve, however many there are. A
//!   modality therefore keeps working while any number of addresses attack the HTTP endpoints.
//! - Released units go to the waiters in order of arrival. A waiter that its share does not allow
//!   to proceed does not delay the waiters behind it.

use std::{collections::HashMap, net::IpAddr, sync::Arc};

use pacsvault_ports::client_network::client_network;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::oneshot;

/// The party that is charged for a resource.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Owner {
    name: Arc<str>,
    is_configured: bool,
}

/// The capacity of a pool, and how it is divided.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Shares {
    pub capacity: u64,
    /// The amount up to which an owner may use the reserves.
    pub guaranteed: u64,
    /// The amount that only configured peers may use.
    pub configured_reserve: u64,
    /// The amount that only owners within the guaranteed amount may use. It includes
    /// `configured_reserve`.
    pub guaranteed_reserve: u64,
}

/// A pool of units. Clones share the same units.
#[derive(Clone)]
pub struct Pool(Arc<Mutex<State>>);

/// Units of a [`Pool`], which are returned when the grant is dropped.
pub struct Grant {
    pool: Pool,
    owner: Owner,
    units: u64,
}

struct State {
    shares: Shares,
    used: u64,
    /// The units of each owner that holds any.
    held: HashMap<Owner, u64>,
    /// The waiters in order of arrival. The limits on requests in progress bound their number.
    waiters: Vec<Waiter>,
}

struct Waiter {
    owner: Owner,
    units: u64,
    sender: oneshot::Sender<Grant>,
}

impl Owner {
    /// Returns the owner for a DICOM peer that is listed in the configuration.
    pub fn configured(ae_title: &str) -> Self {
        Self {
            name: format!("ae/{ae_title}").into(),
            is_configured: true,
        }
    }

    /// Returns the owner for any other client. An IPv6 host can choose among the addresses of its
    /// /64 network, so that network counts as one owner.
    pub fn address(address: IpAddr) -> Self {
        let name = match client_network(address) {
            IpAddr::V4(address) => address.to_string(),
            IpAddr::V6(network) => format!("{network}/64"),
        };
        Self {
            name: name.into(),
            is_configured: false,
        }
    }

    /// Returns the owner for work that no peer has requested.
    pub fn gateway() -> Self {
        Self {
            name: "gateway".into(),
            is_configured: false,
        }
    }

    pub fn name(&self) -> &str {
        &self.name
    }
}

impl Shares {
    /// Returns the usual division: an eighth for configured peers, and another eighth for all
    /// owners that hold at most `guaranteed`.
    pub fn new(capacity: u64, guaranteed: u64) -> Self {
        Self {
            capacity,
            guaranteed,
            configured_reserve: capacity / 8,
            guaranteed_reserve: capacity / 4,
        }
    }

    /// Returns the most that any owner can hold.
    pub fn owner_max(&self) -> u64 {
        (self.capacity / 2)
            .min(self.capacity.saturating_sub(self.guaranteed_reserve))
            .max(self.guaranteed)
    }
}

impl State {
    fn allows(&self, owner: &Owner, units: u64) -> bool {
        let held = self.held_by(owner).saturating_add(units);
        let required_free = if held > self.shares.guaranteed {
            held.max(self.shares.guaranteed_reserve)
        } else if owner.is_configured {
            0
        } else {
            self.shares.configured_reserve
        };
        units.saturating_add(required_free) <= self.shares.capacity - self.used
    }

    fn held_by(&self, owner: &Owner) -> u64 {
        self.held.get(owner).copied().unwrap_or(0)
    }

    fn take(&mut self, owner: &Owner, units: u64) {
        self.used += units;
        *self.held.entry(owner.clone()).or_default() += units;
    }
}

impl Pool {
    pub fn new(shares: Shares) -> Self {
        Self(Arc::new(Mutex::new(State {
            shares,
            used: 0,
            held: HashMap::new(),
            waiters: Vec::new(),
        })))
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock()
    }

    pub fn shares(&self) -> Shares {
        self.state().shares
    }

    /// Returns the number of units that are granted.
    pub fn used(&self) -> u64 {
        self.state().used
    }

    /// Returns the number of units that `owner` holds.
    pub fn held_by(&self, owner: &Owner) -> u64 {
        self.state().held_by(owner)
    }

    /// Returns whether an owner that holds nothing is waiting.
    pub fn has_unserved_waiter(&self) -> bool {
        let state = self.state();
        state
            .waiters
            .iter()
            .any(|waiter| !waiter.sender.is_closed() && state.held_by(&waiter.owner) == 0)
    }

    /// Returns a grant of zero units, which can be grown.
    pub fn empty_grant(&self, owner: &Owner) -> Grant {
        Grant {
            pool: self.clone(),
            owner: owner.clone(),
            units: 0,
        }
    }

    /// Returns `units` if the share of `owner` allows them now.
    pub fn try_acquire(&self, owner: &Owner, units: u64) -> Option<Grant> {
        let mut grant = self.empty_grant(owner);
        grant.try_grow_to(units).then_some(grant)
    }

    /// Waits until the share of `owner` allows `units`. See [`Grant::grow_to`].
    pub async fn acquire(&self, owner: &Owner, units: u64) -> Grant {
        let mut grant = self.empty_grant(owner);
        grant.grow_to(units).await;
        grant
    }

    fn release(&self, owner: &Owner, units: u64) {
        let mut state = self.state();
        state.used -= units;
        if let Some(held) = state.held.get_mut(owner) {
            *held -= units;
            if *held == 0 {
                state.held.remove(owner);
            }
        }
        let mut served = Vec::new();
        for waiter in std::mem::take(&mut state.waiters) {
            if waiter.sender.is_closed() {
                continue;
            }
            if state.allows(&waiter.owner, waiter.units) {
                state.take(&waiter.owner, waiter.units);
                served.push(waiter);
            } else {
                state.waiters.push(waiter);
            }
        }
        drop(state);
        for waiter in served {
            // If the waiter has been canceled in the meantime, the grant is dropped, which takes
            // the lock again and returns the units.
            let _ = waiter.sender.send(Grant {
                pool: self.clone(),
                owner: waiter.owner,
                units: waiter.units,
            });
        }
    }
}

impl Grant {
    pub fn owner(&self) -> &Owner {
        &self.owner
    }

    pub fn units(&self) -> u64 {
        self.units
    }

    /// Returns the most that the owner can hold.
    pub fn owner_max(&self) -> u64 {
        self.pool.shares().owner_max()
    }

    /// Grows the grant to `total` units if the share of its owner allows that now.
    pub fn try_grow_to(&mut self, total: u64) -> bool {
        self.try_grow(total, false)
    }

    /// Like [`Grant::try_grow_to`], but succeeds only if the owner could then double what it holds.
    /// Use this for optimizations, so that they leave room for necessary work.
    pub fn try_grow_spare_to(&mut self, total: u64) -> bool {
        self.try_grow(total, true)
    }

    fn try_grow(&mut self, total: u64, is_optional: bool) -> bool {
        if total <= self.units {
            return true;
        }
        let added = total - self.units;
        let mut state = self.pool.state();
        let headroom = if is_optional {
            state.held_by(&self.owner).saturating_add(added)
        } else {
            0
        };
        if !state.allows(&self.owner, added.saturating_add(headroom)) {
            return false;
        }
        state.take(&self.owner, added);
        self.units = total;
        true
    }

    /// Waits until the grant can grow to `total` units. This method is cancellation safe. It never
    /// completes if `total` exceeds [`Grant::owner_max`].
    pub async fn grow_to(&mut self, total: u64) {
        if total <= self.units {
            return;
        }
        let added = total - self.units;
        let receiver = {
            let mut state = self.pool.state();
            if state.allows(&self.owner, added) {
                state.take(&self.owner, added);
                self.units = total;
                return;
            }
            let (sender, receiver) = oneshot::channel();
            state.waiters.retain(|waiter| !waiter.sender.is_closed());
            state.waiters.push(Waiter {
                owner: self.owner.clone(),
                units: added,
                sender,
            });
            receiver
        };
        let mut granted = receiver
            .await
            .expect("the pool drops a waiter only after its receiver");
        self.units += std::mem::take(&mut granted.units);
    }

    /// Returns all units in excess of `total`.
    pub fn shrink_to(&mut self, total: u64) {
        if total < self.units {
            self.pool.release(&self.owner, self.units - total);
            self.units = total;
        }
    }
}

impl Drop for Grant {
    fn drop(&mut self) {
        self.shrink_to(0);
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use futures::FutureExt;

    use super::*;

    fn host(number: u8) -> Owner {
        Owner::address(IpAddr::from([192, 0, 2, number]))
    }

    fn take_all(pool: &Pool, owner: &Owner) -> Vec<Grant> {
        std::iter::from_fn(|| pool.try_acquire(owner, 1)).collect()
    }

    #[test]
    fn one_owner_gets_at_most_half() {
        let pool = Pool::new(Shares::new(256, 4));
        let grants = take_all(&pool, &Owner::configured("CT1"));
        assert_eq!(grants.len(), 128);
        drop(grants);
        assert_eq!(pool.used(), 0);
    }

    /// An attacker uses many addresses, and also controls three configured peers.
    #[test]
    fn many_owners_cannot_lock_out_a_configured_peer() {
        let pool = Pool::new(Shares::new(256, 4));
        let attackers = (0..=255)
            .map(host)
            .chain(["A", "B", "C"].map(Owner::configured));
        let _held: Vec<_> = attackers.map(|owner| take_all(&pool, &owner)).collect();
        assert_eq!(take_all(&pool, &Owner::configured("CT1")).len(), 4);
    }

    #[test]
    fn greedy_owners_leave_the_guaranteed_amount_to_a_new_address() {
        let pool = Pool::new(Shares::new(256, 4));
        let _held = [1, 2, 3].map(|number| take_all(&pool, &host(number)));
        assert_eq!(take_all(&pool, &host(4)).len(), 4);
    }

    #[test]
    fn addresses_of_one_ipv6_network_share_an_owner() {
        let owner = |text: &str| Owner::address(text.parse().expect("an address"));
        assert_eq!(owner("2001:db8::1"), owner("2001:db8::ffff:2"));
        assert_ne!(owner("2001:db8::1"), owner("2001:db8:0:1::1"));
        assert_eq!(owner("::ffff:192.0.2.1"), host(1));
    }

    #[test]
    fn waiters_are_served_in_order_of_arrival() {
        let pool = Pool::new(Shares::new(16, 1));
        let owner = host(1);
        let mut held = take_all(&pool, &owner);
        let mut first = pin!(pool.acquire(&owner, 1));
        let mut second = pin!(pool.acquire(&owner, 1));
        assert!(first.as_mut().now_or_never().is_none());
        assert!(second.as_mut().now_or_never().is_none());
        held.pop();
        assert!(second.as_mut().now_or_never().is_none());
        drop(first.now_or_never().expect("the first waiter is served"));
        assert!(second.now_or_never().is_some());
    }

    #[test]
    fn canceled_waiter_returns_its_units() {
        let pool = Pool::new(Shares::new(16, 1));
        let owner = host(1);
        let held = take_all(&pool, &owner);
        let mut waiter = Box::pin(pool.acquire(&owner, 3));
        assert!(waiter.as_mut().now_or_never().is_none());
        drop(held);
        assert_eq!(pool.used(), 3);
        drop(waiter);
        assert_eq!(pool.used(), 0);
    }

    #[test]
    fn optional_growth_leaves_room_for_necessary_work() {
        let pool = Pool::new(Shares::new(256, 4));
        let mut grant = pool.empty_grant(&host(1));
        assert!(grant.try_grow_spare_to(64));
        assert!(!grant.try_grow_spare_to(65));
        assert!(grant.try_grow_to(128));
    }
}
