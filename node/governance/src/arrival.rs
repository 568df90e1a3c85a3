//! The handlers with which a gateway decides how to store an instance, and whether to confirm it.

use pacsvault_catalog::{nearline, open_packs};
use pacsvault_model::{
    catalog::command::Attribute,
    ids::{LogIndex, ObjectKey, ObjectScope},
    limits::LIST_ROWS_MAX,
    wire::{InvalidField, copy_bytes, parse_text, v1},
};
use pacsvault_patients::{arrival, registry::Registry};
use pacsvault_ports::peer::{Freshness, Method};

use crate::{
    context::{Authorized, RequestContext},
    error::Error,
    study_view::wait_for_writes,
};

/// Answers from the local replica, so that a write needs no further round trip between sites. The
/// catalog checks the write again when it commits.
pub async fn describe(
    context: &RequestContext<'_>,
    request: v1::DescribeArrivalRequest,
) -> Result<Authorized<v1::Arrival>, Error> {
    let key: ObjectKey = parse_text("key", &request.key)?;
    let study = ObjectScope::containing(&key);
    let permit = context
        .require(Method::DescribeArrival.permission(), Some(&study))
        .await?;
    let uid = key
        .instance()
        .cloned()
        .ok_or_else(|| InvalidField::new("key", "must identify an instance"))?;
    let applied = context
        .node
        .replica()?
        .wait(Freshness::AtLeast(LogIndex(0)))
        .await?;
    let keyring = context.node.parts.keys.for_read().ok();
    let patient = keyring
        .as_ref()
        .and_then(|keyring| keyring.decrypt_arrival(&key, &request.encrypted_patient))
        .unwrap_or(request.patient);
    let patient = Vec::from_iter(patient.into_iter().map(Attribute::from));
    let keyring = keyring.filter(|_| !patient.is_empty());
    let sender = context.requester.subject();
    let arrival = context.node.scan(move |view| {
        let stored = arrival::stored_instance(view, &study, &uid)?;
        // A node that lacks a key must not fail the write. A wrong issuer opens a conflict.
        let study_issuer = keyring.and_then(|keyring| {
            let registry = Registry {
                view,
                keyring: &keyring,
                tenant: &study.tenant,
            };
            arrival::study_issuer(registry, study.study()?, stored.as_ref(), &patient).ok()?
        });
        // The backup may have the UID of a nearline study, and a member of an open pack cannot be refused.
        let is_unused = stored.is_none()
            && !nearline::is_nearline(view, &study)?
            && open_packs::is_unused(view, &key)?;
        Ok(v1::Arrival {
            unused_index: if is_unused { applied.0 } else { 0 },
            stored_content_id: stored
                .map(|stored| stored.commit.content_id)
                .map(|id| copy_bytes(&id.0))
                .unwrap_or_default(),
            study_issuer,
            sender,
        })
    });
    Ok(Authorized::new(permit, arrival.await?))
}

pub async fn list_senders(
    context: &RequestContext<'_>,
    request: v1::ListSendersRequest,
) -> Result<Authorized<v1::ListSendersResponse>, Error> {
    let keys: Vec<ObjectKey> = request
        .keys
        .iter()
        .map(|key| parse_text("keys", key))
        .collect::<Result<_, _>>()?;
    let study = keys
        .first()
        .map(ObjectScope::containing)
        .filter(|study| {
            keys.len() <= LIST_ROWS_MAX
                && keys
                    .iter()
                    .all(|key| key.is_instance() && ObjectScope::containing(key) == *study)
        })
        .ok_or_else(|| {
            InvalidField::new(
                "keys",
                format!("must identify 1 to {LIST_ROWS_MAX} instances of one study"),
            )
        })?;
    let permit = context
        .require(Method::ListSenders.permission(), Some(&study))
        .await?;
    context
        .record(context.describe_access("list", [study.clone()]))
        .await?;
    wait_for_writes(context.node, &study, Freshness::Linearizable).await?;
    let keyring = context.node.parts.keys.for_read();
    let instances = context
        .node
        .scan(move |view| {
            let senders = arrival::senders(view, keyring.as_deref().ok(), &study, &keys);
            // The error of a missing keyring makes the caller try another node.
            senders.map_err(|error| keyring.err().map_or_else(|| error.into(), Error::from))
        })
        .await?;
    Ok(Authorized::new(
        permit,
        v1::ListSendersResponse { instances },
    ))
}
