//! Share links, which give an external recipient access to one study for a limited time.
//!
//! **Invariants.**
//! - The catalog stores the digest of a link's secret and never the secret. The recipient is encrypted and is removed
//!   when the study is erased.
//! - No link is valid for longer than [`LASTS_MS_MAX`](pacsvault_model::catalog::shares::LASTS_MS_MAX), and a revoked
//!   link never becomes valid again.
//! - The entry that blocks a subject also revokes the links that it created. Unblocking the subject does not restore
//!   them.
//! - A tenant has at most [`SHARES_MAX`] links. Expired and revoked links are removed when new ones are created.
//!
//! `pacsvault-governance` decides what the holder of a link may read.

use pacsvault_model::{
    catalog::{
        CommittedVersion, Error, Rejection, View,
        shares::{Share, id},
    },
    ids::{Date, Digest, Extent, LogIndex, WallMillis},
    policy::Policy,
    wire::{frame, open, parse, text, v1},
};

use crate::{
    audit::Event,
    context::Stop,
    keys,
    overlay::Overlay,
    tables::{Table, name, read, values},
    txn::Txn,
};

const DAY_MILLIS: u64 = 86_400_000;
/// Most shares of a tenant: 700 a day for two weeks each. Making one reads them all, in some tens of milliseconds.
pub const SHARES_MAX: usize = 10_000;
/// For so long after its date a share stays, so that whoever still tries its link is recorded under its id.
const KEPT_MILLIS: u64 = 30 * DAY_MILLIS;

/// A share as the catalog has it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Record {
    /// What.
    pub share: Share,
    /// The person who made it, else the certificate.
    pub by: String,
    /// The certificate that it was made with.
    pub certificate: String,
    /// When.
    pub since: WallMillis,
    /// The entry that made it.
    pub index: LogIndex,
    /// Who ended it; empty when nobody did.
    pub revoked_by: String,
}

impl Record {
    /// See [`id`].
    pub fn id(&self) -> String {
        id(self.share.digest)
    }

    /// When it expires.
    pub fn until(&self) -> WallMillis {
        WallMillis(self.since.0.saturating_add(self.share.lasts_ms))
    }

    /// Whether it is neither revoked nor expired.
    pub fn is_in_force(&self, now: WallMillis) -> bool {
        self.revoked_by.is_empty() && now < self.until()
    }

    /// Whether this is an image of its series that was there when it was made. Another encoding has a new entry, and the old time.
    pub fn covers(&self, sealed: &CommittedVersion) -> bool {
        let (key, series) = (&sealed.commit.key, &self.share.series);
        Extent::of(key) == self.share.study
            && key.series().is_some_and(|own| series.is_empty() || series.contains(own))
            && (sealed.index <= self.index || sealed.time < self.since)
    }

    fn put(&self, overlay: &mut Overlay<'_>) {
        let record = v1::ShareRecord {
            share: Some((&self.share).into()),
            created_by: self.by.clone(),
            certificate: self.certificate.clone(),
            since_millis: self.since.0,
            index: self.index.0,
            revoked_by: self.revoked_by.clone(),
        };
        overlay.put(row(&self.share.study, &self.id()), frame(&record));
    }

    fn remove(&self, overlay: &mut Overlay<'_>) {
        overlay.delete(row(&self.share.study, &self.id()));
        overlay.delete(id_row(&self.id()));
    }
}

fn row(study: &Extent, id: &str) -> Vec<u8> {
    Table::Share.key(&[&name(study), id.as_bytes()])
}

fn id_row(id: &str) -> Vec<u8> {
    Table::SharedStudy.key(&[id.as_bytes()])
}

fn record(message: v1::ShareRecord) -> Result<Record, Error> {
    let v1::ShareRecord { share, created_by: by, certificate, since_millis, index, revoked_by } = message;
    let (share, since, index) = (parse("share", share)?, WallMillis(since_millis), LogIndex(index));
    Ok(Record { share, by, certificate, since, index, revoked_by })
}

fn all_within(view: &dyn View, prefix: Vec<u8>) -> Result<Vec<Record>, Error> {
    values(view, prefix, usize::MAX)?.into_iter().map(record).collect()
}

/// The share whose secret has this digest, also if it has ended lately.
pub fn by_digest(view: &dyn View, digest: Digest) -> Result<Option<Record>, Error> {
    let Some(found) = read::<v1::SharedStudyRecord>(view, &id_row(&id(digest)))? else { return Ok(None) };
    let found = read(view, &row(&text("scope", &found.scope)?, &id(digest)))?.map(record).transpose()?;
    Ok(found.filter(|found| found.share.digest == digest))
}

