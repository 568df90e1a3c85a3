//! The settings that gateways apply, and the records of their peers.
//!
//! # Invariants
//!
//! - A peer that has any right is bound to source addresses or to a client certificate.
//! - A caller that is not a peer can never request storage commitment or change a patient.

use core::net::SocketAddr;
use std::{collections::BTreeMap, time::Duration};

use pacsvault_dicom::{Attribute, ae_title::validate_ae_title, correction::check_value, tags};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::schema::{Field, Section, SettingValue, between, require, section};
use crate::{
    ids::{ProfileName, SiteName, Tenant},
    networks::{Networks, check_address},
    origin::Fingerprint,
};

/// The names of the character sets in MSH-18 (`SPEC: HL7 v2.5.1 Table 0211`), and in DICOM.
pub const HL7_CHARSETS: [(&str, &str); 18] = [
    ("", "ISO_IR 6"),
    ("ASCII", "ISO_IR 6"),
    ("ISO IR6", "ISO_IR 6"),
    ("8859/1", "ISO_IR 100"),
    ("8859/2", "ISO_IR 101"),
    ("8859/3", "ISO_IR 109"),
    ("8859/4", "ISO_IR 110"),
    ("8859/5", "ISO_IR 144"),
    ("8859/6", "ISO_IR 127"),
    ("8859/7", "ISO_IR 126"),
    ("8859/8", "ISO_IR 138"),
    ("8859/9", "ISO_IR 148"),
    ("8859/15", "ISO_IR 203"),
    ("ISO IR87", "ISO 2022 IR 87"),
    ("ISO IR159", "ISO 2022 IR 159"),
    ("KS X 1001", "ISO 2022 IR 149"),
    ("GB 18030-2000", "GB18030"),
    ("UNICODE UTF-8", "ISO_IR 192"),
];

section! {
    /// The DICOM services.
    DicomConfig {
        /// The AE title of all gateways.
        ae_title: String = "PACSVAULT".to_owned() => validate_ae_title;
        /// Rejects associations that call another AE title.
        check_called_ae_title: bool = false;
        /// The operations that callers without a peer record may use from any address, out of
        /// `store`, `query` and `retrieve`. They also need grants. Use it only for development.
        default_allow: Vec<Right> = Vec::new() => check_default_rights;
        /// Accepts private SOP classes and transfer syntaxes from all senders, including STOW-RS.
        accept_private: bool = false;
        /// Stores a note with the title "Rejected for Quality Reasons" as an ordinary document, so
        /// that its instances stay visible.
        expose_quality_rejections: bool = false;
    }
}

section! {
    /// DICOMweb and FHIR.
    WebConfig {
        /// The origins that may send cross-origin (CORS) requests, such as that of a web viewer.
        /// `*` allows every origin.
        allowed_origins: Vec<String> = Vec::new();
        /// The Issuer of Patient ID for each FHIR identifier system, as `SYSTEM=ISSUER`. An empty
        /// issuer selects the patients that have none.
        patient_id_systems: BTreeMap<String, String> = BTreeMap::new() => check_id_systems;
        /// The URL that opens a study in a viewer, in which `{study}` stands for the Study Instance
        /// UID. The web application links each study to it.
        viewer_url: Option<String> = None => optional(check_viewer_url);
    }
}

section! {
    /// The S3 endpoint.
    S3Config {
        /// The region that buckets report. Signatures may name any region.
        region: String = "us-east-1".to_owned() => check_region;
        /// The domains for virtual-hosted-style requests, such as `s3.example.org` for
        /// `BUCKET.s3.example.org`. Path-style requests always work.
        domains: Vec<String> = Vec::new();
        /// Accepts the deprecated Signature Version 2 for basic operations.
        allow_signature_v2: bool = false;
        /// The longest time between two scans of the buckets that have lifecycle rules.
        lifecycle_interval: Duration = Duration::from_secs(3_600)
            => between(Duration::from_secs(1), Duration::from_secs(86_400));
    }
}

section! {
    /// The settings of one tenant.
    TenantConfig {
        /// The home issuer: the Issuer of Patient ID for IDs that are stored or searched without one. It
        /// does not affect instances that are already stored.
        issuer: String = String::new() => check_issuer;
        /// The names of unidentified patients. A name matches if it has all words of an entry, each with or
        /// without a number after it. When such a patient is identified, the instances follow without a review.
        placeholder_names: Vec<String> = PLACEHOLDER_NAMES.map(str::to_owned).to_vec();
    }
}

