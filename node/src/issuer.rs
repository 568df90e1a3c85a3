//! Enrolls hosts, and renews their certificates and keys, on a node that has the host CA.
//!
//! # Invariants
//!
//! - A first keyring leaves the node only after the catalog has recorded the use of a token that an
//!   operator has signed. Later keys go only to a bound key that is not blocked, and are useless
//!   without the first keyring.
//! - Everything that can fail is done before the token is used.

use std::{collections::BTreeMap, net::IpAddr, sync::Arc, time::Duration};

use anyhow::{Context, ensure};
use pacsvault_catalog::{hosts, key_rotation, node_keys};
use pacsvault_consensus::Replica;
use pacsvault_keys::{
    Keyring, KeyringFile, Keys, SignedTrust, bundle::Bundle, object_store::ObjectStoreKey,
};
use pacsvault_model::{
    catalog::{
        command::GovernanceCommand,
        hosts::{CLIENT_ROLES, principal},
    },
    ids::{Digest, Tenant},
    layout::NodeState,
    origin::Principal,
    wire::v1::{self, HostRole, host_command::Kind},
};
use pacsvault_ports::{
    BoxFuture,
    auth_failures::{self, Interface, Reason},
    peer::{Freshness, check_outcomes},
};
use pacsvault_runtime::wall_now;
use pacsvault_security::{
    Expiry, Identity, Role, TrustStore, endorsement,
    enrollment::{self, Chain, parse_chain},
    identity::{extract_public_key, has_host_authority, key_digest},
    pki::{HOST_CA_FILE, HostAuthority, MEMBER_DAYS_DEFAULT},
};
use pacsvault_service::Node;
use pacsvault_transport::{
    enrollment::Issuer,
    renewal::{Process, Renewal},
};
use tokio::{task::block_in_place, time::timeout};

use crate::certificates::CertificateManager;

/// How long a renewal waits for the catalog to record the state of the host.
const CONFIRMATION_TIMEOUT: Duration = Duration::from_secs(1);
/// Programs that only read their certificate files cannot renew them.
const CLIENT_LIFETIME: Duration = Duration::from_secs(MEMBER_DAYS_DEFAULT as u64 * 86_400);

pub(crate) struct NodeIssuer {
    pub node: Arc<Node>,
    pub files: Renewal,
    pub certificates: Arc<CertificateManager>,
    pub keys: Arc<Keys>,
}

impl Issuer for NodeIssuer {
    fn authority(&self) -> Option<HostAuthority> {
        HostAuthority::open(&self.files.ca).ok()
    }

    fn serve(
        &self,
        authority: HostAuthority,
        chain: Chain,
        address: IpAddr,
        request: v1::EnrollRequest,
    ) -> BoxFuture<'_, v1::EnrollResponse> {
        Box::pin(async move {
            let failure = |error: String| v1::EnrollResponse {
                error,
                ..Default::default()
            };
            let Some(replica) = self.node.replica() else {
                return failure("the node has not started yet".to_owned());
            };
            let replica = replica.as_ref();
            let result = match request.update {
                Some(update) => self.install(replica, &chain, update),
                None if request.secret.is_empty() => {
                    self.renew(replica, authority, &chain, request).await
                }
                None => self.enroll(replica, authority, &chain, request).await,
            };
            result.unwrap_or_else(|error| {
                auth_failures::report(Interface::Grpc, Reason::NotAllowed, Some(address), "");
                failure(format!("{error:#}"))
            })
        })
    }
}

impl NodeIssuer {
    pub(crate) fn process(&self) -> Process {
        Process {
            endpoints: member_addresses(&self.node),
            credentials: self.certificates.current(),
            keyring: self.keys.for_read().ok(),
        }
    }

    /// The root key has signed everything that this installs, so the operator needs no role.
    fn install(
        &self,
        replica: &dyn Replica,
        chain: &Chain,
        mut update: v1::HostUpdate,
    ) -> anyhow::Result<v1::EnrollResponse> {
        let credentials = self.certificates.current();
        let sender = credentials.trust().verify(chain, wall_now())?;
        ensure!(sender.role == Role::Operator, "{sender} is not an operator");
        update.oldest_key_generation = key_rotation::oldest_generation(replica.view().as_ref())?;
        block_in_place(|| {
            self.files.install(&update, Some(&*self.keys.for_read()?))?;
            self.keys.reload(credentials.cluster(), wall_now());
            Ok(v1::EnrollResponse::default())
        })
    }

