//! Rotates the keys and the CA of a running cluster, on the authority of the recovery shares.
//!
//! Each change is sent to the storage nodes, from which all other hosts fetch it
//! ([`pacsvault_transport::renewal`]). A host that is switched off catches up when it starts.
//!
//! # Invariants
//!
//! - Every step leaves a working cluster, so an interrupted rotation can be started again.
//! - The key bundle always has the key of a CA that the hosts trust.

use std::{
    collections::BTreeMap,
    fs,
    path::{Path, PathBuf},
    time::Duration,
};

use futures::future::join_all;
use pacsvault_client::Client;
use pacsvault_keys::{Keyring, RootKey, SignedTrust, bundle::Bundle};
use pacsvault_model::{
    catalog::{command::GovernanceCommand, hosts::principal},
    ids::Digest,
    layout::NodeState,
    policy::matches_subject,
    wire::v1::{self, host_command::Kind},
};
use pacsvault_runtime::wall_now;
use pacsvault_security::{
    Authority, Credentials, Role, TrustStore, endorsement,
    enrollment::{create_token, parse_token},
    pki::{CertificateRequest, HOST_CA_FILE, HostAuthority, IssuedCertificate, split_pem_blocks},
};
use pacsvault_transport::enrollment;
use tokio::time::{Instant, sleep, sleep_until};

use crate::{
    error::Error,
    key_bundle::{self, CA_CERTIFICATE_FILE, CA_KEY_FILE},
    keyring::{node_keyring, read_root_key},
};

/// The name, in a key bundle, of the CAs that verify earlier receipts and audit exports.
pub const FORMER_CA_FILE: &str = "former-ca.pem";
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How long the running hosts may take to load a change.
const STEP_TIMEOUT: Duration = Duration::from_secs(120);
/// The cluster does not know which clients are running, so a step leaves them time to reload.
const STEP_DURATION_MIN: Duration = Duration::from_secs(25);
/// The number of replaced CAs whose gateways can still catch up.
const FORMER_CAS_MAX: usize = 8;

/// The result of [`rotate_keys`].
pub struct KeyRotation {
    pub generation: u32,
    /// The hosts that lack the generation. If there are none, it is active.
    pub awaited: Vec<String>,
}

/// The CA that replaces the current one.
pub struct Successor {
    ca_pem: String,
    /// `None` for an external CA.
    key_pem: Option<String>,
    host_ca: HostAuthority,
    /// An operator whom the CA has certified, and who endorses the enrolled people again.
    operator: Credentials,
}

impl Successor {
    /// Generates a CA in memory.
    pub fn generate(client: &Client) -> Result<Self, Error> {
        let now = wall_now();
        let authority = Authority::generate_for(client.credentials().cluster(), now)?;
        let operator = authority.certify(&CertificateRequest {
            role: Role::Operator,
            name: "ca-rotation",
            hosts: &[],
            now,
            days: 1,
        })?;
        let ca_pem = authority.certificate_pem().to_owned();
        Ok(Self {
            key_pem: Some(authority.key_pem()),
            host_ca: authority.generate_host_authority(now)?,
            operator: Credentials::from_pem(
                &ca_pem,
                &operator.certificate_pem,
                &operator.key_pem,
                now,
            )?,
            ca_pem,
        })
    }

    /// Loads an external CA from the files that `cluster create` takes.
    pub fn load(dir: &Path) -> Result<Self, Error> {
        let ca_pem = read(&dir.join(CA_CERTIFICATE_FILE))?;
        let [certificate, key] =
            ["pem", "key"].map(|suffix| read(&dir.join(format!("operator-admin.{suffix}"))));
        let host_ca = HostAuthority::open(&dir.join(CA_CERTIFICATE_FILE))?;
        if split_pem_blocks(&ca_pem).count() != 1 || !host_ca.is_certified_by(&ca_pem, wall_now()) {
            return Err(failed(
                "ca.pem must contain only the CA that has certified the host CA",
            ));
        }
        Ok(Self {
            key_pem: None,
            host_ca,
            operator: Credentials::from_pem(&ca_pem, &certificate?, &key?, wall_now())?,
            ca_pem,
        })
    }
}

