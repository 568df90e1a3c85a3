//! The `pki secrets` command, which prints the certificates of a cluster as Kubernetes Secrets.
//!
//! **Invariants.** Existing files in the directory are used unchanged, so repeating the command prints the same output.
//! The names of the Secrets and of their entries are those that `deploy/kubernetes` mounts.

use std::{fs, path::Path};

use base64::{Engine, prelude::BASE64_STANDARD};
use pacsvault_keys::file::KEYRING;
use pacsvault_ports::peer::ErrorCode;
use pacsvault_runtime::wall_now;
use pacsvault_security::{
    Authority, Role,
    pki::{MEMBER_DAYS_DEFAULT, Request, self_signed},
};
use serde_json::{Map, Value, json};

use crate::{args::SiteNodes, commands::shared::keyring, context::Context, failure::Failure, output::remark};

/// Comes first, so that the Secrets have a place.
const NAMESPACE: &str = include_str!("../../../../deploy/kubernetes/namespace.json");
/// The names that the manifests give to nodes begin so.
const PREFIX: &str = "pacsvault";
const WEBHOOK: &str = "eviction-webhook";
/// Its certificate opens nothing, and nobody is reminded to renew it.
const WEBHOOK_DAYS: u32 = 3_650;

/// What the flags of the same names ask for.
pub struct Wanted {
    pub eviction_webhook: bool,
    pub backup: bool,
    pub without_keys: bool,
}

/// Prints a List for `kubectl apply -f -`.
pub fn run(
    context: &Context,
    dir: &Path,
    nodes: &[SiteNodes],
    namespace: &str,
    Wanted { eviction_webhook, backup, without_keys }: Wanted,
) -> Result<(), Failure> {
    let authority = if dir.join("ca.pem").exists() {
        Authority::open(dir)?
    } else {
        keyring::refuse_others(dir)?;
        let authority = Authority::create(dir, wall_now())?;
        keyring::create(dir, authority.cluster())?;
        remark(format!(
            "Created the CA and encryption keys for cluster {} in {1}. Keep this directory secure.\nWARNING: If you \
             lose the encryption keys, all stored data is permanently lost. Export recovery shares now:\n  pacsvault \
             key export --keyring {1}/keyring.toml",
            authority.cluster(),
            dir.display()
        ));
        authority
    };
    let folder = Folder { dir, authority: &authority };
    let ca = folder.read("ca.pem")?;
    let hosts = |name: &str| {
        let within = [format!("{name}.pacsvault-peers.{namespace}.svc"), format!("pacsvault.{namespace}.svc")];
        within.into_iter().chain(["localhost".to_owned()]).collect::<Vec<_>>()
    };

    let mut keyring = Map::new();
    if !without_keys {
        let hint = "restore keyring.toml, or add --without-keys; nodes without keys serve only clients that have \
                    their own keyring";
        let text = folder.read(KEYRING).map_err(|failure| failure.hint(hint))?;
        keyring.insert(KEYRING.to_owned(), json!(text));
    }
    let mut files = Map::from_iter([("ca.pem".to_owned(), json!(ca))]);
    files.extend(keyring.clone());
    for SiteNodes { site, nodes } in nodes {
        for ordinal in 0..*nodes {
            let name = format!("{PREFIX}-{site}-{ordinal}");
            let (certificate, key) = folder.member(Role::Node, &name, &hosts(&name))?;
            files.extend([(format!("{name}.pem"), json!(certificate)), (format!("{name}.key"), json!(key))]);
        }
    }
    let mut place: Value = serde_json::from_str(NAMESPACE).map_err(|error| {
        Failure::failed(ErrorCode::Internal, format!("cannot parse the built-in namespace manifest: {error}"))
    })?;
    place["metadata"]["name"] = json!(namespace);
    let mut items = vec![place, secret(namespace, "nodes", &Value::Object(files))];
    for role in [Role::Operator, Role::Gateway].into_iter().chain(backup.then_some(Role::Backup)) {
        let (certificate, key) = folder.member(role, PREFIX, &[])?;
        let mut files = json!({"ca.pem": ca, "cert.pem": certificate, "key.pem": key});
        if let (Role::Gateway | Role::Backup, Value::Object(files)) = (role, &mut files) {
            files.extend(keyring.clone());
        }
        items.push(secret(namespace, role.as_str(), &files));
    }
    if eviction_webhook {
        items.extend(folder.webhook(namespace)?);
    }
    context.out.value(&json!({"apiVersion": "v1", "kind": "List", "items": items}));
    Ok(())
}

fn secret(namespace: &str, what: &str, files: &Value) -> Value {
    json!({
        "apiVersion": "v1", "kind": "Secret", "type": "Opaque", "stringData": files,
        "metadata": {"name": format!("{PREFIX}-{what}"), "namespace": namespace, "labels": {"app.kubernetes.io/name": PREFIX}},
    })
}

/// The folder with the CA and the certificates.
struct Folder<'a> {
    dir: &'a Path,
    authority: &'a Authority,
}

impl Folder<'_> {
    fn read(&self, name: &str) -> Result<String, Failure> {
        let path = self.dir.join(name);
        fs::read_to_string(&path).map_err(|error| Failure::file("read", &path, &error))
    }

    /// The certificate of the Service in `deploy/kubernetes/eviction-webhook`, and what tells Kubernetes to ask there. Should nobody
    /// answer, pods are evicted as ever.
    fn webhook(&self, namespace: &str) -> Result<[Value; 2], Failure> {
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

    /// Certificate and key of a member; made when there are none yet.
    fn member(&self, role: Role, name: &str, hosts: &[String]) -> Result<(String, String), Failure> {
        let stem = format!("{role}-{name}");
        if !self.dir.join(format!("{stem}.pem")).exists() {
            self.authority
                .issue(self.dir, &Request { role, name, hosts, now: wall_now(), days: MEMBER_DAYS_DEFAULT })?;
        }
        Ok((self.read(&format!("{stem}.pem"))?, self.read(&format!("{stem}.key"))?))
    }
}
