//! The names and the limits of the gateway registry.

use std::{fmt, str::FromStr};

/// The maximum number of gateways in a cluster.
pub const GATEWAYS_MAX: usize = 256;
/// The maximum number of gateways that share a certificate name. One compromised gateway therefore
/// cannot fill the registry.
pub const GATEWAYS_PER_CERTIFICATE_MAX: usize = 64;
/// The maximum length of each part of a [`GatewayName`].
const PART_BYTES_MAX: usize = 128;

/// Identifies a gateway as `CERTIFICATE@INSTANCE`, for example `main@pacs-gw1:11112`.
///
/// A node takes the first part from the caller's certificate, so a gateway cannot report in the name
/// of a gateway that has another certificate. Both parts are safe to print and to paste into a shell.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct GatewayName {
    certificate: String,
    instance: String,
}

/// The error for text that is not a [`GatewayName`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "a gateway name has the form CERTIFICATE@INSTANCE, and each part consists of 1 to \
     {PART_BYTES_MAX} letters, digits, periods, hyphens, underscores or colons"
)]
pub struct InvalidGatewayName;

impl GatewayName {
    /// Combines the name in a gateway's certificate with the name of one process that uses it.
    ///
    /// # Errors
    ///
    /// Fails if a part is empty or too long, or contains a character that is not allowed.
    pub fn new(certificate: &str, instance: &str) -> Result<Self, InvalidGatewayName> {
        let is_valid = |part: &str| {
            (1..=PART_BYTES_MAX).contains(&part.len()) && part.chars().all(Self::allows)
        };
        if !is_valid(certificate) || !is_valid(instance) {
            return Err(InvalidGatewayName);
        }
        Ok(Self {
            certificate: certificate.to_owned(),
            instance: instance.to_owned(),
        })
    }

    /// Returns the name in the gateway's certificate.
    pub fn certificate(&self) -> &str {
        &self.certificate
    }

    /// Returns whether `character` can occur in either part of a name.
    pub fn allows(character: char) -> bool {
        character.is_ascii_alphanumeric() || ".-_:".contains(character)
    }

    /// Returns whether this gateway is one of `known`, or can be added to them within the limits.
    pub fn fits_among<'a>(&self, known: impl Iterator<Item = &'a Self>) -> bool {
        let others: Vec<&Self> = known.filter(|name| *name != self).collect();
        let same_certificate = others
            .iter()
            .filter(|name| name.certificate == self.certificate);
        others.len() < GATEWAYS_MAX && same_certificate.count() < GATEWAYS_PER_CERTIFICATE_MAX
    }
}

impl FromStr for GatewayName {
    type Err = InvalidGatewayName;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let (certificate, instance) = text.split_once('@').ok_or(InvalidGatewayName)?;
        Self::new(certificate, instance)
    }
}

impl fmt::Display for GatewayName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}@{}", self.certificate, self.instance)
    }
}