    async fn renew(
        &self,
        replica: &dyn Replica,
        authority: HostAuthority,
        chain: &Chain,
        request: v1::EnrollRequest,
    ) -> anyhow::Result<v1::EnrollResponse> {
        let (identity, host) = self.authenticate(replica, &authority, chain)?;
        let credentials = self.certificates.current();
        // The catalog has the newer endorsement after a CA rotation, and the host after a recovery.
        let endorsement = host
            .iter()
            .filter_map(|host| host.endorsement.clone())
            .chain(endorsement::of_chain(chain))
            .filter(|_| endorsement::is_required(identity.role))
            .find(|found| {
                credentials
                    .trust()
                    .verify_endorsement(found, wall_now())
                    .is_ok()
            });
        let lifetime = lifetime(
            replica,
            host.as_ref().map(v1::Host::role).unwrap_or_default(),
        );
        let certificate = authority.certify(
            &identity,
            &chain[0],
            endorsement.as_ref(),
            wall_now(),
            lifetime,
        )?;
        let mut update = v1::HostUpdate {
            ca: credentials.ca_pem().to_owned(),
            oldest_key_generation: key_rotation::oldest_generation(replica.view().as_ref())?,
            ..Default::default()
        };
        if let Some(mut host) = host {
            if request.wants_keys
                && let Ok(keyring) = self.keys.for_read()
            {
                let mut files = BTreeMap::new();
                if host.role() == HostRole::Node && request.tenants.is_empty() {
                    files.insert(HOST_CA_FILE.to_owned(), authority.pem);
                }
                let keyring = restrict(&keyring, &request.tenants)?;
                update.secrets = Bundle { keyring, files }.encrypt_update()?.into();
            }
            let known = host.state.unwrap_or_default();
            // The next CA rotation needs a valid endorsement in the catalog.
            host.endorsement = endorsement.filter(|valid| Some(valid) != host.endorsement.as_ref());
            host.state = request.state.filter(|state| {
                host.endorsement.is_some()
                    || state.trust_serial > known.trust_serial
                    || state.key_generation > known.key_generation
            });
            if host.state.is_some() {
                // After a failure, the next exchange repeats this.
                let command = GovernanceCommand::Host(Kind::Confirm(host)).into();
                let _ = timeout(CONFIRMATION_TIMEOUT, replica.propose_own(vec![command])).await;
            }
        }
        Ok(v1::EnrollResponse {
            certificate,
            update: Some(update),
            ..Default::default()
        })
    }

    /// Returns the identity of a caller that may renew its certificate, and its record if its key is
    /// bound.
    ///
    /// The certificate may have expired, and its CA may have been replaced, because the host may
    /// have been switched off. A bound key is enough, except for a gateway: nodes decrypt data for
    /// gateways, no endorsement protects them, and a dishonest leader could list any key.
    fn authenticate(
        &self,
        replica: &dyn Replica,
        authority: &HostAuthority,
        chain: &Chain,
    ) -> anyhow::Result<(Identity, Option<v1::Host>)> {
        let last_valid_at = Expiry::of_chain(chain)
            .context("no certificate")?
            .at
            .min(wall_now());
        let credentials = self.certificates.current();
        let identity =
            Identity::from_certificate(&chain[0])?.expect_cluster(credentials.cluster())?;
        let principal = identity.principal().context("invalid name")?;
        let key = key_digest(chain)?;
        let view = replica.view();
        let layout = replica.layout().context("the node has no catalog yet")?;
        let host = hosts::get(view.as_ref(), &principal)?.filter(|host| host.key == key.0[..]);
        let is_certified_by = |trust: &TrustStore| {
            chain.len() == 2
                && has_host_authority(&chain[1..])
                && trust.verify(chain, last_valid_at).is_ok()
                && trust.verify(&chain[..1], last_valid_at).is_err()
        };
        let former_trust = || {
            let former = SignedTrust::parse(credentials.ca_pem())?.record.former;
            TrustStore::parse(&former, "ca.pem").ok()
        };
        let is_enrolled = if host.is_some() {
            identity.role != Role::Gateway
                || is_certified_by(credentials.trust())
                || former_trust().is_some_and(|trust| is_certified_by(&trust))
        } else {
            // A certificate that was forged with a stolen host CA must not survive its replacement.
            is_certified_by(credentials.trust()) && chain[1..] == parse_chain(&authority.pem)?
        };
        ensure!(is_enrolled, "{principal} is not enrolled");
        let is_revoked = replica.policy().is_blocked(&principal.to_string())
            || hosts::has_other_key(view.as_ref(), &principal, key)?
            || matches!(&principal, Principal::Node(name) if node_keys::is_revoked(view.as_ref(), &layout, name, key)?);
        ensure!(
            !is_revoked,
            "{principal} has been blocked, removed or replaced"
        );
        Ok((identity, host))
    }

