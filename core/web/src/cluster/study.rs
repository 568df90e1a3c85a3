//! The placement of one study: its objects, the location of their shards, and their receipts.
//!
//! # Invariants
//!
//! - A study is identified by its complete UID, and an instance by its complete key. The members of
//!   a pack share its write ID and its shards.
//! - A document is identified by its write ID. Its name may contain PHI, so the name appears in
//!   neither requests nor responses.

use std::{borrow::Cow, collections::BTreeMap, sync::Arc};

use axum::{
    extract::{RawQuery, State},
    http::header,
    response::{IntoResponse, Response},
};
use pacsvault_model::{
    catalog::CommittedVersion,
    encryption::Details,
    ids::{Digest, LogIndex, ObjectKey, ObjectLocation, StudyItem, Tenant, Uid, WriteId},
    layout::Layout,
    limits::LIST_ROWS_MAX,
    pack::is_member,
    receipt::Receipt,
};
use pacsvault_ports::peer::{Class, ErrorCode, Freshness, List, ListScope, RequestError};
use pacsvault_view::json as view_json;
use serde_json::{Value, json};

use crate::{backend::Backend, response::json_response};

/// The maximum number of objects listed for a study. The response indicates whether the list was
/// truncated.
const OBJECTS_MAX: usize = 5 * LIST_ROWS_MAX;

type QueryParams<'a> = BTreeMap<Cow<'a, str>, Cow<'a, str>>;

fn usage_error(text: impl Into<String>) -> RequestError {
    RequestError::new(Class::Reject, ErrorCode::Usage, text)
}

pub(super) fn parse_query(query: Option<&str>) -> QueryParams<'_> {
    form_urlencoded::parse(query.unwrap_or_default().as_bytes()).collect()
}

pub(super) fn required_param<T: std::str::FromStr>(
    params: &QueryParams<'_>,
    name: &str,
) -> Result<T, RequestError>
where
    T::Err: std::fmt::Display,
{
    let text = params
        .get(name)
        .ok_or_else(|| usage_error(format!("missing query parameter {name}")))?;
    text.trim()
        .parse()
        .map_err(|error| usage_error(format!("{error}")))
}

/// Handles `/api/study?tenant=…&study=UID`. Returns the study's objects, with the number of shards
/// in each site.
pub(super) async fn list(
    State(backend): State<Arc<Backend>>,
    RawQuery(query): RawQuery,
) -> Response {
    let params = parse_query(query.as_deref());
    let result = async {
        let (objects, confirmed_by_leader) = list_objects(
            &backend,
            required_param(&params, "tenant")?,
            required_param(&params, "study")?,
        )
        .await?;
        let layout = backend.layout().await?;
        let rows: Vec<Value> = objects
            .iter()
            .map(|version| object_json(version, &layout))
            .collect();
        Ok(
            json!({"objects": rows, "confirmed_by_leader": confirmed_by_leader, "truncated": objects.len() >= OBJECTS_MAX}),
        )
    };
    json_response(result.await)
}

/// Lists the objects of a study, up to `OBJECTS_MAX`. The returned flag is true if the read was
/// linearizable.
///
/// If the linearizable read fails with a retryable error, for example because there is no leader,
/// this function falls back to the local replica, because operators need this page most during an
/// outage.
async fn list_objects(
    backend: &Backend,
    tenant: Tenant,
    study: Uid,
) -> Result<(Vec<CommittedVersion>, bool), RequestError> {
    let mut list = List {
        tenant,
        scope: ListScope::Study(study),
        page_token: Vec::new(),
        rows_max: LIST_ROWS_MAX,
        freshness: Freshness::Linearizable,
    };
    let mut objects = Vec::new();
    while objects.len() < OBJECTS_MAX {
        let page = match backend.request(list.clone()).await {
            Err(error)
                if error.class == Class::Retry && list.freshness == Freshness::Linearizable =>
            {
                list.freshness = Freshness::AtLeast(LogIndex(0));
                continue;
            }
            page => page?,
        };
        objects.extend(page.versions);
        list.page_token = page.next_page_token;
        if list.page_token.is_empty() {
            break;
        }
    }
    if objects.is_empty() && list.freshness != Freshness::Linearizable {
        let text = "cannot look up the study: the node has no record of it and there is no \
                    leader; try again later";
        return Err(RequestError::new(Class::Retry, ErrorCode::NoLeader, text));
    }
    if objects.is_empty() {
        return Err(RequestError::new(
            Class::NotFound,
            ErrorCode::NotFound,
            "study not found",
        ));
    }
    Ok((objects, list.freshness == Freshness::Linearizable))
}

