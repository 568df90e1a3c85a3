//! The built-in certificate authority (CA), which generates a cluster's ID and issues its
//! certificates.
//!
//! The CA's directory contains `ca.pem` and `ca.key`, and `<role>-<name>.pem` and
//! `<role>-<name>.key` for each member (a node, gateway or other holder of a cluster certificate).
//! All keys are ECDSA P-256 in PKCS #8 format. [`Authority::create_successor`] starts a CA
//! rotation. An organization can use its own CA instead of the built-in one if the certificates
//! contain the URIs described in [`crate::identity`].
//!
//! # Invariants
//!
//! - A file appears under its final name only when it is complete and durable, and it never
//!   replaces an existing file.
//! - Key files are created with mode 0600.
//! - A key is published before its certificate, so every certificate on disk has its key.

use std::{
    fs, io,
    net::IpAddr,
    path::{Path, PathBuf},
    time::Duration,
};

use aws_lc_rs::rand::{SecureRandom, SystemRandom};
use pacsvault_model::{
    ids::{ClusterId, WallMillis},
    wire::v1,
};
use pacsvault_ports::crash;
use pacsvault_runtime::files::IfExists;
use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    KeyUsagePurpose, PKCS_ECDSA_P256_SHA256, PublicKeyData, SanType, SerialNumber,
    SubjectPublicKeyInfo, date_time_ymd,
};
use rustls_pki_types::{CertificateDer, pem::PemObject};

use crate::{
    Error, Identity, Role,
    credentials::TrustStore,
    endorsement,
    identity::{self, parse_chain},
};

/// Certificates are backdated by this many days, so that a node with a slow clock accepts them.
pub const BACKDATED_DAYS: u32 = 7;
/// The validity of a CA certificate: 20 years. Receipts are verified against it long after the
/// members' certificates have expired.
pub const AUTHORITY_DAYS: u32 = 7300;
/// The default validity of a member's certificate, in days.
pub const MEMBER_DAYS_DEFAULT: u32 = 825;
/// The maximum validity of a member's certificate, in days.
pub const MEMBER_DAYS_MAX: u32 = AUTHORITY_DAYS;

/// The file with the certificate and the key of the host CA. A node looks for it next to `ca.pem`.
pub const HOST_CA_FILE: &str = "host-ca.key";

const DAY_SECONDS: u64 = 86_400;
const CA_CERTIFICATE_FILE: &str = "ca.pem";
const CA_KEY_FILE: &str = "ca.key";

/// The parameters of a member's certificate.
#[derive(Debug, Clone)]
pub struct CertificateRequest<'a> {
    pub role: Role,
    /// The holder's name, which must be a DNS label.
    pub name: &'a str,
    /// The holder's DNS names and IP addresses. Only external tools check them; pacsvault checks
    /// the identity URI.
    pub hosts: &'a [String],
    /// The time of issue.
    pub now: WallMillis,
    /// The validity in days, counted from `now`. It must be between 1 and [`MEMBER_DAYS_MAX`].
    pub days: u32,
}

/// A certificate and its private key in PEM format.
#[derive(Clone)]
pub struct IssuedCertificate {
    pub certificate_pem: String,
    /// The private key, which must be kept secret.
    pub key_pem: String,
}

/// The paths of an issued certificate and its key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct IssuedFiles {
    pub certificate: PathBuf,
    /// The private key file, which has mode 0600.
    pub key: PathBuf,
}

/// A cluster's CA. Its key can issue a certificate for any role and name.
pub struct Authority {
    cluster: ClusterId,
    certificate_pem: String,
    key: KeyPair,
}

impl Authority {
    /// Generates a new cluster ID and its CA in memory.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Crypto`] if key generation or signing fails.
    pub fn generate(now: WallMillis) -> Result<Self, Error> {
        Self::generate_for(ClusterId(random_bytes()?), now)
    }

