//! Share links, which give an external recipient access to one study for a limited time.
//!
//! `pacsvault-governance` decides which objects the holder of a link may read.
//!
//! # Invariants
//!
//! - The catalog stores the digest of a link's secret and never the secret. The recipient is
//!   encrypted and is removed when the study is erased.
//! - No link is valid for longer than
//!   [`DURATION_MS_MAX`](pacsvault_model::catalog::shares::DURATION_MS_MAX), and a revoked link
//!   never becomes valid again.
//! - The log entry that blocks a subject also revokes the links that the subject created.
//!   Unblocking the subject does not restore them.
//! - A tenant has at most [`SHARES_MAX`] links. Creating a link removes the tenant's links that
//!   expired at least 30 days ago. If the tenant is at the limit, it removes all expired and
//!   revoked links.

use pacsvault_model::{
    catalog::{
        CommittedVersion, Error, Rejection, View,
        shares::{Share, id},
    },
    ids::{Date, Digest, LogIndex, ObjectScope, WallMillis},
    policy::Policy,
    wire::{decode_framed, encode_framed, parse, parse_text, v1},
};

use crate::{
    audit::AuditEvent,
    context::CommandError,
    keys,
    overlay::Overlay,
    tables::{Table, read_message, scan_messages, scope_prefix},
    txn::Txn,
};

const DAY_MILLIS: u64 = 86_400_000;
/// The most share links that a tenant can have. It allows 700 links per day that last two weeks
/// each. Creating a link reads all links of the tenant, which at this limit takes some tens of
/// milliseconds.
pub const SHARES_MAX: usize = 10_000;
/// How long a link is kept after it expires, so that attempts to use it are audited under its ID.
const KEEP_EXPIRED_MILLIS: u64 = 30 * DAY_MILLIS;

/// A share link with the details of its creation and revocation.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ShareLink {
    pub share: Share,
    /// The user who created the link, or the certificate if no user was signed in.
    pub created_by: String,
    /// The certificate of the connection on which the link was created.
    pub certificate: String,
    pub created_at: WallMillis,
    /// The index of the entry that created the link.
    pub index: LogIndex,
    /// The subject that revoked the link, or empty if it has not been revoked.
    pub revoked_by: String,
}

impl ShareLink {
    /// Returns the ID of the link. See [`id`].
    pub fn id(&self) -> String {
        id(self.share.digest)
    }

    pub fn expires_at(&self) -> WallMillis {
        WallMillis(self.created_at.0.saturating_add(self.share.duration_ms))
    }

    /// Returns whether the link is neither revoked nor expired.
    pub fn is_active(&self, now: WallMillis) -> bool {
        self.revoked_by.is_empty() && now < self.expires_at()
    }

    /// Returns whether the link covers `committed`. It does if the version is an instance of a
    /// shared series and already existed when the link was created.
    ///
    /// Re-encoding gives a version a new log index but keeps its commit time, so the version is old
    /// enough if either its index or its commit time precedes the creation of the link.
    pub fn covers(&self, committed: &CommittedVersion) -> bool {
        let key = &committed.commit.key;
        let series = &self.share.series;
        ObjectScope::containing(key) == self.share.study
            && key
                .series()
                .is_some_and(|series_uid| series.is_empty() || series.contains(series_uid))
            && (committed.index <= self.index || committed.time < self.created_at)
    }

    fn put(&self, overlay: &mut Overlay<'_>) {
        let record = v1::ShareRecord {
            share: Some((&self.share).into()),
            created_by: self.created_by.clone(),
            certificate: self.certificate.clone(),
            since_millis: self.created_at.0,
            index: self.index.0,
            revoked_by: self.revoked_by.clone(),
        };
        overlay.put(
            share_key(&self.share.study, &self.id()),
            encode_framed(&record),
        );
    }

    fn remove(&self, overlay: &mut Overlay<'_>) {
        overlay.delete(share_key(&self.share.study, &self.id()));
        overlay.delete(id_key(&self.id()));
    }
}

pub(crate) fn share_key(study: &ObjectScope, id: &str) -> Vec<u8> {
    Table::Share.key(&[&scope_prefix(study), id.as_bytes()])
}

fn id_key(id: &str) -> Vec<u8> {
    Table::SharedStudy.key(&[id.as_bytes()])
}

fn parse_link(message: v1::ShareRecord) -> Result<ShareLink, Error> {
    let v1::ShareRecord {
        share,
        created_by,
        certificate,
        since_millis,
        index,
        revoked_by,
    } = message;
    let share = parse("share", share)?;
    let created_at = WallMillis(since_millis);
    let index = LogIndex(index);
    Ok(ShareLink {
        share,
        created_by,
        certificate,
        created_at,
        index,
        revoked_by,
    })
}

fn links_with_prefix(view: &dyn View, prefix: Vec<u8>) -> Result<Vec<ShareLink>, Error> {
    scan_messages(view, prefix, usize::MAX)?
        .into_iter()
        .map(parse_link)
        .collect()
}

/// Returns the link whose secret has this digest. The link may be expired or revoked.
pub fn by_digest(view: &dyn View, digest: Digest) -> Result<Option<ShareLink>, Error> {
    let Some(index_record) = read_message::<v1::SharedStudyRecord>(view, &id_key(&id(digest)))?
    else {
        return Ok(None);
    };
    let link = read_message(
        view,
        &share_key(&parse_text("scope", &index_record.scope)?, &id(digest)),
    )?
    .map(parse_link)
    .transpose()?;
    Ok(link.filter(|link| link.share.digest == digest))
}