/// Adds a key generation, updates the key bundle at `bundle_path`, and waits for a
/// limited time until the cluster has activated the generation.
///
/// The nodes also receive the earlier generations that are not retired, which a rewind can require.
///
/// # Errors
///
/// Fails if the shares are not those of the cluster, or if no storage node installs the generation.
pub async fn rotate_keys(
    client: &Client,
    shares: &[PathBuf],
    bundle_path: &Path,
    on_progress: impl Fn(&[String]),
) -> Result<KeyRotation, Error> {
    let (root, trust) = open_root_key(client, shares)?;
    let report = client.admin().check_health().await?;
    let current = node_keyring(&report).ok_or_else(|| failed("no node has a keyring"))?;
    let generation = current.newest_generation + 1;
    let keyring = Keyring::initial(client.credentials().cluster(), &root)
        .with_generations(&root, generation)?;
    let mut bundle = key_bundle::read_current(bundle_path, &root, &trust.trusted)?;
    bundle
        .keyring
        .merge(keyring.clone(), report.oldest_key_generation.unwrap_or(0));
    key_bundle::write(bundle_path, &bundle, &root)?;
    let files = BTreeMap::new();
    send(client, "", &Bundle { keyring, files }).await?;
    let started_at = Instant::now();
    loop {
        sleep(POLL_INTERVAL).await;
        let report = client.admin().check_health().await?;
        if node_keyring(&report).is_some_and(|keyring| keyring.active_generation >= generation) {
            return Ok(KeyRotation {
                generation,
                awaited: Vec::new(),
            });
        }
        let awaited = report.awaited_keyrings;
        let is_running = |name: &String| {
            report
                .keyrings
                .iter()
                .any(|entry| entry.process == *name && entry.responding)
        };
        let is_late = started_at.elapsed() >= STEP_TIMEOUT;
        if !awaited.is_empty() && (is_late || !awaited.iter().any(is_running)) {
            return Ok(KeyRotation {
                generation,
                awaited,
            });
        }
        if is_late {
            return Err(failed(
                "the cluster has not activated the new generation yet",
            ));
        }
        on_progress(&awaited);
    }
}

/// Replaces the CA and the host CA, and stores them in the key bundle at `bundle_path`. Returns the
/// replaced CA certificates. `on_progress` receives the name of the step and the hosts that it awaits.
///
/// # Errors
///
/// Fails if the caller is not an access administrator, if the shares do not decrypt the bundle, or
/// if a running host does not complete a step.
pub async fn rotate_ca(
    client: &Client,
    shares: &[PathBuf],
    bundle_path: &Path,
    successor: &Successor,
    on_progress: impl Fn(&str, &[String]),
) -> Result<String, Error> {
    let (root, current) = open_root_key(client, shares)?;
    let mut bundle = key_bundle::read(bundle_path, &root)?;
    let new = successor.ca_pem.trim();
    let old = Vec::from_iter(split_pem_blocks(&current.trusted).filter(|ca| *ca != new)).join("\n");
    let earlier = &current.record.former;
    let former = split_pem_blocks(&old).chain(split_pem_blocks(earlier));
    let former = Vec::from_iter(former.take(FORMER_CAS_MAX)).join("\n") + "\n";
    let serial = wall_now().0.max(current.record.serial + 1);
    let steps = [
        ("trust the new CA", format!("{old}\n{new}"), earlier),
        ("renew their certificates", format!("{new}\n{old}"), earlier),
        ("distrust the old CA", new.to_owned(), &former),
    ];
    TrustStore::parse(&steps[0].1, CA_CERTIFICATE_FILE)?;

    let final_ca = SignedTrust::sign(&root, new, &former, serial + 2);
    bundle.files.remove(CA_KEY_FILE);
    let key = successor.key_pem.clone().map(|pem| (CA_KEY_FILE, pem));
    let files = [
        (CA_CERTIFICATE_FILE, final_ca),
        (FORMER_CA_FILE, former.clone()),
        (HOST_CA_FILE, successor.host_ca.pem.clone()),
    ];
    let files = files.into_iter().chain(key);
    bundle
        .files
        .extend(files.map(|(name, text)| (name.to_owned(), text)));
    let secrets = Bundle {
        keyring: bundle.keyring.clone(),
        files: BTreeMap::from([(HOST_CA_FILE.to_owned(), successor.host_ca.pem.clone())]),
    };
    // An unused token leads to the old host CA. This also checks the caller's role.
    execute(client, Kind::RevokeTokens(true)).await?;
    for (serial, (step, trusted, former)) in (serial..).zip(steps) {
        send(
            client,
            &SignedTrust::sign(&root, &trusted, former, serial),
            &secrets,
        )
        .await?;
        wait_for_hosts(client, serial, |awaited| on_progress(step, awaited)).await?;
        key_bundle::write(bundle_path, &bundle, &root)?;
        endorse_again(client, successor).await?;
    }
    Ok(former)
}

