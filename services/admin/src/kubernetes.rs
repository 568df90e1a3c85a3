//! Packages the certificates and keys of a cluster as Kubernetes Secrets.
//!
//! # Invariants
//!
//! - Existing certificates and keys in the directory are used unchanged. The gateways' keyring is
//!   derived from the complete keyring in every call, so that it follows key rotations.
//! - No Secret contains the private key of a node, because each node generates its own.
//! - A witness or an object store node has a Secret of its own, without the keyring and the host CA.
//!   Mounting only some entries of a shared Secret would not be enough, because a host can read
//!   every Secret that its pods use.
//! - The names of the Secrets and of their entries match those that the Helm chart mounts.

use std::{collections::BTreeMap, fs, path::Path};

use base64::{Engine, prelude::BASE64_STANDARD};
use pacsvault_keys::{file::KEYRING_FILE, object_store::ObjectStoreKey};
use pacsvault_model::ids::{SiteName, Tenant, WallMillis};
use pacsvault_runtime::{files::IfExists, wall_now};
use pacsvault_security::{
    Authority, Credentials, Expiry, Role,
    http_auth::generate_token,
    pki::{
        CertificateRequest, HOST_CA_FILE, HostAuthority, MEMBER_DAYS_DEFAULT, write_self_signed,
    },
};
use serde_json::{Value, json};

use crate::{error::Error, keyring};

/// The Secret with the complete keyring and the host CA, for the nodes that have disks. The
/// Secrets of the other nodes have this name followed by `-SITE`.
pub const NODES_SECRET: &str = "pacsvault-nodes";
/// The Secret with the certificate `operator/pacsvault`.
pub const OPERATOR_SECRET: &str = "pacsvault-operator";
/// The Secret with the certificate `operator/evictor`, which only the eviction webhook mounts.
pub const EVICTOR_SECRET: &str = "pacsvault-evictor";
/// The entry of every Secret that contains the trusted CA certificates.
pub const CA_ENTRY: &str = "ca.pem";
/// The entry with the certificate of a client.
pub const CERTIFICATE_ENTRY: &str = "cert.pem";
/// The entry with the private key of a client.
pub const KEY_ENTRY: &str = "key.pem";
/// The entry with the `key_file` of an object store node.
pub const OBJECT_STORE_KEY_ENTRY: &str = "object-store.key";
/// The prefix of the names of nodes and Secrets in the manifests.
pub const NAME_PREFIX: &str = "pacsvault";
/// The file in which the restricted keyring of the gateways is kept.
const GATEWAY_KEYRING_FILE: &str = "pacsvault-gateway-keyring.toml";
/// Renewal starts 60 days before the cluster would warn about the expiry.
const RENEW_BEFORE_EXPIRY_MS: u64 = 90 * 86_400_000;
const WEBHOOK_NAME: &str = "eviction-webhook";
/// The webhook's certificate is long-lived because it grants no access and its expiry is not
/// monitored.
const WEBHOOK_CERTIFICATE_DAYS: u32 = 3_650;

/// The contents of a Secret, by file name.
pub type Entries = BTreeMap<String, String>;

/// The deployment that the Secrets are for.
pub struct Options {
    /// Whether any site has disks.
    pub has_disks: bool,
    /// The sites whose node serves a bucket.
    pub object_store_sites: Vec<SiteName>,
    /// The sites whose node is a witness.
    pub witness_sites: Vec<SiteName>,
    /// The Kubernetes namespace.
    pub namespace: String,
    /// Whether to include the certificate and the registration of the eviction webhook.
    pub eviction_webhook: bool,
    /// Whether to include a certificate with the backup role.
    pub backup: bool,
    /// Whether to omit the keyring and the host CA.
    pub without_keys: bool,
    /// The sites that have gateways.
    pub gateway_sites: Vec<SiteName>,
    /// The gateways of each site have the certificate `gateway/NAME-SITE`.
    pub gateway_name: String,
    /// The tenants whose keys the gateways receive.
    pub gateway_tenants: Vec<Tenant>,
}

impl Options {
    /// Returns the Secrets of the deployment. That of the operator comes last.
    pub fn secrets(&self) -> Vec<SecretSpec> {
        let mut secrets = Vec::new();
        let mut add = |name, holder| secrets.push(SecretSpec { name, holder });
        if self.has_disks {
            add(NODES_SECRET.to_owned(), Holder::StorageNodes);
        }
        for site in &self.object_store_sites {
            add(format!("{NODES_SECRET}-{site}"), Holder::ObjectStoreNode);
        }
        for site in &self.witness_sites {
            if !self.object_store_sites.contains(site) {
                add(format!("{NODES_SECRET}-{site}"), Holder::Witness);
            }
        }
        for site in &self.gateway_sites {
            let name = format!("{}-{site}", self.gateway_name);
            add(
                format!("{NAME_PREFIX}-gateway-{site}"),
                Holder::Gateways(name),
            );
        }
        if self.backup {
            add(format!("{NAME_PREFIX}-backup"), Holder::Backup);
        }
        add(EVICTOR_SECRET.to_owned(), Holder::Evictor);
        add(OPERATOR_SECRET.to_owned(), Holder::Operator);
        secrets
    }
}