    /// Generates a CA for an existing cluster in memory.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Crypto`] if key generation or signing fails.
    pub fn generate_for(cluster: ClusterId, now: WallMillis) -> Result<Self, Error> {
        let key = generate_key()?;
        let mut params = base_params(now, AUTHORITY_DAYS)?;
        params
            .distinguished_name
            .push(DnType::OrganizationName, "pacsvault");
        params
            .distinguished_name
            .push(DnType::CommonName, format!("pacsvault cluster {cluster}"));
        params.subject_alt_names = vec![uri_san(identity::authority_uri(cluster))?];
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(1));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        let certificate = params
            .self_signed(&key)
            .map_err(|error| crypto_error("sign the CA certificate", &error))?;
        Ok(Self {
            cluster,
            certificate_pem: certificate.pem(),
            key,
        })
    }

    /// Generates a new cluster ID and its CA, and writes `ca.pem` and `ca.key` to `dir`. Creates
    /// the directory if necessary.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Exists`] if either file already exists. Other failures are
    /// [`Error::WriteFile`] and [`Error::Crypto`].
    pub fn create(dir: &Path, now: WallMillis) -> Result<Self, Error> {
        Self::generate(now)?.save(dir)
    }

    /// Generates a replacement CA for the same cluster and writes it to `dir`, which must differ
    /// from this CA's directory.
    ///
    /// During the rotation, each member's `ca.pem` must contain both CA certificates.
    ///
    /// # Errors
    ///
    /// Returns the errors of [`Authority::create`].
    pub fn create_successor(&self, dir: &Path, now: WallMillis) -> Result<Self, Error> {
        Self::generate_for(self.cluster, now)?.save(dir)
    }

    fn save(self, dir: &Path) -> Result<Self, Error> {
        let key = PemFile {
            name: CA_KEY_FILE,
            pem: &self.key.serialize_pem(),
        };
        let certificate = PemFile {
            name: CA_CERTIFICATE_FILE,
            pem: &self.certificate_pem,
        };
        publish_pair(dir, key, certificate)?;
        Ok(self)
    }

    /// Loads the CA that [`Authority::create`] wrote to `dir`. `ca.pem` may also contain other CA
    /// certificates.
    ///
    /// # Errors
    ///
    /// Returns [`Error::ReadFile`] or [`Error::Malformed`] if a file cannot be loaded, and
    /// [`Error::CaKeyMismatch`] if no certificate matches the key.
    pub fn open(dir: &Path) -> Result<Self, Error> {
        let read = |name: &str| {
            let path = dir.join(name);
            fs::read_to_string(&path).map_err(|source| Error::ReadFile { path, source })
        };
        let malformed = |source_name: &str, reason: String| Error::Malformed {
            what: source_name.to_owned(),
            reason,
        };
        let key = KeyPair::from_pem(&read(CA_KEY_FILE)?)
            .map_err(|error| malformed(CA_KEY_FILE, error.to_string()))?;
        let text = read(CA_CERTIFICATE_FILE)?;
        TrustStore::parse(&text, CA_CERTIFICATE_FILE)?;
        for certificate_pem in split_pem_blocks(&text) {
            let der = CertificateDer::from_pem_slice(certificate_pem.as_bytes())
                .map_err(|error| malformed(CA_CERTIFICATE_FILE, error.to_string()))?;
            if crate::identity::extract_public_key(&der)? == key.public_key_raw() {
                let cluster = identity::authority_cluster(&der)?;
                return Ok(Self {
                    cluster,
                    certificate_pem: certificate_pem.to_owned(),
                    key,
                });
            }
        }
        Err(Error::CaKeyMismatch {
            dir: dir.to_owned(),
        })
    }

    pub fn cluster(&self) -> ClusterId {
        self.cluster
    }

    /// Returns the CA certificate. Every process needs it as its trust root, and it is not secret.
    pub fn certificate_pem(&self) -> &str {
        &self.certificate_pem
    }

    /// Returns the private key in PEM format.
    pub fn key_pem(&self) -> String {
        self.key.serialize_pem()
    }

    /// Generates a key and issues a certificate for it in memory.
    ///
    /// # Errors
    ///
    /// Returns [`Error::InvalidParameter`] for an invalid name, host or validity, and
    /// [`Error::Crypto`] if key generation or signing fails.
    pub fn certify(&self, request: &CertificateRequest<'_>) -> Result<IssuedCertificate, Error> {
        let identity = Identity::new(self.cluster, request.role, request.name)?;
        if request.days == 0 || request.days > MEMBER_DAYS_MAX {
            let reason =
                format!("the validity period must be between 1 and {MEMBER_DAYS_MAX} days");
            return Err(Error::InvalidParameter {
                text: request.days.to_string(),
                reason,
            });
        }
        let params = member_params(
            base_params(request.now, request.days)?,
            &identity,
            request.hosts,
        )?;
        let key = generate_key()?;
        Ok(IssuedCertificate {
            certificate_pem: sign(&params, &key, &self.certificate_pem, &self.key)?,
            key_pem: key.serialize_pem(),
        })
    }

    /// Creates a [`HostAuthority`], and writes it to [`HOST_CA_FILE`] in `dir`.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Exists`], [`Error::WriteFile`] or [`Error::Crypto`].
    pub fn create_host_authority(&self, dir: &Path, now: WallMillis) -> Result<(), Error> {
        let file = PemFile {
            name: HOST_CA_FILE,
            pem: &self.generate_host_authority(now)?.pem,
        };
        publish(dir, file, 0o600)
    }

    /// Generates a [`HostAuthority`] in memory.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Crypto`] if key generation or signing fails.
    pub fn generate_host_authority(&self, now: WallMillis) -> Result<HostAuthority, Error> {
        let mut params = base_params(now, AUTHORITY_DAYS)?;
        params
            .distinguished_name
            .push(DnType::CommonName, "pacsvault host CA");
        params.subject_alt_names = vec![uri_san(identity::HOST_AUTHORITY_URI.to_owned())?];
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages = vec![
            KeyUsagePurpose::KeyCertSign,
            KeyUsagePurpose::DigitalSignature,
        ];
        params.use_authority_key_identifier_extension = true;
        let key = generate_key()?;
        let pem = sign(&params, &key, &self.certificate_pem, &self.key)? + &key.serialize_pem();
        Ok(HostAuthority { pem })
    }

    /// Issues a certificate and writes it to `dir` as `<role>-<name>.pem` and `<role>-<name>.key`.
    ///
    /// Existing files are never overwritten.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Exists`], [`Error::WriteFile`], or the errors of [`Authority::certify`].
    pub fn issue(
        &self,
        dir: &Path,
        request: &CertificateRequest<'_>,
    ) -> Result<IssuedFiles, Error> {
        let issued = self.certify(request)?;
        let stem = format!("{}-{}", request.role, request.name);
        let key = format!("{stem}.key");
        let certificate = format!("{stem}.pem");
        publish_pair(
            dir,
            PemFile {
                name: &key,
                pem: &issued.key_pem,
            },
            PemFile {
                name: &certificate,
                pem: &issued.certificate_pem,
            },
        )?;
        Ok(IssuedFiles {
            certificate: dir.join(certificate),
            key: dir.join(key),
        })
    }
}

