//! One study: what is stored of it, where each shard lies, and what its receipts promise.
//!
//! **Invariants.** A study is named by its whole UID, an object by its whole key or, a document, by its attempt: its name may hold
//! anything, so it is neither asked for nor told.

use std::{borrow::Cow, collections::BTreeMap, sync::Arc};

use axum::{
    extract::{RawQuery, State},
    http::{StatusCode, header},
    response::Response,
};
use pacsvault_model::{
    catalog::CommittedVersion,
    encryption::Details,
    ids::{Digest, Leaf, LogIndex, ObjectKey, Place, Tenant, Uid, WriteId},
    layout::Layout,
    limits::LIST_ROWS_MAX,
    receipt::Receipt,
};
use pacsvault_ports::peer::{Class, ErrorCode, Freshness, List, RequestError, Scope};
use pacsvault_view::json as told;
use serde_json::{Value, json};

use super::{
    backend::Backend,
    response::{answer, found},
};

/// Objects told at once; a page shows how many there are beyond.
const OBJECTS_MAX: usize = 5 * LIST_ROWS_MAX;

type Given<'a> = BTreeMap<Cow<'a, str>, Cow<'a, str>>;

fn usage(text: impl Into<String>) -> RequestError {
    RequestError::new(Class::Reject, ErrorCode::Usage, text)
}

pub(super) fn given(query: Option<&str>) -> Given<'_> {
    form_urlencoded::parse(query.unwrap_or_default().as_bytes()).collect()
}

