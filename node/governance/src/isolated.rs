//! Decides which requests an isolated node serves from its own replica.
//!
//! # Invariants
//!
//! - Only a gateway that allows stale responses receives one, and only for current studies. Buckets,
//!   share links and point-in-time reads are excluded.
//! - A stale request is authorized like any other, with the last known policy.

use std::time::Duration;

use pacsvault_model::{
    origin::Principal,
    policy::{access_keys::S3, subject_kind},
    wire::v1,
};
use pacsvault_ports::{
    peer::{Class, ErrorCode, Freshness, ListScope, PolicyFreshness, Reply, Request, RequestError},
    trace_context::Actor,
};

use crate::{local::LocalNode, share};

/// How often a read that waits for a leader checks whether the node has become isolated.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Returns whether an isolated node may respond to `request` from its own replica.
pub fn allows_stale(caller: &Principal, actor: &Actor, request: &Request) -> bool {
    if !actor.allow_stale
        || !matches!(caller, Principal::Gateway(_))
        || subject_kind(&actor.client) == S3
        || share::has_share_secret(actor)
        || request.as_of().is_some()
    {
        return false;
    }
    match request {
        Request::GetLayout(freshness) => freshness.as_of().is_none(),
        Request::Lookup(lookup) => lookup.key.study().is_some(),
        Request::List(list) => matches!(
            list.scope,
            ListScope::Studies | ListScope::Study(_) | ListScope::Series(..)
        ),
        Request::GetStudyView(view) => view.as_of_millis.is_none(),
        _ => request.authorization().policy == PolicyFreshness::RecentOrIsolated,
    }
}

/// Makes a catalog query read the local replica without waiting.
pub fn read_locally(request: &mut Request) {
    let freshness = match request {
        Request::GetLayout(freshness) => freshness,
        Request::Lookup(lookup) => &mut lookup.freshness,
        Request::List(list) => &mut list.freshness,
        Request::Locate(locate) => &mut locate.freshness,
        Request::Find(find) => &mut find.freshness,
        _ => return,
    };
    *freshness = Freshness::Local;
}

pub async fn wait_until_isolated(node: &LocalNode) {
    while !node.is_isolated() {
        node.parts.env.sleep(POLL_INTERVAL).await;
    }
}

/// Fails if the node is isolated, because it cannot know whether a share link has been revoked.
pub fn check_share_links(node: &LocalNode) -> Result<(), RequestError> {
    if node.is_isolated() {
        let text = "cannot open a share link while this site is isolated; retry later";
        return Err(RequestError::new(
            Class::Retry,
            ErrorCode::SiteIsolated,
            text,
        ));
    }
    Ok(())
}

/// Adds the state of isolated mode to the replies that report it.
pub fn add_status(node: &LocalNode, reply: &mut Reply) {
    let Some(isolation) = &node.parts.isolation else {
        return;
    };
    match reply {
        Reply::Ping(response) => response.isolation = isolation.status(),
        Reply::SendGatewayHeartbeat(response) => response.isolation = isolation.status(),
        Reply::GetSweepStatus(response) if !isolation.is_merged() => {
            response.locations.push(v1::ErasureLocation {
                kind: v1::ErasureLocationKind::Catalog.into(),
                node: node.parts.name.to_string(),
                name: "audit journal".to_owned(),
                state: v1::ErasureLocationState::Pending.into(),
                detail: "the journal may contain search terms until it has been merged".to_owned(),
                expected_gone_millis: None,
            });
        }
        _ => {}
    }
}

#[cfg(test)]
mod tests {
    use pacsvault_model::ids::WallMillis;
    use pacsvault_ports::peer::Lookup;

    use super::*;

    #[test]
    fn only_gateways_that_opt_in_read_stale_studies() {
        let lookup = |key: &str, freshness| {
            Request::Lookup(Lookup {
                key: key.parse().expect("a key"),
                version: None,
                freshness,
            })
        };
        let actor = |client: &str| Actor {
            client: client.to_owned(),
            allow_stale: true,
            ..Actor::default()
        };
        let gateway = Principal::Gateway("main".into());
        let viewer = actor("ae/VIEWER");
        let instance = lookup("main/1.2/1.3/1.4", Freshness::Linearizable);
        assert!(allows_stale(&gateway, &viewer, &instance));
        assert!(!allows_stale(&gateway, &Actor::default(), &instance));
        assert!(!allows_stale(&gateway, &actor("s3/key"), &instance));
        assert!(!allows_stale(
            &Principal::Backup("main".into()),
            &viewer,
            &instance
        ));
        for request in [
            lookup("main/@ward/object", Freshness::Linearizable),
            lookup("main/1.2/1.3/1.4", Freshness::AsOf(WallMillis(1))),
            Request::RequestEmergencyAccess(Box::default()),
        ] {
            assert!(!allows_stale(&gateway, &viewer, &request), "{request:?}");
        }
    }
}