/// The intermediate CA with which storage nodes enroll hosts. Its certificates are valid only for
/// nodes and gateways, unless they carry an [`endorsement`].
pub struct HostAuthority {
    /// The certificate and the private key.
    pub pem: String,
}

impl HostAuthority {
    /// Loads the file next to `ca`.
    ///
    /// # Errors
    ///
    /// Returns [`Error::ReadFile`] if this host has no host CA.
    pub fn open(ca: &Path) -> Result<Self, Error> {
        let path = ca.with_file_name(HOST_CA_FILE);
        Ok(Self {
            pem: fs::read_to_string(&path).map_err(|source| Error::ReadFile { path, source })?,
        })
    }

    /// Returns whether the CA certificate `ca_pem` has certified this host CA.
    pub fn is_certified_by(&self, ca_pem: &str, now: WallMillis) -> bool {
        let verify_sample = || {
            let trust = TrustStore::parse(ca_pem, CA_CERTIFICATE_FILE)?;
            let identity = Identity::new(trust.cluster(), Role::Node, "sample")?;
            let request = parse_chain(&generate_host_key(None)?.certificate_pem)?;
            let chain = self.certify(&identity, &request[0], None, now, Duration::from_secs(60))?;
            trust.verify(&parse_chain(&chain)?, now)
        };
        verify_sample().is_ok()
    }

    /// Returns a certificate chain in PEM format for the public key in `holder`.
    ///
    /// # Errors
    ///
    /// Fails if the file or `holder` is malformed.
    pub fn certify(
        &self,
        identity: &Identity,
        holder: &CertificateDer<'_>,
        endorsement: Option<&v1::Endorsement>,
        now: WallMillis,
        lifetime: Duration,
    ) -> Result<String, Error> {
        let step = "use the host CA";
        let mut params = member_params(base_params(now, 0)?, identity, &identity::hosts(holder)?)?;
        if let Some(endorsement) = endorsement {
            let uri = uri_san(endorsement::to_uri(endorsement))?;
            params.subject_alt_names.push(uri);
        }
        // The times of the renewal and of the warning are fractions of the whole validity.
        params.not_before = params.not_before.max(params.not_after - lifetime / 4);
        params.not_after += lifetime;
        let holder =
            webpki::EndEntityCert::try_from(holder).map_err(|error| crypto_error(step, &error))?;
        let public_key = SubjectPublicKeyInfo::from_der(&holder.subject_public_key_info())
            .map_err(|error| crypto_error(step, &error))?;
        let certificate_pem = split_pem_blocks(&self.pem).next().unwrap_or_default();
        let key = KeyPair::from_pem(&self.pem.replace(certificate_pem, ""))
            .map_err(|error| crypto_error(step, &error))?;
        Ok(sign(&params, &public_key, certificate_pem, &key)? + certificate_pem + "\n")
    }
}