/// Returns the root key, and the CAs that it has signed.
fn open_root_key(client: &Client, shares: &[PathBuf]) -> Result<(RootKey, SignedTrust), Error> {
    let credentials = client.credentials();
    let trust = SignedTrust::parse(credentials.ca_pem()).ok_or_else(|| {
        failed("`pacsvault cluster create` did not create this cluster; see docs/operations/kubernetes/keys.md")
    })?;
    let root = read_root_key(shares, credentials.cluster())?;
    if Keyring::initial(credentials.cluster(), &root).root_public_key
        != trust.record.root_public_key[..]
    {
        return Err(pacsvault_keys::Error::RootKeyMismatch.into());
    }
    Ok((root, trust))
}

/// Sends a change to the running storage nodes. One is enough, because the others fetch it.
async fn send(client: &Client, ca: &str, secrets: &Bundle) -> Result<(), Error> {
    let request = &v1::EnrollRequest {
        update: Some(v1::HostUpdate {
            ca: ca.to_owned(),
            secrets: secrets.encrypt_update()?.into(),
            ..Default::default()
        }),
        ..Default::default()
    };
    let operator = &IssuedCertificate {
        certificate_pem: read(&client.config().cert)?,
        key_pem: read(&client.config().key)?,
    };
    let credentials = &client.credentials();
    let layout = client.coordinator().linearizable_layout().await?;
    let nodes = layout.nodes.values();
    let nodes = nodes.filter(|node| node.roles.storage && node.state == NodeState::Up);
    let results =
        join_all(nodes.map(|node| async move {
            let authority = enrollment::host_authority(&node.address, credentials).await;
            let authority =
                authority.ok_or_else(|| "it does not respond with a host CA".to_owned());
            let endpoints = std::slice::from_ref(&node.address);
            let sent =
                async {
                    enrollment::request(endpoints, operator, Some(authority?), request, |_, _| {
                        Ok(())
                    })
                    .await
                    .map_err(|error| error.to_string())
                };
            sent.await
                .map_err(|reason| format!("; node {}: {reason}", node.name))
        }))
        .await;
    if results.iter().any(Result::is_ok) {
        return Ok(());
    }
    let reasons = String::from_iter(results.into_iter().filter_map(Result::err));
    Err(failed(&format!(
        "no storage node has accepted the change{reasons}"
    )))
}