/// Returns up to `limit` links of a study or tenant, starting at `token`, and the token of the next
/// page, which is empty at the end.
pub fn page(
    view: &dyn View,
    scope: &ObjectScope,
    token: &[u8],
    limit: usize,
) -> Result<(Vec<ShareLink>, Vec<u8>), Error> {
    let (first, to) = keys::prefix_range(Table::Share.scope_key(scope));
    let rows = view.scan(&first.max(token.to_vec()).min(to.clone()), &to, limit)?;
    let next = rows
        .last()
        .filter(|_| rows.len() == limit)
        .map(|(key, _)| keys::after(key.clone()));
    let links = rows
        .iter()
        .map(|(_, value)| parse_link(decode_framed("share", value)?))
        .collect::<Result<_, _>>()?;
    Ok((links, next.unwrap_or_default()))
}

/// Returns the number of active links in all tenants.
pub fn count_active(view: &dyn View, now: WallMillis) -> Result<usize, Error> {
    Ok(links_with_prefix(view, Table::Share.key(&[]))?
        .iter()
        .filter(|link| link.is_active(now))
        .count())
}

/// Removes the links of an erased study.
pub(crate) fn erase_study(overlay: &mut Overlay<'_>, study: &ObjectScope) -> Result<(), Error> {
    links_with_prefix(overlay, Table::Share.scope_key(study))?
        .iter()
        .for_each(|link| link.remove(overlay));
    Ok(())
}

pub(crate) fn create(txn: &mut Txn<'_, '_>, share: &Share) -> Result<(), CommandError> {
    let id = id(share.digest);
    if txn.overlay.get(&id_key(&id))?.is_some() {
        // A retried proposal may be applied twice.
        let is_same = by_digest(txn.overlay, share.digest)?
            .is_some_and(|existing| existing.share.study == share.study);
        let already_exists = || {
            Rejection::NotAllowed(format!(
                "share link {id} already exists; retry with a new secret"
            ))
            .into()
        };
        return if is_same {
            Ok(())
        } else {
            Err(already_exists())
        };
    }
    let links = links_with_prefix(
        txn.overlay,
        Table::Share.scope_key(&ObjectScope::for_tenant(&share.study.tenant)),
    )?;
    let is_full = links.len() >= SHARES_MAX;
    let inactive = links
        .iter()
        .filter(|link| !link.is_active(txn.context.time));
    if links.len() - inactive.clone().count() >= SHARES_MAX {
        let message = format!(
            "tenant {} has reached the limit of {SHARES_MAX} active share links; revoke some first",
            share.study.tenant
        );
        return Err(Rejection::NotAllowed(message).into());
    }
    inactive
        .filter(|link| {
            is_full || link.expires_at().0.saturating_add(KEEP_EXPIRED_MILLIS) <= txn.context.time.0
        })
        .for_each(|link| link.remove(txn.overlay));
    let new_link = ShareLink {
        share: share.clone(),
        created_by: txn.context.origin.authenticated_subject(),
        certificate: txn.context.origin.principal.to_string(),
        created_at: txn.context.time,
        index: txn.context.index,
        revoked_by: String::new(),
    };
    new_link.put(txn.overlay);
    txn.overlay.put(
        id_key(&id),
        encode_framed(&v1::SharedStudyRecord {
            scope: share.study.to_string(),
        }),
    );
    let mut detail = format!("{id} until {}", Date(new_link.expires_at()));
    detail.extend(share.download.then_some(", download allowed"));
    detail.extend(
        share
            .series
            .iter()
            .map(|series| format!(", series {series}")),
    );
    let event = AuditEvent::new("share", Some(share.study.clone()), detail);
    txn.record(AuditEvent {
        reason: &share.recipient,
        purpose: &share.purpose,
        ..event
    });
    Ok(())
}

pub(crate) fn revoke(
    txn: &mut Txn<'_, '_>,
    study: &ObjectScope,
    id: &str,
) -> Result<(), CommandError> {
    let record = read_message(txn.overlay, &share_key(study, id))?
        .ok_or_else(|| Rejection::NotFound("share link".to_owned()))?;
    revoke_link(txn, parse_link(record)?, "");
    Ok(())
}

/// Revokes the links created by any subject that the new `policy` blocks.
pub(crate) fn revoke_blocked(txn: &mut Txn<'_, '_>, policy: &Policy) -> Result<(), Error> {
    for link in links_with_prefix(txn.overlay, Table::Share.key(&[]))? {
        if [&link.created_by, &link.certificate]
            .into_iter()
            .any(|subject| policy.is_blocked(subject))
        {
            revoke_link(txn, link, ", because its creator was blocked");
        }
    }
    Ok(())
}

fn revoke_link(txn: &mut Txn<'_, '_>, link: ShareLink, detail_suffix: &str) {
    if link.is_active(txn.context.time) {
        let event = AuditEvent::new(
            "revoke-share",
            Some(link.share.study.clone()),
            link.id() + detail_suffix,
        );
        ShareLink {
            revoked_by: txn.context.origin.authenticated_subject(),
            ..link
        }
        .put(txn.overlay);
        txn.record(event);
    }
}
