//! Resolves the Patient ID of a search like that of an instance: a missing issuer is the caller's, and
//! an ID that was merged away stands for its survivor.

use pacsvault_catalog::patients;
use pacsvault_dicom::{IDENTITY_TAGS, PatientId, attribute_value, query::add_default_issuer, tags};
use pacsvault_patients::describe::identify;
use pacsvault_ports::peer::{Find, FindLevel, Reply, Request};

use crate::{context::RequestContext, error::Error, patients::read_registry};

/// Runs an authorized search.
pub async fn search(context: &RequestContext<'_>, mut find: Box<Find>) -> Result<Reply, Error> {
    let is_exact = !attribute_value(&find.filters, tags::PATIENT_ID).contains(['*', '?']);
    let config = context.node.replica()?.config();
    let client = context.requester.client.as_deref().unwrap_or_default();
    // Workstations append a wildcard on their own, whereas a person uses one to search all issuers.
    if is_exact || client.starts_with("ae/") {
        let unlisted = config.unlisted_peer(&find.tenant);
        let peer = config.peer_of(client, &find.tenant).unwrap_or(&unlisted);
        add_default_issuer(&mut find.filters, peer.default_issuer());
    }
    let reply = context.call_service(Request::Find(find.clone())).await?;
    if !is_exact || has_rows(&reply) {
        return Ok(reply);
    }
    let Some(survivor) = survivor(context, &find).await? else {
        return Ok(reply);
    };
    // An ID that another person has been given since then no longer stands for the survivor.
    let mut probe = Find {
        level: FindLevel::Study,
        skip_rows: 0,
        page_token: Vec::new(),
        page_size: 1,
        ..*find.clone()
    };
    probe.filters.retain(|key| IDENTITY_TAGS.contains(&key.tag));
    if has_rows(&context.call_service(Request::Find(Box::new(probe))).await?) {
        return Ok(reply);
    }
    find.filters.retain(|key| !IDENTITY_TAGS.contains(&key.tag));
    find.filters.extend(survivor.to_attributes());
    let mut reply = context.call_service(Request::Find(find)).await?;
    if let Reply::Find(page) = &mut reply {
        // An empty issuer matches every issuer.
        page.rows
            .retain(|row| PatientId::from_attributes(row).as_ref() == Some(&survivor));
    }
    Ok(reply)
}

fn has_rows(reply: &Reply) -> bool {
    matches!(reply, Reply::Find(page) if !page.rows.is_empty() || !page.next_page_token.is_empty())
}

/// Returns the patient into whom the one in `find` has been merged.
async fn survivor(context: &RequestContext<'_>, find: &Find) -> Result<Option<PatientId>, Error> {
    let Some(mut patient) = PatientId::from_attributes(&find.filters) else {
        return Ok(None);
    };
    if !patients::has_records(context.node.view()?.as_ref(), &find.tenant)? {
        return Ok(None);
    }
    patient.issuer.retain(|character| character != '*');
    read_registry(context.node, &find.tenant, move |registry| {
        let patient = match identify(registry, &patient.to_string(), "") {
            Err(pacsvault_patients::Error::Ambiguous(_)) => return Ok(None),
            result => result?,
        };
        Ok(registry
            .current_rule(&patient)?
            .and_then(|rule| PatientId::from_attributes(&rule.attributes)))
    })
    .await
}