/// Renders one object. The key is omitted, because the key of a document contains its name.
fn object_json(version: &CommittedVersion, layout: &Layout) -> Value {
    let mut row = view_json::object_version(&version.clone().with_current_durability(layout));
    if let Value::Object(fields) = &mut row {
        fields.remove("key");
    }
    row["write_id"] = json!(version.commit.write_id.to_string());
    row["packed_bytes"] =
        json!(is_member(&version.commit).then_some(version.commit.encryption.extent.length));
    row["sites"] = json!(view_json::shards_per_site(version, layout));
    row["stripes"] = json!(version.commit.stripes.len());
    row["code"] = json!(version.commit.code.to_string());
    row["profile"] = json!(version.commit.profile.as_str());
    if let ObjectLocation::Study {
        item: StudyItem::Instance { series, instance },
        ..
    } = &version.commit.key.location
    {
        row["series"] = json!(series.as_str());
        row["instance"] = json!(instance.as_str());
    }
    row
}

/// Looks up the object identified by the query parameters `tenant`, `study`, and either `series`
/// and `instance` or `write_id`.
async fn find_object(
    backend: &Backend,
    params: &QueryParams<'_>,
) -> Result<CommittedVersion, RequestError> {
    let tenant: Tenant = required_param(params, "tenant")?;
    let study: Uid = required_param(params, "study")?;
    if params.contains_key("instance") {
        let item = StudyItem::Instance {
            series: required_param(params, "series")?,
            instance: required_param(params, "instance")?,
        };
        let key = ObjectKey::in_study(tenant, study, item);
        return backend
            .coordinator
            .lookup(&key, None, Freshness::AtLeast(LogIndex(0)))
            .await;
    }
    let write_id: WriteId = required_param(params, "write_id")?;
    let (objects, _) = list_objects(backend, tenant, study).await?;
    let not_found = || {
        RequestError::new(
            Class::NotFound,
            ErrorCode::NotFound,
            "object not found; it was deleted or replaced by a newer version",
        )
    };
    objects
        .into_iter()
        .find(|version| version.commit.write_id == write_id && !is_member(&version.commit))
        .ok_or_else(not_found)
}

/// Returns one object, with the location of every shard and a receipt for its current placement.
pub(super) async fn object(
    State(backend): State<Arc<Backend>>,
    RawQuery(query): RawQuery,
) -> Response {
    let params = parse_query(query.as_deref());
    let result = async {
        let version = find_object(&backend, &params).await?;
        let layout = backend.layout().await?;
        let mut value = object_json(&version, &layout);
        value["placement"] = version
            .commit
            .stripes
            .iter()
            .map(|stripe| view_json::stripe(stripe, &layout))
            .collect();
        let empty_details = Details {
            digest: Digest([0; 32]),
            document: None,
            attributes: Vec::new(),
        };
        let mut receipt = view_json::receipt(&Receipt::with_current_durability(
            &version,
            version.details.as_deref().unwrap_or(&empty_details),
            &layout,
        ));
        if let Value::Object(fields) = &mut receipt {
            if version.details.is_none() {
                // The digest is encrypted, and this node has no key to decrypt it.
                fields.remove("digest");
            }
            // The shards are already listed in `placement`, and the key of a document contains its
            // name.
            fields.remove("stripes");
            fields.remove("key");
        }
        value["receipt"] = receipt;
        Ok(value)
    };
    json_response(result.await)
}