/// Generates a key, with a self-signed certificate that serves as its certificate request. A server
/// passes its `address`.
///
/// # Errors
///
/// Returns [`Error::InvalidParameter`] for an invalid address, or [`Error::Crypto`].
pub fn generate_host_key(address: Option<&str>) -> Result<IssuedCertificate, Error> {
    let mut params = CertificateParams::default();
    params.subject_alt_names = Vec::from_iter(address.map(host_san).transpose()?);
    generate_self_signed(&params)
}

/// Generates a key and a certificate request for a node that is admitted by its key instead of a
/// join token. Returns the errors of [`generate_host_key`].
pub fn generate_node_key(
    identity: &Identity,
    hosts: &[String],
) -> Result<IssuedCertificate, Error> {
    generate_self_signed(&member_params(
        CertificateParams::default(),
        identity,
        hosts,
    )?)
}

fn generate_self_signed(params: &CertificateParams) -> Result<IssuedCertificate, Error> {
    let key = generate_key()?;
    let certificate = params
        .self_signed(&key)
        .map_err(|error| crypto_error("sign the certificate", &error))?;
    Ok(IssuedCertificate {
        certificate_pem: certificate.pem(),
        key_pem: key.serialize_pem(),
    })
}

/// Writes a self-signed server certificate for `host` to `dir` as `<name>.key` and `<name>.crt`.
///
/// The certificate is for servers whose clients are not cluster members, such as a Kubernetes API
/// server.
///
/// # Errors
///
/// Returns [`Error::InvalidParameter`] for an invalid host. Other failures are [`Error::Exists`],
/// [`Error::WriteFile`] and [`Error::Crypto`].
pub fn write_self_signed(
    dir: &Path,
    name: &str,
    host: &str,
    now: WallMillis,
    days: u32,
) -> Result<(), Error> {
    let mut params = base_params(now, days)?;
    params.distinguished_name.push(DnType::CommonName, name);
    params.subject_alt_names = vec![host_san(host)?];
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
    let issued = generate_self_signed(&params)?;
    publish_pair(
        dir,
        PemFile {
            name: &format!("{name}.key"),
            pem: &issued.key_pem,
        },
        PemFile {
            name: &format!("{name}.crt"),
            pem: &issued.certificate_pem,
        },
    )
}

/// Splits PEM text into its certificate blocks, without re-encoding them.
pub fn split_pem_blocks(text: &str) -> impl Iterator<Item = &str> {
    const END: &str = "-----END CERTIFICATE-----";
    let blocks = text.split_inclusive(END);
    blocks.filter_map(|block| {
        block
            .find("-----BEGIN CERTIFICATE-----")
            .map(|start| &block[start..])
    })
}

/// Returns certificate parameters with a validity period and a random serial number.
fn base_params(now: WallMillis, days: u32) -> Result<CertificateParams, Error> {
    let mut params = CertificateParams::default();
    let now_s = now.0 / 1000;
    let not_before_s = now_s.saturating_sub(u64::from(BACKDATED_DAYS) * DAY_SECONDS);
    let not_after_s = now_s + u64::from(days) * DAY_SECONDS;
    let epoch = date_time_ymd(1970, 1, 1);
    // X.509 cannot represent dates after the year 9999. An expiry date near that limit indicates a
    // wrong clock.
    if not_after_s > 253_000_000_000 {
        return Err(Error::InvalidParameter {
            text: not_after_s.to_string(),
            reason: "the expiry date is after the year 9987; check the system clock".to_owned(),
        });
    }
    params.not_before = epoch + Duration::from_secs(not_before_s);
    params.not_after = epoch + Duration::from_secs(not_after_s);
    let mut serial = random_bytes::<16>()?;
    serial[0] &= 0x7f; // RFC 5280 requires a positive serial number.
    params.serial_number = Some(SerialNumber::from_slice(&serial));
    params.distinguished_name = rcgen::DistinguishedName::new();
    Ok(params)
}

