//! Enrolls hosts and renews their certificates, on a node that has the host CA.
//!
//! # Invariants
//!
//! - Keys leave the node only after the catalog has recorded the use of a token that an operator
//!   has signed.
//! - Everything that can fail is done before the token is used.

use std::{fs, net::IpAddr, sync::Arc};

use anyhow::{Context, ensure};
use pacsvault_catalog::{hosts, node_keys};
use pacsvault_consensus::Replica;
use pacsvault_keys::file::{KEYRING_FILE, KeyringFile};
use pacsvault_model::{
    catalog::command::GovernanceCommand,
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
    Expiry, Identity, Role,
    enrollment::{self, Chain},
    identity::{has_host_authority, key_digest},
    pki::HostAuthority,
};
use pacsvault_service::Node;
use pacsvault_transport::enrollment::Issuer;

use crate::{certificates::CertificateManager, config::Config};

pub(crate) struct NodeIssuer {
    pub node: Arc<Node>,
    pub config: Config,
    pub certificates: Arc<CertificateManager>,
}

impl Issuer for NodeIssuer {
    fn authority(&self) -> Option<HostAuthority> {
        HostAuthority::open(&self.config.tls.ca).ok()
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
            let result = if request.secret.is_empty() {
                self.renew(replica.as_ref(), &authority, &chain)
            } else {
                self.enroll(replica.as_ref(), authority, &chain, request)
                    .await
            };
            result.unwrap_or_else(|error| {
                auth_failures::report(Interface::Grpc, Reason::NotAllowed, Some(address), "");
                failure(format!("{error:#}"))
            })
        })
    }
}

impl NodeIssuer {
    /// An expired certificate is accepted, because its host may have been switched off. An enrolled
    /// node needs only its key. A gateway also needs an earlier certificate, because nodes decrypt
    /// data for gateways, and a dishonest leader could list any key.
    fn renew(
        &self,
        replica: &dyn Replica,
        authority: &HostAuthority,
        chain: &Chain,
    ) -> anyhow::Result<v1::EnrollResponse> {
        let last_valid_at = Expiry::of_chain(chain)
            .context("no certificate")?
            .at
            .min(wall_now());
        let trust = self.certificates.current().trust().clone();
        let identity = Identity::from_certificate(&chain[0])?.expect_cluster(trust.cluster())?;
        let principal = identity.principal().context("invalid name")?;
        let key = key_digest(chain)?;
        let view = replica.view();
        let layout = replica.layout().context("the node has no catalog yet")?;
        let is_listed = hosts::get(view.as_ref(), &principal)?
            .is_some_and(|host| host.role() != HostRole::Unspecified && host.key == key.0[..]);
        let is_certified = chain.len() == 2
            && has_host_authority(&chain[1..])
            && trust.verify(chain, last_valid_at).is_ok()
            && trust.verify(&chain[..1], last_valid_at).is_err();
        let is_enrolled = if is_listed {
            is_certified || identity.role == Role::Node
        } else {
            // A certificate that was forged with a stolen host CA must not survive its replacement.
            is_certified && chain[1..] == enrollment::parse_chain(&authority.pem)?
        };
        ensure!(is_enrolled, "{principal} is not enrolled");
        let is_revoked = replica.policy().is_blocked(&principal.to_string())
            || hosts::has_other_key(view.as_ref(), &principal, key)?
            || matches!(&principal, Principal::Node(name) if node_keys::is_revoked(view.as_ref(), &layout, name, key)?);
        ensure!(
            !is_revoked,
            "{principal} has been blocked, removed or replaced"
        );
        Ok(v1::EnrollResponse {
            certificate: authority.certify(
                &identity,
                &chain[0],
                wall_now(),
                replica.config().certificates.lifetime,
            )?,
            ..Default::default()
        })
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
            enrollment::verify_token(record, &request.secret, credentials.trust(), wall_now())?;
        ensure!(
            wall_now().0 < terms.expires_millis,
            "the join token has expired"
        );
        ensure!(
            !replica.policy().is_blocked(&operator),
            "the creator of the join token is blocked"
        );
        let role = if terms.role() == HostRole::Gateway {
            Role::Gateway
        } else {
            Role::Node
        };
        let identity = Identity::new(credentials.cluster(), role, &request.name)?;
        let response = v1::EnrollResponse {
            error: String::new(),
            certificate: authority.certify(
                &identity,
                &chain[0],
                wall_now(),
                replica.config().certificates.lifetime,
            )?,
            ca: credentials.ca_pem().to_owned(),
            keyring: tokio::task::block_in_place(|| self.keyring_for(&terms))
                .context("cannot read the keyring")?,
            host_ca: if terms.role() == HostRole::Node {
                authority.pem
            } else {
                String::new()
            },
            terms: Some(terms),
            endpoints: member_addresses(&self.node),
        };
        let redeem = v1::RedeemJoinToken {
            proof: proof.to_vec().into(),
            name: request.name,
            volume: request.volume,
            key: key.0.to_vec().into(),
        };
        check_outcomes(
            &replica
                .propose_own(vec![GovernanceCommand::Host(Kind::Redeem(redeem)).into()])
                .await?,
        )?;
        Ok(response)
    }

    fn keyring_for(&self, terms: &v1::JoinTerms) -> anyhow::Result<String> {
        let path = self
            .config
            .keyring
            .clone()
            .unwrap_or_else(|| self.config.tls.ca.with_file_name(KEYRING_FILE));
        match terms.role() {
            HostRole::Unspecified | HostRole::Witness => Ok(String::new()),
            HostRole::Node => Ok(fs::read_to_string(path)?),
            HostRole::Gateway => {
                let tenants: Vec<Tenant> = terms
                    .tenants
                    .iter()
                    .map(|name| name.parse())
                    .collect::<Result<_, _>>()?;
                let mut file = KeyringFile::load(&path)?;
                file.keyring = file.keyring.restrict_to(&tenants)?;
                Ok(file.to_text(&path)?.to_string())
            }
        }
    }
}

pub(crate) fn member_addresses(node: &Node) -> Vec<String> {
    let layout = node.replica().and_then(|replica| replica.layout());
    let nodes = layout.iter().flat_map(|layout| layout.nodes.values());
    nodes
        .filter(|node| node.state != NodeState::Removed)
        .map(|node| node.address.clone())
        .collect()
}