/// Returns the signed receipt as a file for `pacsvault object receipt verify`. Documents are not
/// supported, because their receipts contain their names.
pub(super) async fn receipt(
    State(backend): State<Arc<Backend>>,
    RawQuery(query): RawQuery,
) -> Response {
    let params = parse_query(query.as_deref());
    let result = async {
        let version = find_object(&backend, &params).await?;
        let ObjectLocation::Study {
            item: StudyItem::Instance { instance, .. },
            ..
        } = &version.commit.key.location
        else {
            return Err(usage_error(
                "cannot download the receipt of a document here; use `pacsvault \
                 object receipt get`",
            ));
        };
        let (_, signed_receipt) = backend.coordinator.receipt(&version).await?;
        Ok((
            format!(
                "attachment; filename=\"{instance}.v{}.receipt\"",
                version.version
            ),
            signed_receipt,
        ))
    };
    match result.await {
        Ok((disposition, signed_receipt)) => {
            ([(header::CONTENT_DISPOSITION, disposition)], signed_receipt).into_response()
        }
        Err(error) => json_response(Err(error)),
    }
}

#[cfg(test)]
mod tests {
    use pacsvault_model::{
        catalog::{
            StripeRecord,
            command::{Attribute, CommitRecord},
        },
        encryption::Encryption,
        ids::{LayoutVersion, Term, VersionNumber, VolumeId, WallMillis},
        layout::{DurabilityTarget, Failures, NodeState, profile::Code},
        origin::{Origin, Principal, RequestId},
    };

    use super::*;
    use crate::cluster::testing::layout;

    fn committed_version(key: &str) -> CommittedVersion {
        let failures = Failures { sites: 0, nodes: 1 };
        let stripe = StripeRecord {
            stripe_bytes: 26,
            salt: [1; 16],
            shard_root: Digest([7; 32]),
            placement: vec![VolumeId([0xab; 16]); 3],
            persisted: 0b011,
        };
        let commit = CommitRecord {
            write_id: WriteId([9; 16]),
            key: key.parse().expect("the key is valid"),
            size_bytes: 10,
            content_id: Digest([8; 32]),
            profile: "standard".parse().expect("the name is valid"),
            profile_version: 1,
            code: Code::new(2, 1).expect("the erasure code is valid"),
            layout: LayoutVersion(1),
            stripes: vec![stripe],
            media_type: "application/pdf".to_owned(),
            encryption: Encryption::placeholder(WriteId([9; 16])),
            strict: false,
            coordinator: "main".to_owned(),
        };
        CommittedVersion {
            commit,
            version: VersionNumber(1),
            durability: vec![failures],
            degraded: false,
            durability_target: DurabilityTarget::single(failures),
            term: Term(1),
            index: LogIndex(5),
            time: WallMillis(0),
            origin: Origin::new(Principal::Gateway("main".to_owned()), RequestId::new(1)),
            deleted: None,
            highest_version: None,
            settings: pacsvault_model::wire::v1::VersionSettings::default(),
            relocations: BTreeMap::new(),
            details: Some(Arc::new(Details {
                digest: Digest([8; 32]),
                document: None,
                attributes: vec![Attribute {
                    tag: 0x0010_0010,
                    value: "Doe^Jane".to_owned(),
                }],
            })),
        }
    }

    #[test]
    fn object_json_omits_attributes_and_document_names() {
        let layout = layout([NodeState::Up; 3]);
        let instance = object_json(&committed_version("main/1.2.3/1.2.4/1.2.5"), &layout);
        assert_eq!(
            (&instance["instance"], &instance["sites"]["a"]),
            (&json!("1.2.5"), &json!(2))
        );
        let document = object_json(&committed_version("main/1.2.3/@/jane-doe.pdf"), &layout);
        assert_eq!(document["media_type"], "application/pdf");
        for json in [instance.to_string(), document.to_string()] {
            assert!(!json.to_lowercase().contains("doe"), "{json}");
        }
    }

    #[test]
    fn study_lookup_requires_complete_uid() {
        let uid = |query| required_param::<Uid>(&parse_query(Some(query)), "study");
        assert_eq!(
            uid("study=+1.2.3+").expect("the UID is valid").as_str(),
            "1.2.3"
        );
        for query in ["study=", "study=1.2.*", "study=doe", "tenant=main"] {
            assert_eq!(uid(query).expect_err(query).code, ErrorCode::Usage);
        }
    }
}
