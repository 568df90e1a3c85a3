//! Creates the Secrets of an installation and keeps their certificates valid.
//!
//! # Invariants
//!
//! - One request creates the CA, the keyring and the root key, and it fails if they exist. All
//!   other Secrets are derived from the stored keys, so neither a crash nor a second controller
//!   can produce two sets of keys.
//! - Keys are not generated if there is evidence of an earlier installation.
//! - A keyring is never replaced by that of another cluster, or by one that lacks a generation
//!   that the cluster has not retired.
//! - Tenants are never removed from a Secret. Controllers with different
//!   configurations therefore do not undo each other's changes.

mod guard;
pub mod keys;
pub mod object;
#[cfg(test)]
mod tests;

use std::time::Duration;

use pacsvault_admin::kubernetes::{
    CA_ENTRY, CERTIFICATE_ENTRY, KEY_ENTRY, NAME_PREFIX, NODES_SECRET, OPERATOR_SECRET, Options,
    ensure_host_authority, is_current, node_name,
};
use pacsvault_keys::file::KEYRING_FILE;
use pacsvault_model::ids::WallMillis;
use pacsvault_security::pki::HOST_CA_FILE;
use tokio::{net::TcpStream, time::timeout};

use self::{
    keys::{ClusterKeys, KEYS_SECRET, read_keyring, write_file},
    object::Secret,
};
use crate::{
    Error,
    api::{Api, Kind},
    config::{SecretSettings, Site},
    state::{self, State},
};

const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

/// The desired Secrets of an installation.
pub struct Secrets<'a> {
    pub sites: &'a [Site],
    pub settings: &'a SecretSettings,
    /// The addresses of nodes in all sites, including those in other Kubernetes clusters.
    pub endpoints: &'a [String],
}

impl Secrets<'_> {
    /// Creates or updates all Secrets. After an error, the next call continues the work.
    ///
    /// `oldest_generation` asks the cluster for the oldest key generation that it has not retired.
    /// It is awaited only if a generation would be removed.
    pub async fn reconcile(
        &self,
        api: &impl Api,
        oldest_generation: impl Future<Output = Option<u32>>,
        now: WallMillis,
    ) -> Result<(), Error> {
        let specs = self.options(api).secrets();
        // These Secrets are read before the keys. If another controller distributes newer keys in
        // the meantime, saving fails with a conflict instead of restoring the old keys.
        let mut secrets = Vec::new();
        for spec in &specs {
            let secret = Secret::load(api, &spec.name).await?;
            secrets.push(secret.unwrap_or_else(|| Secret::new(&spec.name)));
        }
        let state = State::load(api).await?;
        let source = match Secret::load(api, KEYS_SECRET).await? {
            Some(source) => source,
            None if self.settings.generate_keys => {
                self.check_first_installation(api, &state, &secrets).await?;
                let source = keys::generate(now)?;
                source.save(api).await?;
                tracing::warn!(
                    "generated the keys; back them up with `pacsvault cluster kubernetes export-keys`"
                );
                source
            }
            None => return Err(Error::MissingKeys),
        };
        let keys = ClusterKeys::open(&source)?;
        state.check_cluster(keys.authority.cluster())?;
        for secret in &secrets {
            guard::check_cluster(secret, &keys)?;
        }
        // Other Secrets may have been unused, and therefore not updated, during earlier rotations.
        let find = |name| secrets.iter().find(|secret| secret.name() == name);
        if let Some(operator) = find(OPERATOR_SECRET) {
            guard::check_ca_change(operator, &source, &keys, now)?;
        }
        if let Some(nodes) = find(NODES_SECRET) {
            guard::check_keyring_change(nodes, &source, &keys, oldest_generation).await?;
            if let Some(existing) = nodes.entries.get(HOST_CA_FILE) {
                write_file(&keys.dir.path().join(HOST_CA_FILE), existing)?;
            }
            ensure_host_authority(keys.dir.path(), &keys.authority, now)?;
        }
        for (spec, mut secret) in specs.iter().zip(secrets) {
            let mut options = self.options(api);
            keep_tenants(&secret, &mut options)?;
            secret
                .entries
                .extend(spec.shared_entries(keys.dir.path(), &options)?);
            if let Some(request) = spec.certificate_request(now)
                && !has_current_certificate(&secret, &keys, now)
            {
                tracing::info!("issuing the certificate {}/{}", request.role, request.name);
                let issued = keys.authority.certify(&request)?;
                secret.entries.extend([
                    (CERTIFICATE_ENTRY.to_owned(), issued.certificate_pem),
                    (KEY_ENTRY.to_owned(), issued.key_pem),
                ]);
            }
            secret.save(api).await?;
        }
        Ok(())
    }

    fn options(&self, api: &impl Api) -> Options {
        let sites_with = |has: fn(&Site) -> bool| {
            self.sites
                .iter()
                .filter(|site| has(site))
                .map(|site| site.name.clone())
                .collect()
        };
        Options {
            has_disks: self
                .sites
                .iter()
                .any(|site| !site.object_store && !site.witness),
            object_store_sites: sites_with(|site| site.object_store),
            witness_sites: sites_with(|site| site.witness),
            namespace: api.namespace().to_owned(),
            eviction_webhook: false,
            backup: self.settings.backup,
            without_keys: false,
            gateway_sites: sites_with(|site| site.gateway),
            gateway_name: NAME_PREFIX.to_owned(),
            gateway_tenants: self.settings.gateway_tenants.clone(),
        }
    }

    async fn check_first_installation(
        &self,
        api: &impl Api,
        state: &State,
        secrets: &[Secret],
    ) -> Result<(), Error> {
        let found =
            |kind: &str, name: &str| Err(Error::EarlierInstallation(format!("the {kind} {name}")));
        if state.cluster.is_some() {
            return found("ConfigMap", state::NAME);
        }
        if let Some(secret) = secrets.iter().find(|secret| !secret.entries.is_empty()) {
            return found("Secret", secret.name());
        }
        // A node cannot start without a certificate, so a running node shows that keys exist.
        for endpoint in self.endpoints {
            if let Ok(Ok(_)) = timeout(PROBE_TIMEOUT, TcpStream::connect(endpoint)).await {
                return found("node at", endpoint);
            }
        }
        // A new installation also has claims, but they are not older than their StatefulSet.
        for site in self.sites {
            for ordinal in 0..site.nodes {
                let claim = format!("data-{}", node_name(&site.name, ordinal));
                let Some(claim_time) =
                    creation_time(api, Kind::PersistentVolumeClaim, &claim).await?
                else {
                    continue;
                };
                let set = format!("{NAME_PREFIX}-{}", site.name);
                let set_time = creation_time(api, Kind::StatefulSet, &set).await?;
                if set_time.is_none_or(|set_time| claim_time < set_time) {
                    return found("PersistentVolumeClaim", &claim);
                }
            }
        }
        Ok(())
    }
}

