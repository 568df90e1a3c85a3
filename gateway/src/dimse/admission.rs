//! Decides whether a connection may use the AE title that it claims, and explains each rejection to
//! the administrator.
//!
//! # Invariants
//!
//! - A connection that claims a listed AE title and does not match the peer's binding is rejected.
//!   It never receives the rights of unlisted peers instead.
//! - The peer receives the same rejection whether or not its AE title is listed.
//! - An explanation suggests commands that an administrator may copy. A value from the network
//!   appears in them only if it has no special meaning in a shell.

use std::collections::BTreeSet;

use pacsvault_authz::dimse::{Operation, allows};
use pacsvault_dicom::ae_title::validate_ae_title;
use pacsvault_dicom::pdu::{AssociationParameters, Rejection};
use pacsvault_model::{
    config::{ClusterConfig, Peer, Right},
    ids::Tenant,
};
use pacsvault_ports::auth_failures::{self, Interface, Reason};

use crate::peer_binding::{Connection, Mismatch};

/// The maximum length of a certificate name in a suggestion, which is that of a DNS name.
const SUGGESTED_NAME_BYTES_MAX: usize = 253;

/// The reason why a peer is denied an association or some of its services.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Denial {
    InvalidAeTitle,
    WrongCalledAeTitle,
    Unlisted,
    WrongAddress,
    WrongCertificate,
    TlsRequired,
    /// The peer is authenticated, but lacks a right that it needs.
    NotAllowed,
}

impl Denial {
    /// Returns the rejection that is sent to the peer.
    pub(super) fn rejection(self) -> Rejection {
        if self == Self::WrongCalledAeTitle {
            Rejection::UNKNOWN_CALLED_AE_TITLE
        } else {
            Rejection::UNKNOWN_CALLING_AE_TITLE
        }
    }

    fn audit_reason(self) -> Reason {
        match self {
            Self::InvalidAeTitle => Reason::Malformed,
            Self::Unlisted => Reason::UnknownIdentity,
            Self::WrongAddress => Reason::AddressNotAllowed,
            Self::WrongCertificate => Reason::InvalidCertificate,
            Self::WrongCalledAeTitle | Self::TlsRequired | Self::NotAllowed => Reason::NotAllowed,
        }
    }

    fn description(self) -> &'static str {
        match self {
            Self::InvalidAeTitle => "the calling AE title is invalid",
            Self::WrongCalledAeTitle => "the called AE title is not that of this gateway",
            Self::Unlisted => "the calling AE title is not a peer",
            Self::WrongAddress => "the address is not in the peer's source_addresses",
            Self::WrongCertificate => "the peer did not present its configured certificate",
            Self::TlsRequired => "the peer must use TLS",
            Self::NotAllowed => "the peer is not allowed to use the requested services",
        }
    }
}

/// An association request, together with its connection and the configuration that applies to it.
pub(super) struct Attempt<'a> {
    pub config: &'a ClusterConfig,
    /// The tenant of callers without a peer record.
    pub tenant: &'a Tenant,
    pub connection: &'a Connection,
    pub request: &'a AssociationParameters,
    /// The rights that the proposed presentation contexts require.
    pub requested_rights: BTreeSet<Right>,
}