/// A Secret, and the pods that mount it.
pub struct SecretSpec {
    pub name: String,
    holder: Holder,
}

enum Holder {
    StorageNodes,
    ObjectStoreNode,
    Witness,
    /// The gateways of one site, with the name in their certificate.
    Gateways(String),
    Backup,
    Evictor,
    Operator,
}

impl SecretSpec {
    /// Returns the parameters of a new certificate that is issued at `now`, if the Secret has one.
    pub fn certificate_request(&self, now: WallMillis) -> Option<CertificateRequest<'_>> {
        let (role, name) = match &self.holder {
            Holder::StorageNodes | Holder::ObjectStoreNode | Holder::Witness => return None,
            Holder::Gateways(name) => (Role::Gateway, name.as_str()),
            Holder::Backup => (Role::Backup, NAME_PREFIX),
            Holder::Evictor => (Role::Operator, "evictor"),
            Holder::Operator => (Role::Operator, NAME_PREFIX),
        };
        Some(CertificateRequest {
            role,
            name,
            hosts: &[],
            now,
            days: MEMBER_DAYS_DEFAULT,
        })
    }

    /// Returns the entries other than the certificate and its private key, from the files in `dir`.
    ///
    /// # Errors
    ///
    /// Fails if a file cannot be read, or if the gateways' keyring cannot be written to `dir`.
    pub fn shared_entries(&self, dir: &Path, options: &Options) -> Result<Entries, Error> {
        let mut entries = vec![(CA_ENTRY, read_file(dir, CA_ENTRY)?)];
        let keyring_path = dir.join(KEYRING_FILE);
        let read_keyring = || {
            read_file(dir, KEYRING_FILE).map_err(|error| Error::KeyringForSecrets(Box::new(error)))
        };
        match self.holder {
            Holder::ObjectStoreNode => {
                let key = ObjectStoreKey::derive(&keyring::load(&keyring_path)?.keyring)?;
                entries.push((OBJECT_STORE_KEY_ENTRY, key.to_text()));
            }
            _ if options.without_keys => {}
            Holder::Witness | Holder::Evictor | Holder::Operator => {}
            Holder::StorageNodes => {
                entries.push((KEYRING_FILE, read_keyring()?));
                entries.push((HOST_CA_FILE, read_file(dir, HOST_CA_FILE)?));
            }
            Holder::Backup => entries.push((KEYRING_FILE, read_keyring()?)),
            Holder::Gateways(_) => {
                keyring::restrict(
                    &keyring_path,
                    &options.gateway_tenants,
                    &dir.join(GATEWAY_KEYRING_FILE),
                )?;
                entries.push((KEYRING_FILE, read_file(dir, GATEWAY_KEYRING_FILE)?));
            }
        }
        Ok(entries
            .into_iter()
            .map(|(name, text)| (name.to_owned(), text))
            .collect())
    }
}

/// Creates the host CA in `dir`, unless `dir` has one that `authority` has certified.
///
/// # Errors
///
/// Fails if the file cannot be replaced.
pub fn ensure_host_authority(
    dir: &Path,
    authority: &Authority,
    now: WallMillis,
) -> Result<(), Error> {
    let path = dir.join(HOST_CA_FILE);
    if let Ok(existing) = HostAuthority::open(&path) {
        if existing.is_certified_by(authority.certificate_pem(), now) {
            return Ok(());
        }
        fs::remove_file(&path).map_err(|error| Error::file("remove", &path, error))?;
    }
    Ok(authority.create_host_authority(dir, now)?)
}

/// Returns whether `authority` has issued a client's certificate, and it is not due for renewal.
pub fn is_current(authority: &Authority, certificate: &str, key: &str, now: WallMillis) -> bool {
    Credentials::from_pem(authority.certificate_pem(), certificate, key, now)
        .ok()
        .and_then(|credentials| Expiry::of_chain(credentials.chain()))
        .is_some_and(|expiry| expiry.at.0.saturating_sub(now.0) > RENEW_BEFORE_EXPIRY_MS)
}

/// Returns the name of a node, which is also the name of its pod.
pub fn node_name(site: &SiteName, ordinal: u8) -> String {
    format!("{NAME_PREFIX}-{site}-{ordinal}")
}

/// Returns a Kubernetes `List` of the namespace and its Secrets. Certificates that `dir` lacks are
/// issued first.
///
/// # Errors
///
/// Fails if a certificate cannot be issued, or if a certificate, a key or the keyring cannot be
/// read.
pub fn secrets(dir: &Path, authority: &Authority, options: &Options) -> Result<Value, Error> {
    let namespace = options.namespace.as_str();
    let directory = PkiDirectory { dir, authority };
    ensure_host_authority(dir, authority, wall_now())?;
    let mut items = vec![namespace_manifest(namespace)];
    for spec in options.secrets() {
        let mut entries = spec.shared_entries(dir, options)?;
        if let Some(request) = spec.certificate_request(wall_now()) {
            let (certificate, key) = directory.load_or_issue(&request)?;
            entries.insert(CERTIFICATE_ENTRY.to_owned(), certificate);
            entries.insert(KEY_ENTRY.to_owned(), key);
        }
        items.push(secret(namespace, &spec.name, &json!(entries)));
    }
    if options.eviction_webhook {
        items.extend(directory.webhook_resources(namespace)?);
    }
    Ok(json!({"apiVersion": "v1", "kind": "List", "items": items}))
}

