//! Groups client addresses for the limits that apply to each address.

use std::net::{IpAddr, Ipv6Addr};

/// Returns the address under which a client is counted. An IPv6 host can choose among the addresses
/// of its /64 network, so all of them count as the first address of that network.
pub fn client_network(address: IpAddr) -> IpAddr {
    match address.to_canonical() {
        IpAddr::V4(address) => address.into(),
        IpAddr::V6(address) => Ipv6Addr::from_bits(address.to_bits() & (u128::MAX << 64)).into(),
    }
}
