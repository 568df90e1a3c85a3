//! Packages the certificates and keys of a cluster as Kubernetes Secrets.
//!
//! **Invariants.** Existing files in the directory are used unchanged, so repeated calls return the same result. The
//! names of the Secrets and of their entries are those that `deploy/kubernetes` mounts.

use std::{fs, path::Path};

use base64::{Engine, prelude::BASE64_STANDARD};
use pacsvault_keys::file::KEYRING;
use pacsvault_model::ids::SiteName;
use pacsvault_runtime::wall_now;
use pacsvault_security::{
    Authority, Role,
    pki::{MEMBER_DAYS_DEFAULT, Request, self_signed},
};
use serde_json::{Map, Value, json};

use crate::error::Error;

/// The manifest of the namespace, which must be applied before the Secrets.
const NAMESPACE: &str = include_str!("../../../deploy/kubernetes/namespace.json");
/// The prefix of the node names in the manifests.
const PREFIX: &str = "pacsvault";
const WEBHOOK: &str = "eviction-webhook";
/// The webhook's certificate is long-lived because it grants no access and its expiry is not monitored.
const WEBHOOK_DAYS: u32 = 3_650;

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
}

/// Returns a Kubernetes `List` of the namespace and its Secrets. Certificates that `dir` lacks are issued first.
pub fn secrets(dir: &Path, authority: &Authority, options: &Options) -> Result<Value, Error> {
    let namespace = options.namespace.as_str();
    let directory = PkiDirectory { dir, authority };
    let ca = directory.read("ca.pem")?;
    let hosts = |name: &str| {
        let within = [format!("{name}.pacsvault-peers.{namespace}.svc"), format!("pacsvault.{namespace}.svc")];
        within.into_iter().chain(["localhost".to_owned()]).collect::<Vec<_>>()
    };

    let mut keyring = Map::new();
    if !options.without_keys {
        let text = directory.read(KEYRING).map_err(|error| Error::KeyringForSecrets(Box::new(error)))?;
        keyring.insert(KEYRING.to_owned(), json!(text));
    }
    let mut files = Map::from_iter([("ca.pem".to_owned(), json!(ca))]);
    files.extend(keyring.clone());
    for (site, count) in &options.nodes {
        for ordinal in 0..*count {
            let name = format!("{PREFIX}-{site}-{ordinal}");
            let (certificate, key) = directory.member(Role::Node, &name, &hosts(&name))?;
            files.extend([(format!("{name}.pem"), json!(certificate)), (format!("{name}.key"), json!(key))]);
        }
    }
    let mut place: Value = serde_json::from_str(NAMESPACE).map_err(Error::NamespaceManifest)?;
    place["metadata"]["name"] = json!(namespace);
    let mut items = vec![place, secret(namespace, "nodes", &Value::Object(files))];
    for role in [Role::Operator, Role::Gateway].into_iter().chain(options.backup.then_some(Role::Backup)) {
        let (certificate, key) = directory.member(role, PREFIX, &[])?;
        let mut files = json!({"ca.pem": ca, "cert.pem": certificate, "key.pem": key});
        if let (Role::Gateway | Role::Backup, Value::Object(files)) = (role, &mut files) {
            files.extend(keyring.clone());
        }
        items.push(secret(namespace, role.as_str(), &files));
    }
    if options.eviction_webhook {
        items.extend(directory.webhook(namespace)?);
    }
    Ok(json!({"apiVersion": "v1", "kind": "List", "items": items}))
}

fn secret(namespace: &str, what: &str, files: &Value) -> Value {
    json!({
        "apiVersion": "v1", "kind": "Secret", "type": "Opaque", "stringData": files,
        "metadata": {"name": format!("{PREFIX}-{what}"), "namespace": namespace, "labels": {"app.kubernetes.io/name": PREFIX}},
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

    /// Returns the Secret of the Service in `deploy/kubernetes/eviction-webhook`, and the registration of the webhook.
    /// If the webhook does not respond, Kubernetes evicts pods as usual.
    fn webhook(&self, namespace: &str) -> Result<[Value; 2], Error> {
        let name = format!("{PREFIX}-{WEBHOOK}");
        if !self.dir.join(format!("{WEBHOOK}.crt")).exists() {
            let host = format!("{name}.{namespace}.svc");
            self_signed(self.dir, WEBHOOK, &host, wall_now(), WEBHOOK_DAYS)?;
        }
        let (certificate, key) = (self.read(&format!("{WEBHOOK}.crt"))?, self.read(&format!("{WEBHOOK}.key"))?);
        let files = json!({"tls.crt": certificate, "tls.key": key});
        let registration = json!({
            "apiVersion": "admissionregistration.k8s.io/v1", "kind": "ValidatingWebhookConfiguration",
            "metadata": {"name": format!("{name}-{namespace}"), "labels": {"app.kubernetes.io/name": PREFIX}},
            "webhooks": [{
                "name": "evictions.pacsvault.io", "admissionReviewVersions": ["v1"], "sideEffects": "NoneOnDryRun",
                "failurePolicy": "Ignore", "timeoutSeconds": 15,
                "rules": [{
                    "apiGroups": [""], "apiVersions": ["v1"], "operations": ["CREATE"], "resources": ["pods/eviction"],
                }],
                "namespaceSelector": {"matchLabels": {"kubernetes.io/metadata.name": namespace}},
                "clientConfig": {
                    "service": {"name": name, "namespace": namespace, "path": "/", "port": 443},
                    "caBundle": BASE64_STANDARD.encode(&certificate),
                },
            }],
        });
        Ok([secret(namespace, WEBHOOK, &files), registration])
    }

    /// Returns the certificate and the private key of a member, and issues them first if they do not exist.
    fn member(&self, role: Role, name: &str, hosts: &[String]) -> Result<(String, String), Error> {
        let stem = format!("{role}-{name}");
        if !self.dir.join(format!("{stem}.pem")).exists() {
            self.authority
                .issue(self.dir, &Request { role, name, hosts, now: wall_now(), days: MEMBER_DAYS_DEFAULT })?;
        }
        Ok((self.read(&format!("{stem}.pem"))?, self.read(&format!("{stem}.key"))?))
    }
}
