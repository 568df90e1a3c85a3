//! Fixed encryption keys that gateways, nodes and checks share in every simulated run.

use std::sync::{Arc, LazyLock};

use pacsvault_governance::TrustProvider;
use pacsvault_keys::{Keyring, Keys, RootKey};
use pacsvault_model::{
    ids::{ClusterId, Digest},
    origin::Principal,
    policy::Person,
    shard::ShardId,
    wire::v1::Oidc,
};
use pacsvault_ports::{
    BoxFuture,
    peer::{Class, ErrorCode, RequestError},
};

/// The only generation in the current keyring. The keys have been rotated once.
pub const CURRENT_GENERATION: u32 = 2;

static KEYS: LazyLock<Arc<Keys>> = LazyLock::new(|| keys_of_generation(CURRENT_GENERATION));

fn keys_of_generation(generation: u32) -> Arc<Keys> {
    let root = RootKey::new([7; 32]);
    let mut keyring = Keyring::initial(ClusterId([0; 16]), &root)
        .with_generations(&root, generation)
        .expect("the keyring was derived from this root key");
    keyring
        .generations
        .retain(|number, _| *number == generation);
    Keys::fixed(keyring)
}

/// Returns the keys of a process that has missed the key rotation.
pub fn outdated_keys() -> Arc<Keys> {
    keys_of_generation(CURRENT_GENERATION - 1)
}

/// Returns the keys with which gateways encrypt data.
pub fn keys() -> Arc<Keys> {
    KEYS.clone()
}

/// Returns the keyring with which checks decrypt records.
pub fn keyring() -> Arc<Keyring> {
    KEYS.for_read().expect("fixed keys are always available")
}

/// A `TrustProvider` stub that rejects every token and produces placeholder signatures.
pub struct StubTrust;

impl TrustProvider for StubTrust {
    fn verify(&self, _: &Oidc, _: &str) -> BoxFuture<'static, Result<Person, RequestError>> {
        Box::pin(std::future::ready(Err(RequestError::new(
            Class::Reject,
            ErrorCode::Unauthenticated,
            "there is no provider",
        ))))
    }

    fn sign(&self, size: u64, root: Digest) -> String {
        format!("{size} {root}")
    }

    /// A permit is the name of its issuer, which is the gateway `sim` or a node.
    fn verify_relay_permit(&self, permit: &[u8], _: ShardId) -> Option<Principal> {
        match str::from_utf8(permit).ok()? {
            "sim" => Some(Principal::Gateway("sim".to_owned())),
            name => name.parse().ok().map(Principal::Node),
        }
    }
}