section! {
    /// A remote DICOM or HL7 system.
    Peer {
        /// The operations that the peer may request: `store`, `commit`, `query`, `retrieve`,
        /// `reject`, `supersede`, `update` and `merge`. A peer without any can only receive instances.
        allow: Vec<Right> = Vec::new();
        /// The `HOST:PORT` at which the peer receives instances and storage commitment reports.
        address: Option<String> = None => optional(check_address);
        /// The IP addresses and networks from which the peer connects. Without these or a
        /// certificate, it must connect from the IP address in `address`.
        source_addresses: Networks = Networks::default();
        /// The tenant in which the peer stores, queries and retrieves.
        tenant: Tenant = "main".parse().expect("the name is valid");
        /// The issuer of the patient IDs that the peer stores or queries without one. The default is the home
        /// issuer of the tenant, and an empty value assigns none.
        issuer: Option<String> = None => optional(check_issuer);
        /// The issuers in the peer's instances that are replaced with `issuer`, such as that of a former
        /// archive. `*` replaces all.
        replaced_issuers: Vec<String> = Vec::new();
        /// The profile for the instances that the peer stores, instead of the cluster's default.
        profile: Option<ProfileName> = None;
        /// Accepts private SOP classes and transfer syntaxes from the peer.
        accept_private: bool = false;
        /// `fully-redundant` commits an instance only while it meets its durability target.
        /// `allow-degraded` commits every readable instance, also during a site outage.
        storage_commitment: CommitmentPolicy = CommitmentPolicy::FullyRedundant;
        /// The other senders whose instances are confirmed to the peer, such as `ae/ROUTER` or
        /// `ae/*`.
        commitment_senders: Vec<String> = Vec::new() => check_senders;
        /// Rejects connections from the peer that do not use TLS.
        require_tls: bool = false;
        /// A DNS name that the peer's client certificate must have, or its common name if it has no
        /// DNS names. Case is ignored, and wildcards are not expanded.
        certificate_name: Option<String> = None => optional(check_not_empty);
        /// The SHA-256 fingerprints of the client certificates that the peer may use.
        certificate_sha256: Vec<Fingerprint> = Vec::new();
        /// The CA certificates that verify the peer, in PEM format. With them, connections to the
        /// peer use TLS. `gateway peer add` and `gateway peer set` take the name of a file.
        tls_ca: Option<String> = None => optional(check_certificates);
        /// The first component of MSH-3 in the peer's HL7 messages.
        hl7_application: Option<String> = None;
        /// The first component of MSH-4 in the peer's HL7 messages. By default, any value matches.
        hl7_facility: Option<String> = None;
        /// The character set of the peer's HL7 messages if MSH-18 is empty, such as `8859/1`.
        hl7_charset: String = "ASCII".to_owned() => check_charset;
    }
    internal {
        /// The name of the record, or `other` for callers that have none.
        ae_title: String = "other".to_owned();
    }
}

/// The default of [`TenantConfig::placeholder_names`].
const PLACEHOLDER_NAMES: [&str; 9] = [
    "anonymous",
    "emergency",
    "notfall",
    "temp",
    "temporary",
    "trauma",
    "unbekannt",
    "unidentified",
    "unknown",
];

/// A right of a peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Right {
    /// Store instances with C-STORE.
    Store,
    /// Request storage commitment.
    Commit,
    /// Search with C-FIND.
    Query,
    /// Retrieve instances, or have them sent to another application entity.
    Retrieve,
    /// Hide instances by storing a rejection note. The note also requires [`Right::Store`].
    Reject,
    /// Replace the instances that the peer has stored itself, without a review.
    Supersede,
    /// Update the demographics of a patient with an HL7 message.
    Update,
    /// Merge patients, or change the ID of a patient, with an HL7 message.
    Merge,
}

impl Right {
    /// Returns the name of the right in the configuration.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Store => "store",
            Self::Commit => "commit",
            Self::Query => "query",
            Self::Retrieve => "retrieve",
            Self::Reject => "reject",
            Self::Supersede => "supersede",
            Self::Update => "update",
            Self::Merge => "merge",
        }
    }

    /// Returns the role that the right implies in the peer's tenant.
    pub fn policy_role(self) -> &'static str {
        match self {
            Self::Store | Self::Commit | Self::Supersede => "writer",
            Self::Query | Self::Retrieve => "reader",
            Self::Reject | Self::Update | Self::Merge => "reconciler",
        }
    }
}

/// The condition under which a storage commitment report lists an instance as committed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Deserialize, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum CommitmentPolicy {
    /// The instance must meet the durability target of its profile.
    #[default]
    FullyRedundant,
    /// The instance must be readable, but may be degraded and awaiting repair.
    AllowDegraded,
}

impl Peer {
    /// Returns the issuer of the patient IDs that the peer sends without one, or an empty string.
    pub fn default_issuer(&self) -> &str {
        self.issuer.as_deref().unwrap_or_default()
    }

    pub fn requires_certificate(&self) -> bool {
        self.certificate_name.is_some() || !self.certificate_sha256.is_empty()
    }

    /// Returns whether only some connections may use the AE title.
    pub fn is_bound(&self) -> bool {
        !self.source_addresses.is_empty() || self.requires_certificate()
    }

