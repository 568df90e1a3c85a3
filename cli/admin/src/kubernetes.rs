//! Packages the certificates and keys of a cluster as Kubernetes Secrets.
//!
//! # Invariants
//!
//! - Existing certificates and keys in the directory are used unchanged. The gateways' keyring is
//!   derived from the complete keyring in every call, so that it follows key rotations.
//! - The names of the Secrets and of their entries match those that `deploy/kubernetes` mounts.

use std::{fs, path::Path};

use base64::{Engine, prelude::BASE64_STANDARD};
use pacsvault_files::IfExists;
use pacsvault_keys::file::KEYRING_FILE;
use pacsvault_model::ids::{SiteName, Tenant};
use pacsvault_runtime::wall_now;
use pacsvault_security::{
    Authority, Role,
    http_auth::generate_token,
    pki::{CertificateRequest, MEMBER_DAYS_DEFAULT, write_self_signed},
};
use serde_json::{Map, Value, json};

use crate::{error::Error, keyring};

/// The manifest of the namespace, which must be applied before the Secrets.
const NAMESPACE_MANIFEST: &str = include_str!("../../../deploy/kubernetes/namespace.json");
/// The prefix of the names of nodes and Secrets in the manifests.
const NAME_PREFIX: &str = "pacsvault";
/// The file in which the restricted keyring of the gateways is kept.
const GATEWAY_KEYRING_FILE: &str = "pacsvault-gateway-keyring.toml";
const WEBHOOK_NAME: &str = "eviction-webhook";
/// The webhook's certificate is long-lived because it grants no access and its expiry is not
/// monitored.
const WEBHOOK_CERTIFICATE_DAYS: u32 = 3_650;

/// The deployment that the Secrets are for.
pub struct Options {
    /// The number of nodes in each site.
    pub nodes: Vec<(SiteName, u8)>,
    /// The Kubernetes namespace.
    pub namespace: String,
    /// Whether to include the certificate and the registration of the eviction webhook.
    pub eviction_webhook: bool,
    /// Whether to include a certificate with the backup role.
    pub backup: bool,
    /// Whether to omit the keyring.
    pub without_keys: bool,
    /// The name in the certificate of the gateways.
    pub gateway_name: String,
    /// The tenants whose keys the gateways receive.
    pub gateway_tenants: Vec<Tenant>,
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
    let ca = directory.read("ca.pem")?;
    let hosts = |name: &str| {
        let service_names = [
            format!("{name}.pacsvault-peers.{namespace}.svc"),
            format!("pacsvault.{namespace}.svc"),
        ];
        service_names
            .into_iter()
            .chain(["localhost".to_owned()])
            .collect::<Vec<_>>()
    };

    let mut complete_keyring = Map::new();
    let mut gateway_keyring = Map::new();
    if !options.without_keys {
        let text = directory
            .read(KEYRING_FILE)
            .map_err(|error| Error::KeyringForSecrets(Box::new(error)))?;
        complete_keyring.insert(KEYRING_FILE.to_owned(), json!(text));
        keyring::restrict(
            &dir.join(KEYRING_FILE),
            &options.gateway_tenants,
            &dir.join(GATEWAY_KEYRING_FILE),
        )?;
        let text = directory.read(GATEWAY_KEYRING_FILE)?;
        gateway_keyring.insert(KEYRING_FILE.to_owned(), json!(text));
    }
    let mut files = Map::from_iter([("ca.pem".to_owned(), json!(ca))]);
    files.extend(complete_keyring.clone());
    for (site, count) in &options.nodes {
        for ordinal in 0..*count {
            let name = format!("{NAME_PREFIX}-{site}-{ordinal}");
            let (certificate, key) = directory.load_or_issue(Role::Node, &name, &hosts(&name))?;
            files.extend([
                (format!("{name}.pem"), json!(certificate)),
                (format!("{name}.key"), json!(key)),
            ]);
        }
    }
    let mut namespace_manifest: Value =
        serde_json::from_str(NAMESPACE_MANIFEST).map_err(Error::NamespaceManifest)?;
    namespace_manifest["metadata"]["name"] = json!(namespace);
    let mut items = vec![
        namespace_manifest,
        secret(namespace, "nodes", &Value::Object(files)),
    ];
    for role in [Role::Operator, Role::Gateway]
        .into_iter()
        .chain(options.backup.then_some(Role::Backup))
    {
        let name = if role == Role::Gateway {
            &options.gateway_name
        } else {
            NAME_PREFIX
        };
        let (certificate, key) = directory.load_or_issue(role, name, &[])?;
        let mut files = json!({"ca.pem": ca, "cert.pem": certificate, "key.pem": key});
        match (role, &mut files) {
            (Role::Gateway, Value::Object(files)) => files.extend(gateway_keyring.clone()),
            (Role::Backup, Value::Object(files)) => files.extend(complete_keyring.clone()),
            _ => {}
        }
        items.push(secret(namespace, role.as_str(), &files));
    }
    if options.eviction_webhook {
        items.extend(directory.webhook_resources(namespace)?);
    }
    Ok(json!({"apiVersion": "v1", "kind": "List", "items": items}))
}

fn secret(namespace: &str, suffix: &str, files: &Value) -> Value {
    json!({
        "apiVersion": "v1", "kind": "Secret", "type": "Opaque", "stringData": files,
        "metadata": {"name": format!("{NAME_PREFIX}-{suffix}"), "namespace": namespace, "labels": {"app.kubernetes.io/name": NAME_PREFIX}},
    })
}

/// The directory that contains the certificate authority and the issued certificates.
struct PkiDirectory<'a> {
    dir: &'a Path,
    authority: &'a Authority,
}

impl PkiDirectory<'_> {
    fn read(&self, name: &str) -> Result<String, Error> {
        let path = self.dir.join(name);
        fs::read_to_string(&path).map_err(|error| Error::file("read", &path, error))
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
            pacsvault_files::write(&token_path, token.as_bytes(), 0o600, IfExists::Fail)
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
        Ok([secret(namespace, WEBHOOK_NAME, &files), registration])
    }

    /// Returns the certificate and the private key of a member, and issues them first if they do
    /// not exist.
    fn load_or_issue(
        &self,
        role: Role,
        name: &str,
        hosts: &[String],
    ) -> Result<(String, String), Error> {
        let stem = format!("{role}-{name}");
        if !self.dir.join(format!("{stem}.pem")).exists() {
            self.authority.issue(
                self.dir,
                &CertificateRequest {
                    role,
                    name,
                    hosts,
                    now: wall_now(),
                    days: MEMBER_DAYS_DEFAULT,
                },
            )?;
        }
        Ok((
            self.read(&format!("{stem}.pem"))?,
            self.read(&format!("{stem}.key"))?,
        ))
    }
}