impl Attempt<'_> {
    /// Returns the settings of the peer if it may open an association.
    pub(super) fn admit(&self) -> Result<Peer, Denial> {
        let config = self.config;
        let request = self.request;
        if config.dicom.check_called_ae_title && request.called_ae_title != config.dicom.ae_title {
            return Err(Denial::WrongCalledAeTitle);
        }
        validate_ae_title(&request.calling_ae_title).map_err(|_| Denial::InvalidAeTitle)?;
        let Some(peer) = config.peers.get(&request.calling_ae_title) else {
            let is_allowed = allows(&config.dicom.default_allow, Operation::Associate);
            return is_allowed
                .then(|| config.unlisted_peer(self.tenant))
                .ok_or(Denial::Unlisted);
        };
        self.connection
            .check(peer)
            .map_err(|mismatch| match mismatch {
                Mismatch::Address => Denial::WrongAddress,
                Mismatch::Certificate => Denial::WrongCertificate,
            })?;
        if peer.require_tls && !self.connection.is_tls {
            return Err(Denial::TlsRequired);
        }
        if !allows(&peer.allow, Operation::Associate) {
            return Err(Denial::NotAllowed);
        }
        Ok(peer.clone())
    }

    /// Returns whether the request proposes a service that `peer` is not allowed to use.
    pub(super) fn exceeds_rights_of(&self, peer: &Peer) -> bool {
        let mut requested = self.requested_rights.iter();
        requested.any(|right| !peer.allow.contains(right))
    }

    /// Reports `denial` to the audit log, and returns its cause and remedy.
    pub(super) fn report(&self, denial: Denial) -> String {
        let address = self.connection.address;
        let subject = format!("ae/{}", self.request.calling_ae_title);
        auth_failures::report(
            Interface::Dimse,
            denial.audit_reason(),
            Some(address),
            &subject,
        );
        format!(
            "{} (from {address}); {}",
            denial.description(),
            self.remedy(denial)
        )
    }

    /// Returns the change that would let this attempt succeed.
    fn remedy(&self, denial: Denial) -> String {
        let ae_title = self.request.calling_ae_title.as_str();
        let listed = self.config.peers.get(ae_title);
        let mut sources = listed
            .map(|peer| peer.source_addresses.entries())
            .unwrap_or_default();
        sources.push(self.connection.address.to_string());
        let source_option = format!("--source-addresses {}", sources.join(","));
        let options = match (denial, listed) {
            (Denial::InvalidAeTitle, _) => {
                return "change the AE title of the remote system".to_owned();
            }
            (Denial::WrongCalledAeTitle, _) => {
                return format!(
                    "configure the remote system to call {}",
                    self.config.dicom.ae_title
                );
            }
            (Denial::TlsRequired, _) => {
                return "configure the remote system to connect to dicom.listen_tls".to_owned();
            }
            (Denial::WrongAddress, _) => source_option,
            (Denial::WrongCertificate, _) => match self.certificate_option() {
                Some(option) => option,
                None => {
                    return "the remote system must connect to dicom.listen_tls with its client \
                            certificate, and the gateway must have dicom.tls.client_ca"
                        .to_owned();
                }
            },
            (Denial::NotAllowed, Some(peer)) if peer.is_bound() => self.allow_option(&peer.allow),
            (Denial::Unlisted | Denial::NotAllowed, _) => {
                let mut options = vec![source_option, self.allow_option(&[])];
                options.extend(self.certificate_option());
                options.join(" ")
            }
        };
        let verb = if listed.is_some() { "set" } else { "add" };
        let name = if is_plain_text(ae_title) {
            ae_title
        } else {
            "TITLE"
        };
        format!("if you trust this system, run `pacsvault gateway peer {verb} '{name}' {options}`")
    }

    /// Returns the rights of the peer together with those that it has requested. A peer that has
    /// requested only C-ECHO is assumed to be a modality.
    fn allow_option(&self, current: &[Right]) -> String {
        let mut rights = self.requested_rights.clone();
        rights.extend(current);
        if rights.is_empty() {
            rights.insert(Right::Store);
        }
        let names: Vec<&str> = rights.into_iter().map(Right::as_str).collect();
        format!("--allow {}", names.join(","))
    }

    fn certificate_option(&self) -> Option<String> {
        let certificate = self.connection.certificate.as_ref()?;
        let name = certificate
            .names
            .iter()
            .find(|name| is_plain_text(name) && name.len() <= SUGGESTED_NAME_BYTES_MAX);
        Some(match name {
            Some(name) => format!("--certificate-name '{name}'"),
            None => format!("--certificate-sha256 {}", certificate.fingerprint),
        })
    }
}

fn is_plain_text(text: &str) -> bool {
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b" -._".contains(&byte);
    !text.is_empty() && !text.starts_with('-') && text.bytes().all(is_plain)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn config(default_allow: &str) -> ClusterConfig {
        let document = serde_json::json!({
            "dicom": {"default_allow": default_allow},
            "peers": {
                "CT1": {"address": "10.1.7.11:104", "allow": "store"},
                "DESTINATION": {"address": "viewer:104"},
            },
        });
        ClusterConfig::from_document(&document).expect("the configuration is valid")
    }

    /// Returns the AE title of the admitted peer's settings, or the denial and its remedy.
    fn admit(
        config: &ClusterConfig,
        ae_title: &str,
        address: &str,
    ) -> Result<String, (Denial, String)> {
        let attempt = Attempt {
            config,
            tenant: &Peer::default().tenant,
            connection: &Connection {
                address: address.parse().expect("an address"),
                is_tls: false,
                certificate: None,
            },
            request: &AssociationParameters {
                calling_ae_title: ae_title.to_owned(),
                ..AssociationParameters::default()
            },
            requested_rights: BTreeSet::from([Right::Store, Right::Query]),
        };
        attempt
            .admit()
            .map(|peer| peer.ae_title.clone())
            .map_err(|denial| (denial, attempt.remedy(denial)))
    }

    #[test]
    fn listed_ae_title_never_falls_back_to_the_default_rights() {
        let config = config("store");
        let result = |ae_title, address| admit(&config, ae_title, address).map_err(|error| error.0);
        assert_eq!(result("CT1", "10.1.7.11").as_deref(), Ok("CT1"));
        assert_eq!(result("MR2", "10.9.9.9").as_deref(), Ok("other"));
        assert_eq!(result("CT1", "10.9.9.9"), Err(Denial::WrongAddress));
        assert_eq!(result("DESTINATION", "10.9.9.9"), Err(Denial::NotAllowed));
        assert_eq!(result("", "10.9.9.9"), Err(Denial::InvalidAeTitle));
    }

    #[test]
    fn remedy_names_the_address_and_the_requested_rights() {
        let (denial, remedy) = admit(&config(""), "MR 2", "10.9.9.9").expect_err("a denial");
        assert_eq!(denial, Denial::Unlisted);
        assert_eq!(
            remedy.split('`').nth(1),
            Some(
                "pacsvault gateway peer add 'MR 2' --source-addresses 10.9.9.9 --allow store,query"
            )
        );
    }

    /// An attacker chooses an AE title that turns the suggested command into a wildcard grant or
    /// into another shell command.
    #[test]
    fn special_characters_do_not_reach_a_suggestion() {
        for ae_title in ["*", "';reboot;'", "${HOME}", "A\"B"] {
            let (_, remedy) = admit(&config(""), ae_title, "10.9.9.9").expect_err("a denial");
            assert!(!remedy.contains(ae_title), "{remedy}");
        }
    }
}