    /// Fills in the values that default to other settings.
    pub(super) fn inherit(
        &mut self,
        dicom: &DicomConfig,
        tenants: &BTreeMap<Tenant, TenantConfig>,
    ) {
        self.accept_private |= dicom.accept_private;
        if self.issuer.is_none() {
            self.issuer = tenants
                .get(&self.tenant)
                .map(|tenant| tenant.issuer.clone());
        }
        if !self.is_bound()
            && let Some(Ok(address)) = self.address.as_deref().map(str::parse::<SocketAddr>)
        {
            self.source_addresses =
                Networks::parse(&[address.ip().to_string()]).unwrap_or_default();
        }
    }

    pub(super) fn validate(&self) -> Result<(), String> {
        let has = |right| self.allow.contains(&right);
        require(
            !self.allow.is_empty() || self.address.is_some(),
            "set allow to the operations that the peer needs, or address if it only receives",
        )?;
        require(
            self.allow.is_empty() || self.is_bound(),
            "any system could use this AE title; set source_addresses, certificate_name or \
             certificate_sha256",
        )?;
        require(
            has(Right::Store) || !has(Right::Reject),
            "allow must include store if it includes reject",
        )?;
        let uses_hl7 = has(Right::Update) || has(Right::Merge) || self.hl7_facility.is_some();
        require(
            self.hl7_application.is_some() || !uses_hl7,
            "set hl7_application to the value that the peer sends in MSH-3",
        )
    }
}

impl SettingValue for Right {
    const KIND: &'static str = "text";

    fn from_json(value: &Value) -> Result<Self, String> {
        Self::deserialize(value).map_err(|error| error.to_string())
    }

    fn to_json(&self) -> Value {
        self.as_str().into()
    }
}

impl SettingValue for CommitmentPolicy {
    const KIND: &'static str = "text";

    fn from_json(value: &Value) -> Result<Self, String> {
        Self::deserialize(value).map_err(|error| error.to_string())
    }

    fn to_json(&self) -> Value {
        json!(self)
    }
}

/// Returns the DICOM name of a character set in MSH-18, or `None` if it is not supported.
pub fn dicom_charset_name(hl7_name: &[u8]) -> Option<&'static str> {
    let hl7_name = hl7_name.trim_ascii();
    let mut charsets = HL7_CHARSETS.iter();
    let found = charsets.find(|(name, _)| name.as_bytes().eq_ignore_ascii_case(hl7_name));
    found.map(|(_, dicom_name)| *dicom_name)
}

fn optional(
    check: fn(&str) -> Result<(), String>,
) -> impl Fn(&Option<String>) -> Result<(), String> {
    move |value| value.as_deref().map_or(Ok(()), check)
}

fn check_not_empty(text: &str) -> Result<(), String> {
    require(!text.is_empty(), "must not be empty")
}

fn check_viewer_url(url: &str) -> Result<(), String> {
    require(
        (url.starts_with("https://") || url.starts_with("http://")) && url.contains("{study}"),
        "expected an HTTP or HTTPS URL that contains {study}",
    )
}

fn check_region(region: &str) -> Result<(), String> {
    require(
        region.parse::<SiteName>().is_ok(),
        "use lowercase letters, digits and hyphens",
    )
}

fn check_default_rights(rights: &[Right]) -> Result<(), String> {
    let is_allowed = |right| [Right::Store, Right::Query, Right::Retrieve].contains(right);
    require(
        rights.iter().all(is_allowed),
        "only store, query and retrieve are available without `pacsvault gateway peer add`",
    )
}

/// Checks an Issuer of Patient ID, and returns the rule that it violates.
pub fn check_issuer(issuer: &str) -> Result<(), String> {
    require(
        issuer.trim() == issuer,
        "an issuer must have no leading or trailing space",
    )?;
    check_value(&Attribute {
        tag: tags::ISSUER_OF_PATIENT_ID,
        value: issuer.to_owned(),
    })
}

fn check_id_systems(systems: &BTreeMap<String, String>) -> Result<(), String> {
    systems.iter().try_for_each(|(system, issuer)| {
        let is_uri = system.contains(':') && !system.contains(char::is_whitespace);
        require(is_uri, "in SYSTEM=ISSUER, the system must be a URI")?;
        check_issuer(issuer)
    })
}

fn check_senders(senders: &[String]) -> Result<(), String> {
    let is_subject =
        |sender: &String| sender.contains('/') && !sender.trim_end_matches("/*").contains('*');
    require(
        senders.iter().all(is_subject),
        "expected subjects such as ae/ROUTER or ae/*",
    )
}

/// The configuration is not secret, so a private key must not enter it.
fn check_certificates(pem: &str) -> Result<(), String> {
    require(
        pem.contains("-----BEGIN CERTIFICATE-----") && !pem.contains("PRIVATE KEY"),
        "expected the text of certificates in PEM format, without a private key",
    )
}

fn check_charset(name: &str) -> Result<(), String> {
    require(
        dicom_charset_name(name.as_bytes()).is_some(),
        "expected a supported value of MSH-18, such as 8859/1 or UNICODE UTF-8",
    )
}
