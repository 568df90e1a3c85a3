//! Allocates TCP ports for test processes.
//!
//! A port is unbound before its node starts and while its node is stopped, so an unbound port may
//! still belong to another test. Each allocated port is therefore also reserved, by binding an
//! abstract Unix socket named after it. The reservation applies to all processes on the machine,
//! and the kernel releases it when this process exits.

use std::{
    fs,
    hash::{BuildHasher, RandomState},
    net::{Ipv4Addr, TcpListener},
    ops::RangeInclusive,
    os::{
        linux::net::SocketAddrExt,
        unix::net::{SocketAddr, UnixDatagram},
    },
};

use anyhow::Context;
use parking_lot::Mutex;

const PORTS: RangeInclusive<u16> = 10_000..=65_000;

static RESERVATIONS: Mutex<Vec<UnixDatagram>> = Mutex::new(Vec::new());

/// Reserves `count` consecutive free ports on 127.0.0.1 until this process exits.
pub fn free_ports(count: usize) -> anyhow::Result<Vec<u16>> {
    // Avoid ephemeral ports, because the kernel could assign one to an outgoing connection while
    // the node that listens on it is restarting.
    let ephemeral = ephemeral_ports();
    let mut candidates: Vec<u16> = PORTS.filter(|port| !ephemeral.contains(port)).collect();
    if candidates.len() < count {
        candidates = PORTS.collect();
    }
    let start = usize::try_from(RandomState::new().hash_one(()) % candidates.len() as u64)?;
    candidates.rotate_left(start);

    let is_consecutive = |ports: &&[u16]| ports.windows(2).all(|pair| pair[0] + 1 == pair[1]);
    let reserve_all = |ports: &[u16]| {
        let reservations: Option<Vec<UnixDatagram>> = ports.iter().copied().map(reserve).collect();
        Some((ports.to_vec(), reservations?))
    };
    let found = candidates
        .windows(count.max(1))
        .filter(is_consecutive)
        .find_map(reserve_all);
    let (ports, reservations) =
        found.with_context(|| format!("there are no {count} consecutive free ports"))?;
    RESERVATIONS.lock().extend(reservations);
    Ok(ports)
}

fn reserve(port: u16) -> Option<UnixDatagram> {
    let name = SocketAddr::from_abstract_name(format!("pacsvault-test-port-{port}")).ok()?;
    let reservation = UnixDatagram::bind_addr(&name).ok()?;
    TcpListener::bind((Ipv4Addr::LOCALHOST, port))
        .ok()
        .map(|_| reservation)
}

fn ephemeral_ports() -> RangeInclusive<u16> {
    let text = fs::read_to_string("/proc/sys/net/ipv4/ip_local_port_range").unwrap_or_default();
    let mut bounds = text
        .split_whitespace()
        .filter_map(|bound| bound.parse().ok());
    bounds.next().unwrap_or(32_768)..=bounds.next().unwrap_or(60_999)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn allocated_port_stays_reserved_while_unbound() -> anyhow::Result<()> {
        assert!(
            free_ports(3)?
                .into_iter()
                .all(|port| reserve(port).is_none())
        );
        Ok(())
    }
}