fn namespace_manifest(name: &str) -> Value {
    let labels = json!({
        "pod-security.kubernetes.io/enforce": "restricted",
        "pod-security.kubernetes.io/warn": "restricted",
    });
    json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": name, "labels": labels}})
}

fn read_file(dir: &Path, name: &str) -> Result<String, Error> {
    let path = dir.join(name);
    fs::read_to_string(&path).map_err(|error| Error::file("read", &path, error))
}

fn secret(namespace: &str, name: &str, files: &Value) -> Value {
    json!({
        "apiVersion": "v1", "kind": "Secret", "type": "Opaque", "stringData": files,
        "metadata": {"name": name, "namespace": namespace, "labels": {"app.kubernetes.io/name": NAME_PREFIX}},
    })
}

/// The directory that contains the certificate authority and the issued certificates.
struct PkiDirectory<'a> {
    dir: &'a Path,
    authority: &'a Authority,
}

impl PkiDirectory<'_> {
    fn read(&self, name: &str) -> Result<String, Error> {
        read_file(self.dir, name)
    }

    /// Returns the Secret with the TLS certificate and the token of the eviction webhook (see
    /// `deploy/kubernetes/eviction-webhook`), and the webhook's registration. If the webhook does
    /// not respond, Kubernetes denies the eviction of node pods.
    fn webhook_resources(&self, namespace: &str) -> Result<[Value; 2], Error> {
        let name = format!("{NAME_PREFIX}-{WEBHOOK_NAME}");
        if !self.dir.join(format!("{WEBHOOK_NAME}.crt")).exists() {
            let host = format!("{name}.{namespace}.svc");
            write_self_signed(
                self.dir,
                WEBHOOK_NAME,
                &host,
                wall_now(),
                WEBHOOK_CERTIFICATE_DAYS,
            )?;
        }
        let certificate = self.read(&format!("{WEBHOOK_NAME}.crt"))?;
        let key = self.read(&format!("{WEBHOOK_NAME}.key"))?;
        let token_name = format!("{WEBHOOK_NAME}.token");
        let token_path = self.dir.join(&token_name);
        if !token_path.exists() {
            let token = generate_token();
            pacsvault_runtime::files::write(&token_path, token.as_bytes(), 0o600, IfExists::Fail)
                .map_err(|error| Error::file("write", &token_path, error))?;
        }
        let token = self.read(&token_name)?;
        let path = format!("/{}", token.trim());
        let files = json!({"tls.crt": certificate, "tls.key": key, "token": token});
        let registration = json!({
            "apiVersion": "admissionregistration.k8s.io/v1", "kind": "ValidatingWebhookConfiguration",
            "metadata": {"name": format!("{name}-{namespace}"), "labels": {"app.kubernetes.io/name": NAME_PREFIX}},
            "webhooks": [{
                "name": "evictions.pacsvault.io", "admissionReviewVersions": ["v1"], "sideEffects": "NoneOnDryRun",
                "failurePolicy": "Fail", "timeoutSeconds": 15,
                // Only the pods of a StatefulSet end in an ordinal. Other pods, including those of
                // the webhook, can be evicted while the webhook is down.
                "matchConditions": [{"name": "node-pods", "expression": "request.name.matches('-[0-9]{1,4}$')"}],
                "rules": [{
                    "apiGroups": [""], "apiVersions": ["v1"], "operations": ["CREATE"], "resources": ["pods/eviction"],
                }],
                "namespaceSelector": {"matchLabels": {"kubernetes.io/metadata.name": namespace}},
                "clientConfig": {
                    "service": {"name": name, "namespace": namespace, "path": path, "port": 443},
                    "caBundle": BASE64_STANDARD.encode(&certificate),
                },
            }],
        });
        Ok([secret(namespace, &name, &files), registration])
    }

    /// Returns the certificate and the private key of a client, and issues them first unless they
    /// are current.
    fn load_or_issue(&self, request: &CertificateRequest<'_>) -> Result<(String, String), Error> {
        let stem = format!("{}-{}", request.role, request.name);
        let [certificate, key] = ["pem", "key"].map(|suffix| format!("{stem}.{suffix}"));
        if let (Ok(certificate), Ok(key)) = (self.read(&certificate), self.read(&key))
            && is_current(self.authority, &certificate, &key, request.now)
        {
            return Ok((certificate, key));
        }
        let issued = self.authority.certify(request)?;
        for (name, text) in [
            (key, &issued.key_pem),
            (certificate, &issued.certificate_pem),
        ] {
            let path = self.dir.join(name);
            pacsvault_runtime::files::write(&path, text.as_bytes(), 0o600, IfExists::Replace)
                .map_err(|error| Error::file("write", &path, error))?;
        }
        Ok((issued.certificate_pem, issued.key_pem))
    }
}