/// Up to `limit` shares of a study or tenant behind those of an earlier page; and the next token, which is empty at the end.
pub fn page(view: &dyn View, extent: &Extent, token: &[u8], limit: usize) -> Result<(Vec<Record>, Vec<u8>), Error> {
    let (first, to) = keys::within(Table::Share.of(extent));
    let rows = view.scan(&first.max(token.to_vec()).min(to.clone()), &to, limit)?;
    let next = rows.last().filter(|_| rows.len() == limit).map(|(key, _)| keys::after(key.clone()));
    let all = rows.iter().map(|(_, value)| record(open("share", value)?)).collect::<Result<_, _>>()?;
    Ok((all, next.unwrap_or_default()))
}

/// How many shares of all tenants are in force.
pub fn count(view: &dyn View, now: WallMillis) -> Result<usize, Error> {
    Ok(all_within(view, Table::Share.key(&[]))?.iter().filter(|one| one.is_in_force(now)).count())
}

/// Forgets the shares of a study that is erased.
pub(crate) fn forget(overlay: &mut Overlay<'_>, study: &Extent) -> Result<(), Error> {
    all_within(overlay, Table::Share.of(study))?.iter().for_each(|one| one.remove(overlay));
    Ok(())
}

pub(crate) fn create(txn: &mut Txn<'_, '_>, share: &Share) -> Result<(), Stop> {
    let id = id(share.digest);
    if txn.overlay.get(&id_row(&id))?.is_some() {
        // The same proposal may come twice.
        let is_same = by_digest(txn.overlay, share.digest)?.is_some_and(|known| known.share.study == share.study);
        let taken = || Rejection::NotAllowed(format!("share link {id} already exists; retry with a new secret")).into();
        return if is_same { Ok(()) } else { Err(taken()) };
    }
    let all = all_within(txn.overlay, Table::Share.of(&Extent::all(&share.study.tenant)))?;
    let (is_full, ended) = (all.len() >= SHARES_MAX, all.iter().filter(|one| !one.is_in_force(txn.at.time)));
    if all.len() - ended.clone().count() >= SHARES_MAX {
        let text = format!(
            "tenant {} has reached the limit of {SHARES_MAX} active share links; revoke some first",
            share.study.tenant
        );
        return Err(Rejection::NotAllowed(text).into());
    }
    ended
        .filter(|one| is_full || one.until().0.saturating_add(KEPT_MILLIS) <= txn.at.time.0)
        .for_each(|one| one.remove(txn.overlay));
    let new = Record {
        share: share.clone(),
        by: txn.at.origin.proven(),
        certificate: txn.at.origin.principal.to_string(),
        since: txn.at.time,
        index: txn.at.index,
        revoked_by: String::new(),
    };
    new.put(txn.overlay);
    txn.overlay.put(id_row(&id), frame(&v1::SharedStudyRecord { scope: share.study.to_string() }));
    let mut detail = format!("{id} until {}", Date(new.until()));
    detail.extend(share.download.then_some(", download allowed"));
    detail.extend(share.series.iter().map(|series| format!(", series {series}")));
    let event = Event::new("share", Some(share.study.clone()), detail);
    txn.record(Event { reason: &share.recipient, purpose: &share.purpose, ..event });
    Ok(())
}

pub(crate) fn revoke(txn: &mut Txn<'_, '_>, study: &Extent, id: &str) -> Result<(), Stop> {
    let found = read(txn.overlay, &row(study, id))?.ok_or_else(|| Rejection::NotFound("share link".to_owned()))?;
    end_share(txn, record(found)?, "");
    Ok(())
}

/// Revokes the links created by any subject that the new `policy` blocks.
pub(crate) fn revoke_blocked(txn: &mut Txn<'_, '_>, policy: &Policy) -> Result<(), Error> {
    for one in all_within(txn.overlay, Table::Share.key(&[]))? {
        if [&one.by, &one.certificate].into_iter().any(|subject| policy.is_revoked(subject)) {
            end_share(txn, one, ", because its creator was blocked");
        }
    }
    Ok(())
}

fn end_share(txn: &mut Txn<'_, '_>, one: Record, why: &str) {
    if one.is_in_force(txn.at.time) {
        let event = Event::new("revoke-share", Some(one.share.study.clone()), one.id() + why);
        Record { revoked_by: txn.at.origin.proven(), ..one }.put(txn.overlay);
        txn.record(event);
    }
}