/// Writes the operator's credentials and the keyring to the paths in `config`, for the controller
/// and for commands that are run with `kubectl exec`. The pod cannot mount the Secret instead,
/// because it starts before the Secret exists.
pub async fn install_credentials(
    api: &impl Api,
    config: &pacsvault_client::Config,
) -> Result<(), Error> {
    if let Some(nodes) = Secret::load(api, NODES_SECRET).await? {
        write_file(
            &config.ca.with_file_name(KEYRING_FILE),
            nodes.require(KEYRING_FILE)?,
        )?;
    }
    if let Some(operator) = Secret::load(api, OPERATOR_SECRET).await? {
        write_file(&config.ca, operator.require(CA_ENTRY)?)?;
        write_file(&config.key, operator.require(KEY_ENTRY)?)?;
        write_file(&config.cert, operator.require(CERTIFICATE_ENTRY)?)?;
    }
    Ok(())
}

/// Returns an RFC 3339 timestamp in UTC, which sorts chronologically.
async fn creation_time(api: &impl Api, kind: Kind, name: &str) -> Result<Option<String>, Error> {
    let object = api.get(kind, name).await?.unwrap_or_default();
    Ok(object["metadata"]["creationTimestamp"]
        .as_str()
        .map(str::to_owned))
}

/// Adds the tenants whose keys the Secret already contains to `options`.
fn keep_tenants(secret: &Secret, options: &mut Options) -> Result<(), Error> {
    if secret.entries.contains_key(KEYRING_FILE) {
        let keyring = read_keyring(secret)?;
        options
            .gateway_tenants
            .extend(keyring.tenants().into_iter().flatten().cloned());
    }
    Ok(())
}

/// Returns whether the Secret has a certificate from the current CA that is not due for renewal.
fn has_current_certificate(secret: &Secret, keys: &ClusterKeys, now: WallMillis) -> bool {
    let certificate = secret.entries.get(CERTIFICATE_ENTRY);
    certificate
        .zip(secret.entries.get(KEY_ENTRY))
        .is_some_and(|(certificate, key)| is_current(&keys.authority, certificate, key, now))
}
