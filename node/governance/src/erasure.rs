//! The handler that reports whether an erased study can be decrypted, and where its data may
//! remain.
//!
//! # Invariants
//!
//! A place is reported as swept only if its node has just confirmed this. Every member and every
//! volume in the layout appears in the report, whether or not it stored a shard of the study,
//! because a write or a repair can leave a copy that the catalog does not record.

use std::time::Duration;

use futures::future::join_all;
use pacsvault_catalog::{backup::reports, erasure, objects};
use pacsvault_model::{
    catalog::{Error as CatalogError, View, erasure::ErasurePoint, reports::JobKind},
    ids::ObjectScope,
    layout::{Layout, Node, NodeState, VolumeState},
    wire::{
        InvalidField, parse_text,
        v1::{self, ErasureLocation, ErasureLocationKind, ErasureLocationState},
    },
};
use pacsvault_ports::peer::{Class, ErrorCode, Method, PeerExt, RequestError, Target};

use crate::{
    context::{Authorized, RequestContext},
    error::Error,
};

/// How long to wait for a node to report the status of its sweep.
const STATUS_TIMEOUT: Duration = Duration::from_secs(3);

pub async fn verify_erasure(
    context: &RequestContext<'_>,
    request: v1::VerifyErasureRequest,
) -> Result<Authorized<v1::VerifyErasureResponse>, Error> {
    let scope: ObjectScope = parse_text("scope", &request.scope)?;
    let permit = context
        .require(Method::VerifyErasure.permission(), Some(&scope))
        .await?;
    scope
        .study()
        .ok_or_else(|| InvalidField::new("scope", "must identify a study"))?;
    context
        .record(context.describe_access("explain", [scope.clone()]))
        .await?;
    let keyring = context.node.parts.keys.for_read()?;
    let catalog_scan = context.node.scan(move |view| {
        let versions = objects::all_versions(view, &scope)?;
        let mut response = v1::VerifyErasureResponse::default();
        for version in &versions {
            let commit = &version.commit;
            let content_key = keyring.unwrap_content_key(&commit.key, &commit.encryption);
            response.records += 1;
            response.decryptable += u64::from(content_key.is_ok());
        }
        let shared_count = objects::all_shared_attributes(view, &scope)?.len() as u64;
        response.records += shared_count;
        response.decryptable += shared_count;
        let erased = erasure::of_study(view, &scope)?;
        if erased.is_some() {
            response.locations = backup_locations(view)?;
        }
        Ok((response, erased))
    });
    let (mut response, erased) = catalog_scan.await?;
    if let Some(erased) = erased {
        let layout = context.node.replica()?.layout().ok_or_else(|| {
            RequestError::new(
                Class::Retry,
                ErrorCode::NotMember,
                "this node is not a cluster member yet",
            )
        })?;
        let queries: Vec<_> = layout
            .nodes
            .values()
            .map(|node| node_locations(context, &layout, node, erased))
            .collect();
        response.erased_millis = Some(erased.time.0);
        response
            .locations
            .splice(..0, join_all(queries).await.into_iter().flatten());
    }
    Ok(Authorized::new(permit, response))
}

/// Returns the status of the stores of one node.
async fn node_locations(
    context: &RequestContext<'_>,
    layout: &Layout,
    node: &Node,
    erased: ErasurePoint,
) -> Vec<ErasureLocation> {
    let location =
        |kind: ErasureLocationKind, state: ErasureLocationState, detail: &str| ErasureLocation {
            kind: kind.into(),
            node: node.name.to_string(),
            name: String::new(),
            state: state.into(),
            detail: detail.to_owned(),
            expected_gone_millis: None,
        };
    if node.state == NodeState::Removed {
        return vec![location(
            ErasureLocationKind::Node,
            ErasureLocationState::External,
            "the node was removed from the cluster; sanitize or destroy its disks",
        )];
    }
    let target = Target {
        address: node.address.clone(),
        name: Some(node.name.clone()),
    };
    let request = v1::GetSweepStatusRequest {
        erasure: Some(erased.into()),
    };
    let peer = &context.node.parts.peer;
    let mut locations = match peer
        .invoke(&target, Box::new(request), STATUS_TIMEOUT)
        .await
    {
        Ok(status) => status.locations,
        Err(error) => {
            let detail = format!(
                "the node did not report its status ({}); it sweeps its disks when it is running \
                 again",
                error.code
            );
            return vec![location(
                ErasureLocationKind::Node,
                ErasureLocationState::Pending,
                &detail,
            )];
        }
    };
    for (id, volume) in &layout.volumes {
        let name = id.to_string();
        if volume.node != node.id || locations.iter().any(|location| location.name == name) {
            continue;
        }
        let (state, detail) = if volume.state == VolumeState::Fenced {
            (
                ErasureLocationState::External,
                "the volume is fenced and no longer attached; sanitize or destroy its disk",
            )
        } else {
            (
                ErasureLocationState::Pending,
                "the node has not opened the volume; mount its disk",
            )
        };
        locations.push(ErasureLocation {
            name,
            ..location(ErasureLocationKind::Volume, state, detail)
        });
    }
    locations
}

/// Returns the backup repositories and offline media that have been reported to the cluster. The
/// catalog does not record which studies they contain.
fn backup_locations(view: &dyn View) -> Result<Vec<ErasureLocation>, CatalogError> {
    let external = |kind: ErasureLocationKind, name: String, detail: &str| ErasureLocation {
        kind: kind.into(),
        node: String::new(),
        name,
        state: ErasureLocationState::External.into(),
        detail: detail.to_owned(),
        expected_gone_millis: None,
    };
    let mut locations = Vec::new();
    for record in reports::records(view, &[JobKind::Backup])? {
        locations.push(external(
            ErasureLocationKind::Backup,
            record.last.unwrap_or_default().name,
            "snapshots from before the erasure may contain the study; remove and prune them",
        ));
    }
    if !reports::records(view, &[JobKind::Medium])?.is_empty() {
        locations.push(external(
            ErasureLocationKind::Media,
            String::new(),
            "destroy the media that `pacsvault exchange media list --study UID` lists",
        ));
    }
    Ok(locations)
}
