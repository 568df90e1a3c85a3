//! Lists of IP addresses and networks in configuration files, such as `trusted_proxies`.

use core::net::IpAddr;
use std::fmt;

use ipnet::IpNet;
use serde::Deserialize;

/// An entry of a [`Networks`] list is invalid.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum NetworkError {
    #[error(
        "{0:?} is not an IP address or a network; use a value such as \"10.1.2.3\" or \
         \"10.1.2.0/24\""
    )]
    Malformed(String),
    /// The entry may be a mistyped single address, so it is not widened to its network.
    #[error("{entry:?} has bits set after the prefix; use \"{network}\" or a single address")]
    HostBits { entry: String, network: IpNet },
    /// Addresses are compared in their canonical form, so the entry could never match.
    #[error("{0:?} is an IPv4-mapped IPv6 address; use the IPv4 form")]
    Mapped(String),
}

/// A list of single addresses and networks in CIDR notation. An empty list contains no address.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(try_from = "Vec<String>")]
pub struct Networks(Vec<IpNet>);

impl Networks {
    /// Parses entries such as `10.1.2.3`, `10.1.2.0/24` and `fd00::/8`.
    ///
    /// # Errors
    ///
    /// Returns a [`NetworkError`] for the first invalid entry.
    pub fn parse(entries: &[impl AsRef<str>]) -> Result<Self, NetworkError> {
        let networks = entries.iter().map(|entry| parse_network(entry.as_ref()));
        networks.collect::<Result<_, _>>().map(Self)
    }

    /// Returns whether one of the entries contains `address`. An IPv4 client of an IPv6 listener
    /// matches the IPv4 entries.
    pub fn contains(&self, address: IpAddr) -> bool {
        let address = address.to_canonical();
        self.0.iter().any(|network| network.contains(&address))
    }

    /// Returns the entries in the form that [`Networks::parse`] accepts.
    pub fn entries(&self) -> Vec<String> {
        let to_text = |network: &IpNet| {
            if network.prefix_len() == network.max_prefix_len() {
                network.addr().to_string()
            } else {
                network.to_string()
            }
        };
        self.0.iter().map(to_text).collect()
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns whether an entry contains every IPv4 address or every IPv6 address.
    pub fn is_unrestricted(&self) -> bool {
        self.0.iter().any(|network| network.prefix_len() == 0)
    }
}

impl TryFrom<Vec<String>> for Networks {
    type Error = NetworkError;

    fn try_from(entries: Vec<String>) -> Result<Self, NetworkError> {
        Self::parse(&entries)
    }
}

impl fmt::Display for Networks {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let entries: Vec<String> = self.0.iter().map(ToString::to_string).collect();
        formatter.write_str(&entries.join(", "))
    }
}

/// Checks that `address` has the form `HOST:PORT`.
///
/// # Errors
///
/// Returns a message for the operator.
pub fn check_address(address: &str) -> Result<(), String> {
    let is_host = |host: &str| {
        !host.is_empty()
            && host
                .bytes()
                .all(|byte| byte.is_ascii_graphic() && byte != b'/')
    };
    match address.rsplit_once(':') {
        Some((host, port)) if is_host(host) && matches!(port.parse::<u16>(), Ok(1..)) => Ok(()),
        _ => Err(format!("{address:?} must have the form HOST:PORT")),
    }
}

fn parse_network(entry: &str) -> Result<IpNet, NetworkError> {
    let network = match entry.parse::<IpAddr>() {
        Ok(address) => IpNet::from(address),
        Err(_) => entry
            .parse::<IpNet>()
            .map_err(|_| NetworkError::Malformed(entry.to_owned()))?,
    };
    if network.addr() != network.addr().to_canonical() {
        return Err(NetworkError::Mapped(entry.to_owned()));
    }
    if network != network.trunc() {
        return Err(NetworkError::HostBits {
            entry: entry.to_owned(),
            network: network.trunc(),
        });
    }
    Ok(network)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn list_contains_only_its_addresses_and_networks() {
        let networks =
            Networks::parse(&["10.1.2.0/24", "192.0.2.7", "fd00::/8"]).expect("valid entries");
        let contains = |address: &str| networks.contains(address.parse().expect("an address"));
        for address in ["10.1.2.255", "192.0.2.7", "::ffff:10.1.2.3", "fd12::1"] {
            assert!(contains(address), "{address}");
        }
        for address in ["10.1.3.0", "192.0.2.8", "127.0.0.1", "fe80::1"] {
            assert!(!contains(address), "{address}");
        }
    }

    #[test]
    fn ambiguous_entry_is_rejected() {
        for entry in ["", "proxy", "10.1.2.3/24", "10.0.0.0/33", "::ffff:10.1.2.3"] {
            assert!(Networks::parse(&[entry]).is_err(), "{entry}");
        }
    }
}