/// Waits until the running nodes and gateways, and this client, have confirmed the CAs `serial`.
async fn wait_for_hosts(
    client: &Client,
    serial: u64,
    on_progress: impl Fn(&[String]),
) -> Result<(), Error> {
    let started_at = Instant::now();
    loop {
        // A request can fail while the hosts reconnect with their new certificates.
        let awaited = find_outdated_hosts(client, serial).await;
        let awaited = awaited.unwrap_or_else(|error| vec![format!("the cluster ({error})")]);
        if awaited.is_empty() {
            sleep_until(started_at + STEP_DURATION_MIN).await;
            return Ok(());
        }
        if started_at.elapsed() >= STEP_TIMEOUT {
            return Err(failed(&format!(
                "these hosts have not loaded the new CAs: {}; check their logs, and enroll or stop them",
                awaited.join(", ")
            )));
        }
        on_progress(&awaited);
        sleep(POLL_INTERVAL).await;
    }
}

async fn find_outdated_hosts(client: &Client, serial: u64) -> Result<Vec<String>, Error> {
    let report = client.admin().check_health().await?;
    let layout = client.coordinator().linearizable_layout().await?;
    let nodes = layout.nodes.values();
    let nodes = nodes.filter(|node| matches!(node.state, NodeState::Up | NodeState::Suspect));
    let gateways = report.keyrings.iter().filter(|entry| entry.responding);
    let gateways =
        gateways.filter_map(|entry| entry.process.strip_prefix("gateway ")?.split('@').next());
    let mut running = vec![client.credentials().identity().to_string()];
    running.extend(nodes.map(|node| format!("node/{}", node.name)));
    running.extend(gateways.map(|name| format!("gateway/{name}")));
    for host in overview(client).await?.hosts {
        if host.state.is_some_and(|state| state.trust_serial >= serial) {
            running.retain(|subject| *subject != subject_of(&host));
        }
    }
    Ok(running)
}

/// Gives each enrolled person and job an endorsement that leads to the new CA, unless it is blocked.
/// Only a valid endorsement is replaced, because a node could have forged the record.
async fn endorse_again(client: &Client, successor: &Successor) -> Result<(), Error> {
    let overview = overview(client).await?;
    let blocked = overview.policy.unwrap_or_default().blocked;
    for mut host in overview.hosts {
        let subject = subject_of(&host);
        let endorsement = host.endorsement.take().unwrap_or_default();
        let verify = |credentials: &Credentials| {
            let (identity, key) = credentials
                .trust()
                .verify_endorsement(&endorsement, wall_now())
                .ok()?;
            (identity.to_string() == subject && Digest::of(&key).0 == host.key[..]).then_some(key)
        };
        let is_blocked = blocked
            .iter()
            .any(|pattern| matches_subject(pattern, &subject));
        let key = verify(&client.credentials());
        let Some(key) = key.filter(|_| !is_blocked && verify(&successor.operator).is_none()) else {
            continue;
        };
        let terms = v1::JoinTerms {
            role: host.role,
            name: host.name.clone(),
            ..Default::default()
        };
        let (text, record) = create_token(&successor.operator, terms, Digest([0; 32]), Vec::new())?;
        let signature = endorsement::sign_key(&parse_token(&text).unwrap_or_default(), &key);
        host.endorsement = endorsement::of_holder(&record, &key, &signature);
        execute(client, Kind::Admit(host)).await?;
    }
    Ok(())
}

fn subject_of(host: &v1::Host) -> String {
    principal(host.role(), &host.name).map_or_else(String::new, |subject| subject.to_string())
}

async fn overview(client: &Client) -> Result<v1::GetOverviewResponse, Error> {
    let request = v1::GetOverviewRequest {
        tenant: client.config().tenant.to_string(),
        full_policy: true,
    };
    Ok(client.call(request).await?)
}

async fn execute(client: &Client, command: Kind) -> Result<(), Error> {
    let commands = [GovernanceCommand::Host(command).into()];
    Ok(client.governance().execute(&commands).await?)
}

fn read(path: &Path) -> Result<String, Error> {
    fs::read_to_string(path).map_err(|error| Error::file("read", path, error))
}

fn failed(reason: &str) -> Error {
    Error::Rotation(reason.to_owned())
}