pub(super) fn named<T: std::str::FromStr>(given: &Given<'_>, name: &str) -> Result<T, RequestError>
where
    T::Err: std::fmt::Display,
{
    let text = given.get(name).ok_or_else(|| usage(format!("missing query parameter {name}")))?;
    text.trim().parse().map_err(|error| usage(format!("{error}")))
}

/// `tenant=…&study=UID`: its objects, and how many shards each site has of them.
pub(super) async fn list(State(backend): State<Arc<Backend>>, RawQuery(query): RawQuery) -> Response {
    let given = given(query.as_deref());
    let ask = async {
        let (objects, fresh) = objects(&backend, named(&given, "tenant")?, named(&given, "study")?).await?;
        let layout = backend.layout()?;
        let rows: Vec<Value> = objects.iter().map(|sealed| row(sealed, &layout)).collect();
        Ok(json!({"objects": rows, "confirmed_by_leader": fresh, "truncated": objects.len() >= OBJECTS_MAX}))
    };
    found(ask.await)
}

/// All objects of a study, up to a bound, and whether the leader confirmed that these are all. Without a leader it is what this node
/// knows: when a site is away, that is when somebody looks.
async fn objects(backend: &Backend, tenant: Tenant, study: Uid) -> Result<(Vec<CommittedVersion>, bool), RequestError> {
    let mut list = List {
        tenant,
        scope: Scope::Study(study),
        page_token: Vec::new(),
        rows_max: LIST_ROWS_MAX,
        freshness: Freshness::Linearizable,
    };
    let mut objects = Vec::new();
    while objects.len() < OBJECTS_MAX {
        let page = match backend.ask(list.clone()).await {
            Err(fault) if fault.class == Class::Retry && list.freshness == Freshness::Linearizable => {
                list.freshness = Freshness::AtLeast(LogIndex(0));
                continue;
            }
            page => page?,
        };
        objects.extend(page.instances);
        list.page_token = page.next_page_token;
        if list.page_token.is_empty() {
            break;
        }
    }
    if objects.is_empty() && list.freshness != Freshness::Linearizable {
        let text = "cannot look up the study: this node has no record of it and there is no leader; try again later";
        return Err(RequestError::new(Class::Retry, ErrorCode::NoLeader, text));
    }
    if objects.is_empty() {
        return Err(RequestError::new(Class::NotFound, ErrorCode::NotFound, "study not found"));
    }
    Ok((objects, list.freshness == Freshness::Linearizable))
}

fn row(sealed: &CommittedVersion, layout: &Layout) -> Value {
    let mut row = told::instance(&sealed.clone().now(layout));
    if let Value::Object(fields) = &mut row {
        fields.remove("key");
    }
    row["write_id"] = json!(sealed.commit.write_id.to_string());
    row["sites"] = json!(told::sites_of(sealed, layout));
    row["stripes"] = json!(sealed.commit.stripes.len());
    row["code"] = json!(sealed.commit.code.to_string());
    row["profile"] = json!(sealed.commit.profile.as_str());
    if let Place::Study { leaf: Leaf::Instance { series, instance }, .. } = &sealed.commit.key.place {
        row["series"] = json!(series.as_str());
        row["instance"] = json!(instance.as_str());
    }
    row
}

/// The object that `tenant`, `study` and `series` with `instance`, or `write_id`, name.
async fn sought(backend: &Backend, given: &Given<'_>) -> Result<CommittedVersion, RequestError> {
    let (tenant, study): (Tenant, Uid) = (named(given, "tenant")?, named(given, "study")?);
    if given.contains_key("instance") {
        let leaf = Leaf::Instance { series: named(given, "series")?, instance: named(given, "instance")? };
        let key = ObjectKey::in_study(tenant, study, leaf);
        return backend.coordinator.lookup(&key, None, Freshness::AtLeast(LogIndex(0))).await;
    }
    let attempt: WriteId = named(given, "write_id")?;
    let (objects, _) = objects(backend, tenant, study).await?;
    let gone = || {
        RequestError::new(
            Class::NotFound,
            ErrorCode::NotFound,
            "object not found; it was deleted or replaced by a newer version",
        )
    };
    objects.into_iter().find(|sealed| sealed.commit.write_id == attempt).ok_or_else(gone)
}

/// One object: where each shard of each stripe lies, and what its receipt of now promises.
pub(super) async fn object(State(backend): State<Arc<Backend>>, RawQuery(query): RawQuery) -> Response {
    let given = given(query.as_deref());
    let ask = async {
        let sealed = sought(&backend, &given).await?;
        let layout = backend.layout()?;
        let mut value = row(&sealed, &layout);
        value["placement"] = sealed.commit.stripes.iter().map(|stripe| told::stripe(stripe, &layout)).collect();
        let nothing = || Details { digest: Digest([0; 32]), document: None, attributes: Vec::new() };
        let mut receipt =
            told::receipt(&Receipt::of_now(&sealed, &sealed.details.clone().unwrap_or_else(nothing), &layout));
        if let Value::Object(fields) = &mut receipt {
            if sealed.details.is_none() {
                // Without keys this node can neither tell nor sign.
                fields.remove("digest");
            }
            // The shards are in `placement`; the key of a document has its name.
            fields.remove("stripes");
            fields.remove("key");
        }
        value["receipt"] = receipt;
        Ok(value)
    };
    found(ask.await)
}

/// The signed receipt as a file, for `pacsvault receipt verify`. Of images only: that of a document has its name in it.
pub(super) async fn receipt(State(backend): State<Arc<Backend>>, RawQuery(query): RawQuery) -> Response {
    let given = given(query.as_deref());
    let ask = async {
        let sealed = sought(&backend, &given).await?;
        let Place::Study { leaf: Leaf::Instance { instance, .. }, .. } = &sealed.commit.key.place else {
            return Err(usage(
                "cannot download the receipt of a document from the console; use `pacsvault receipt get`",
            ));
        };
        let (_, signed) = backend.coordinator.receipt(&sealed).await?;
        Ok((format!("attachment; filename=\"{instance}.v{}.receipt\"", sealed.version), signed))
    };
    match ask.await {
        Ok((name, signed)) => {
            let mut response = answer(StatusCode::OK, "application/octet-stream", signed);
            if let Ok(name) = name.parse() {
                response.headers_mut().insert(header::CONTENT_DISPOSITION, name);
            }
            response
        }
        Err(fault) => found(Err(fault)),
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
    use crate::console::events::tests::layout;

    fn stored(key: &str) -> CommittedVersion {
        let failures = Failures { sites: 0, nodes: 1 };
        let stripe = StripeRecord {
            stripe_bytes: 26,
            salt: [1; 16],
            shard_root: Digest([7; 32]),
            placement: vec![VolumeId([0xab; 16]); 3],
            persisted: 0b011,
        };
        let seal = CommitRecord {
            write_id: WriteId([9; 16]),
            key: key.parse().expect("a key"),
            size_bytes: 10,
            content_id: Digest([8; 32]),
            profile: "standard".parse().expect("a name"),
            profile_version: 1,
            code: Code::new(2, 1).expect("a code"),
            layout: LayoutVersion(1),
            stripes: vec![stripe],
            media_type: "application/pdf".to_owned(),
            encryption: Encryption::of_nothing(WriteId([9; 16])),
            strict: false,
            coordinator: "main".to_owned(),
        };
        CommittedVersion {
            commit: seal,
            version: VersionNumber(1),
            durability: vec![failures],
            degraded: false,
            durability_target: DurabilityTarget::one(failures),
            term: Term(1),
            index: LogIndex(5),
            time: WallMillis(0),
            origin: Origin::new(Principal::Gateway("main".to_owned()), RequestId::new(1)),
            deleted: None,
            highest: None,
            settings: pacsvault_model::wire::v1::VersionSettings::default(),
            moved: BTreeMap::new(),
            details: Some(Details {
                digest: Digest([8; 32]),
                document: None,
                attributes: vec![Attribute { tag: 0x0010_0010, value: "Doe^Jane".to_owned() }],
            }),
        }
    }

    #[test]
    fn an_object_is_told_without_attributes_and_a_document_without_its_name() {
        let layout = layout([NodeState::Up; 3]);
        let image = row(&stored("main/1.2.3/1.2.4/1.2.5"), &layout);
        assert_eq!((&image["instance"], &image["sites"]["a"]), (&json!("1.2.5"), &json!(2)));
        let document = row(&stored("main/1.2.3/@/jane-doe.pdf"), &layout);
        assert_eq!(document["media_type"], "application/pdf");
        for told in [image.to_string(), document.to_string()] {
            assert!(!told.to_lowercase().contains("doe"), "{told}");
        }
    }

    #[test]
    fn a_study_is_named_by_its_whole_uid() {
        let uid = |query| named::<Uid>(&given(Some(query)), "study");
        assert_eq!(uid("study=+1.2.3+").expect("a UID").as_str(), "1.2.3");
        for query in ["study=", "study=1.2.*", "study=doe", "tenant=main"] {
            assert_eq!(uid(query).expect_err(query).code, ErrorCode::Usage);
        }
    }
}
