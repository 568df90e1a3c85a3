//! Wraps a node's service in the governance [`Guard`], which authorizes and audits requests.

use std::sync::Arc;

use pacsvault_governance::{Governance, GovernanceParts, Guard, TrustProvider};
use pacsvault_keys::Keys;
use pacsvault_model::{
    ids::Digest,
    origin::Principal,
    policy::{Person, Policy},
    shard::ShardId,
    wire::v1::{Oidc, WeakSetting},
};
use pacsvault_ports::{
    BoxFuture, auth_failures,
    env::{SharedEnv, blocking},
    peer::{Peer, RequestError},
    task,
};
use pacsvault_runtime::wall_now;
use pacsvault_security::{checkpoint::Checkpoint, oidc::Verifier};
use pacsvault_service::{Dispatcher, Node};
use pacsvault_transport::CertificateSigner;

use crate::{config::Config, isolation, optional};

/// Verifies OIDC tokens and signs audit log checkpoints for the governance layer.
struct NodeTrustProvider {
    env: SharedEnv,
    verifier: Arc<Verifier>,
    signer: Arc<CertificateSigner>,
}

impl TrustProvider for NodeTrustProvider {
    fn verify(&self, oidc: &Oidc, token: &str) -> BoxFuture<'static, Result<Person, RequestError>> {
        let env = self.env.clone();
        let verifier = self.verifier.clone();
        let oidc = oidc.clone();
        let token = token.to_owned();
        Box::pin(async move {
            let verified = blocking(env.as_ref(), move || verifier.verify(&oidc, &token)).await;
            verified.ok_or_else(RequestError::shutting_down)?
        })
    }

    fn sign(&self, size: u64, root: Digest) -> String {
        Checkpoint::sign(&self.signer.signer(), size, root, wall_now())
    }

    fn verify_relay_permit(&self, permit: &[u8], shard: ShardId) -> Option<Principal> {
        self.signer
            .signer()
            .verify_relay_permit(permit, shard, wall_now())?
            .principal()
    }
}

/// Starts the governance task and returns the service that handles all requests to `node`.
pub fn start(
    node: &Arc<Node>,
    config: &Config,
    env: SharedEnv,
    peer: Arc<dyn Peer>,
    keys: Arc<Keys>,
    signer: Arc<CertificateSigner>,
    weak_settings: Vec<WeakSetting>,
) -> Arc<Guard> {
    let isolation = isolation::start(config, node.clone(), &env, peer.clone());
    let replica_node = node.clone();
    let volumes = node.volumes().clone();
    let governance = Governance::new(GovernanceParts {
        name: config.name.clone(),
        isolation: optional::store(node, isolation),
        env: env.clone(),
        service: Arc::new(Dispatcher(node.clone())),
        replica: Box::new(move || replica_node.replica()),
        free_bytes: Box::new(move || volumes.client_free_bytes()),
        peer,
        keys,
        trust: Box::new(NodeTrustProvider {
            env: env.clone(),
            verifier: Arc::default(),
            signer,
        }),
        fallback_policy: Policy::fallback().into(),
        weak_settings,
    });
    let weak_governance = Arc::downgrade(&governance);
    node.add_warning_source(Arc::new(move || {
        weak_governance
            .upgrade()
            .map(|governance| governance.warnings())
            .unwrap_or_default()
    }));
    env.spawn(task::service(
        "retention and audit",
        governance.clone().run(),
    ));
    let listener_failures = auth_failures::process_counter();
    env.spawn(task::service(
        "authentication failures",
        governance.clone().record_failures(listener_failures),
    ));
    Arc::new(Guard(governance))
}