    async fn enroll(
        &self,
        replica: &dyn Replica,
        authority: HostAuthority,
        chain: &Chain,
        request: v1::EnrollRequest,
    ) -> anyhow::Result<v1::EnrollResponse> {
        let key = key_digest(chain)?;
        replica.wait(Freshness::Linearizable).await?;
        let proof = Digest::of(&request.secret).0;
        let record = hosts::token(replica.view().as_ref(), &proof)?
            .context("the cluster does not know the join token; it has expired, has been revoked, or awaits approval")?;
        let credentials = self.certificates.current();
        let (terms, operator) =
            enrollment::verify_token(&record, &request.secret, credentials.trust(), wall_now())?;
        ensure!(
            wall_now().0 < terms.expires_millis,
            "the join token has expired"
        );
        ensure!(
            !replica.policy().is_blocked(&operator),
            "the creator of the join token is blocked"
        );
        let name = if CLIENT_ROLES.contains(&terms.role()) {
            terms.name.clone()
        } else {
            request.name
        };
        let role = Role::from_principal(&principal(terms.role(), &name).context("invalid name")?);
        let public_key = extract_public_key(&chain[0])?;
        let endorsement = endorsement::of_holder(&record, &public_key, &request.key_signature)
            .filter(|_| endorsement::is_required(role));
        let certificate = authority.certify(
            &Identity::new(credentials.cluster(), role, &name)?,
            &chain[0],
            endorsement.as_ref(),
            wall_now(),
            lifetime(replica, terms.role()),
        )?;
        credentials
            .trust()
            .verify(&parse_chain(&certificate)?, wall_now())?;
        let mut response = v1::EnrollResponse {
            certificate,
            ca: credentials.ca_pem().to_owned(),
            endpoints: member_addresses(&self.node),
            ..Default::default()
        };
        let mut key_generation = 0;
        if terms.without_keys {
            response.object_store_key = ObjectStoreKey::derive(&*self.keys.for_read()?)?.to_text();
        } else {
            (response.keyring, key_generation) =
                block_in_place(|| self.keyring_for(&terms)).context("cannot read the keyring")?;
            if terms.role() == HostRole::Node {
                response.host_ca = authority.pem;
            }
        }
        response.terms = Some(terms);
        let redeem = v1::RedeemJoinToken {
            proof: proof.to_vec().into(),
            name,
            volume: request.volume,
            key: key.0.to_vec().into(),
            endorsement,
            key_generation,
        };
        check_outcomes(
            &replica
                .propose_own(vec![GovernanceCommand::Host(Kind::Redeem(redeem)).into()])
                .await?,
        )?;
        Ok(response)
    }

    /// Returns the keyring file of a new host and its newest generation, or empty values.
    fn keyring_for(&self, terms: &v1::JoinTerms) -> anyhow::Result<(String, u32)> {
        let tenants = match terms.role() {
            HostRole::Node | HostRole::Backup => &[][..],
            HostRole::Gateway | HostRole::Application if !terms.tenants.is_empty() => {
                &terms.tenants
            }
            HostRole::Unspecified
            | HostRole::Witness
            | HostRole::Gateway
            | HostRole::Application
            | HostRole::Operator
            | HostRole::Auditor => return Ok(Default::default()),
        };
        let path = self.files.keyring.as_ref().context("this node has none")?;
        let mut file = KeyringFile::load(path)?;
        file.keyring = restrict(&file.keyring, tenants)?;
        let text = file.to_text(path)?.to_string();
        Ok((text, file.keyring.newest_generation()))
    }
}

fn lifetime(replica: &dyn Replica, role: HostRole) -> Duration {
    if CLIENT_ROLES.contains(&role) {
        CLIENT_LIFETIME
    } else {
        replica.config().certificates.lifetime
    }
}

/// Returns the keys of `tenants`, or all keys if there are none.
fn restrict(keyring: &Keyring, tenants: &[String]) -> anyhow::Result<Keyring> {
    if tenants.is_empty() {
        return Ok(keyring.clone());
    }
    let tenants: Result<Vec<Tenant>, _> = tenants.iter().map(|name| name.parse()).collect();
    Ok(keyring.restrict_to(&tenants?)?)
}

fn member_addresses(node: &Node) -> Vec<String> {
    let layout = node.replica().and_then(|replica| replica.layout());
    let nodes = layout.iter().flat_map(|layout| layout.nodes.values());
    nodes
        .filter(|node| node.state != NodeState::Removed)
        .map(|node| node.address.clone())
        .collect()
}
