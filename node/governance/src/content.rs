//! Authorization and auditing of lookups, listings and searches.
//!
//! **Invariants.** A reply is returned only after the audit log has a record of every study and bucket in it. With emergency
//! access, a reply contains only the studies of the patient for whom access was granted.

use std::collections::BTreeSet;

use pacsvault_authz::{GrantScope, Permission};
use pacsvault_dicom::tags;
use pacsvault_model::{
    catalog::command::Attribute,
    ids::{Collection, Extent, Uid},
};
use pacsvault_ports::peer::{Find, FindLevel, Reply, Request, Scope};

use crate::{
    context::RequestContext,
    error::{Error, denied},
    patients,
};

/// Authorizes a lookup, listing or search, passes it to the service, and records the result in the audit log.
pub async fn read(context: &RequestContext<'_>, permission: Permission, mut request: Request) -> Result<Reply, Error> {
    let is_export = context.actor.as_ref().is_some_and(|actor| !actor.recipient.is_empty());
    let (action, about) = match &request {
        Request::Lookup(lookup) => (if is_export { "export" } else { "read" }, Extent::of(&lookup.key)),
        Request::List(list) => ("list", Extent { tenant: list.tenant.clone(), collection: collection_of(&list.scope) }),
        Request::Locate(locate) => ("list", Extent::all(&locate.tenant)),
        Request::Find(find) => ("search", Extent::all(&find.tenant)),
        _ => return Err(denied("the request is not a lookup, listing or search")),
    };
    let mut accessed = context.accessed(action, []);
    if request.as_of().is_some() {
        // A backup reads what was deleted from a bucket since it was listed.
        let is_listed = matches!(&request, Request::Lookup(it) if it.version.is_some() && it.key.object().is_some());
        let history_permission = if is_listed {
            Permission::READ_LISTED_VERSION.for_action(action)
        } else {
            Permission::READ_HISTORY.for_action(action)
        };
        context.require(history_permission, Some(&about)).await?;
    }
    let mut only = None;
    if !context.may(permission, GrantScope::of(&about)) {
        Box::pin(context.catch_up()).await;
        let opened = context.emergency_studies(&about.tenant)?;
        let is_open = match &mut request {
            Request::Find(find) => narrow(find, &opened),
            _ => about.study().is_some_and(|study| opened.contains(study)),
        };
        if is_open {
            (accessed.purpose, only) = ("emergency".to_owned(), Some(opened));
        } else {
            context.require(permission.for_action(action), Some(&about)).await?;
        }
    }
    let mut reply = context.pass(request).await?;
    if let (Reply::Find(page), Some(only)) = (&mut reply, only) {
        page.rows.retain(|row| study_in(row).is_some_and(|study| only.contains(&study)));
    }
    accessed.extents = returned_scopes(context, &reply, about)?.into_iter().collect();
    if !accessed.extents.is_empty() {
        context.record(accessed).await?;
    }
    Ok(reply)
}

/// Returns the scopes that the reply to a request for `about` discloses.
fn returned_scopes(context: &RequestContext<'_>, reply: &Reply, about: Extent) -> Result<BTreeSet<Extent>, Error> {
    let tenant = about.tenant.clone();
    Ok(match reply {
        Reply::Lookup(found) if found.sealed.is_none() => BTreeSet::new(),
        Reply::List(page) if page.collections.is_empty() => {
            page.instances.iter().map(|it| Extent::of(&it.commit.key)).collect()
        }
        Reply::Locate(located) => located.found.iter().map(|it| Extent::of(&it.commit.key)).collect(),
        Reply::Find(page) => {
            let mut all = BTreeSet::from([about]);
            for row in &page.rows {
                match study_in(row) {
                    Some(study) => all.extend([Extent::of_study(&tenant, study)]),
                    // A row of a patient: one study is enough for the report on them.
                    None => all.extend(patients::study_of_row(context.node, &tenant, row)?),
                }
            }
            all
        }
        _ => BTreeSet::from([about]),
    })
}

pub fn collection_of(scope: &Scope) -> Option<Collection> {
    match scope {
        Scope::Study(study) | Scope::Series(study, _) => Some(Collection::Study(study.clone())),
        Scope::Bucket { bucket, .. } => Some(Collection::Bucket(bucket.clone())),
        Scope::Everything | Scope::Studies | Scope::Buckets => None,
    }
}

fn study_in(row: &[Attribute]) -> Option<Uid> {
    row.iter().find(|attribute| attribute.tag == tags::STUDY_INSTANCE_UID)?.value.parse().ok()
}

/// Keeps a search within these studies; false when nothing is left of it.
fn narrow(find: &mut Find, studies: &BTreeSet<Uid>) -> bool {
    let named = |study: &&str| {
        let mut keys = find.filters.iter().filter(|key| key.tag == tags::STUDY_INSTANCE_UID && !key.value.is_empty());
        keys.all(|key| key.value.split('\\').any(|uid| uid == *study))
    };
    let left: Vec<&str> = studies.iter().map(Uid::as_str).filter(named).collect();
    if left.is_empty() || find.level == FindLevel::Patient {
        return false;
    }
    find.filters.retain(|key| key.tag != tags::STUDY_INSTANCE_UID);
    find.filters.push(Attribute { tag: tags::STUDY_INSTANCE_UID, value: left.join("\\") });
    true
}