fn member_params(
    mut params: CertificateParams,
    identity: &Identity,
    hosts: &[String],
) -> Result<CertificateParams, Error> {
    params
        .distinguished_name
        .push(DnType::OrganizationName, "pacsvault");
    params
        .distinguished_name
        .push(DnType::CommonName, identity.to_string());
    params.subject_alt_names = vec![uri_san(identity.uri())?];
    for host in hosts {
        params.subject_alt_names.push(host_san(host)?);
    }
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
    if identity.role == Role::Node {
        params
            .extended_key_usages
            .push(ExtendedKeyUsagePurpose::ServerAuth);
    }
    params.use_authority_key_identifier_extension = true;
    params.is_ca = IsCa::ExplicitNoCa;
    Ok(params)
}

/// Returns the certificate in PEM format.
fn sign(
    params: &CertificateParams,
    key: &impl PublicKeyData,
    issuer_pem: &str,
    issuer_key: &KeyPair,
) -> Result<String, Error> {
    Issuer::from_ca_cert_pem(issuer_pem, issuer_key)
        .and_then(|issuer| params.signed_by(key, &issuer))
        .map(|certificate| certificate.pem())
        .map_err(|error| crypto_error("sign the certificate", &error))
}

fn uri_san(uri: String) -> Result<SanType, Error> {
    let text = uri.clone();
    let uri = uri
        .try_into()
        .map_err(|error: rcgen::Error| Error::InvalidParameter {
            text,
            reason: error.to_string(),
        })?;
    Ok(SanType::URI(uri))
}

fn host_san(host: &str) -> Result<SanType, Error> {
    if let Ok(address) = host.parse::<IpAddr>() {
        return Ok(SanType::IpAddress(address));
    }
    let invalid = |reason: &str| Error::InvalidParameter {
        text: host.to_owned(),
        reason: reason.to_owned(),
    };
    rustls_pki_types::DnsName::try_from(host)
        .map_err(|_| invalid("expected a DNS name or an IP address without a port"))?;
    Ok(SanType::DnsName(host.try_into().map_err(|_| {
        invalid("it contains non-ASCII characters")
    })?))
}

fn generate_key() -> Result<KeyPair, Error> {
    KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)
        .map_err(|error| crypto_error("generate a key", &error))
}

pub(crate) fn random_bytes<const N: usize>() -> Result<[u8; N], Error> {
    let mut bytes = [0; N];
    SystemRandom::new()
        .fill(&mut bytes)
        .map_err(|error| crypto_error("generate random bytes", &error))?;
    Ok(bytes)
}

fn crypto_error(step: &'static str, error: &dyn std::fmt::Display) -> Error {
    Error::Crypto {
        step,
        reason: error.to_string(),
    }
}

/// The name and contents of a file to publish.
#[derive(Clone, Copy)]
struct PemFile<'a> {
    name: &'a str,
    pem: &'a str,
}

/// Publishes a key and then its certificate. Fails before writing either file if one of them
/// already exists.
fn publish_pair(dir: &Path, key: PemFile<'_>, certificate: PemFile<'_>) -> Result<(), Error> {
    let write_error = |source| Error::WriteFile {
        path: dir.to_owned(),
        source,
    };
    fs::create_dir_all(dir).map_err(write_error)?;
    for file in [certificate, key] {
        let path = dir.join(file.name);
        if path.symlink_metadata().is_ok() {
            return Err(Error::Exists { path });
        }
    }
    publish(dir, key, 0o600)?;
    // CRASH(pki.1): Only the key exists, so a retry fails with `Error::Exists`. No certificate for
    // this key has been published, so the operator can safely move it away and repeat the command.
    crash::point("pki.1");
    publish(dir, certificate, 0o644)
}

/// Creates `file` in `dir` atomically and durably. Fails if it already exists.
fn publish(dir: &Path, file: PemFile<'_>, mode: u32) -> Result<(), Error> {
    let path = dir.join(file.name);
    pacsvault_runtime::files::write(&path, file.pem.as_bytes(), mode, IfExists::Fail).map_err(
        |source| match source.kind() {
            io::ErrorKind::AlreadyExists => Error::Exists { path },
            _ => Error::WriteFile { path, source },
        },
    )
}
