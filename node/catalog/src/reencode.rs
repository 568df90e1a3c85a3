//! Replaces a live version with another encoding of the same content.
//!
//! **Invariants.** The version keeps its number, content and data key. Only its compression, erasure code and placement
//! change, and the new encoding must meet the durability target of its profile. The old write stays recorded as deleted
//! by this entry, which authorizes garbage collection of its shards.

use pacsvault_model::{
    catalog::{CommitRecord, CommittedVersion, Outcome, Rejection, Replace},
    encryption::Encryption,
    layout::survival::covers,
};

use crate::{
    context::Stop,
    durability::Durability,
    keys,
    objects::{by_instance, read_version, resolve},
    tiering,
    txn::Txn,
    validation::{check_fences, check_structure, check_window, sealed_before},
    versions::Versions,
};

pub(crate) fn replace(
    txn: &mut Txn<'_, '_>,
    versions: &mut Versions,
    durability: &mut Durability,
    replace: &Replace,
) -> Result<Outcome, Stop> {
    let layout = txn.layout;
    let seal = &replace.seal;
    let (named, promise) = durability.profiles_of(layout, seal)?;
    check_structure(seal, named, layout).map_err(Rejection::Malformed)?;
    let of = || format!("version {} of {}", replace.version, seal.key);
    let present = read_version(txn.overlay, &keys::object_name(&seal.key), replace.version)?;
    let present = present.filter(|record| record.deleted.is_none());
    let present = resolve(txn.overlay, present.ok_or_else(|| Rejection::NotFound(of()))?)?;
    if present.commit.write_id == seal.write_id {
        return Ok(sealed_before(layout, seal, present)?);
    }
    if present.commit.write_id != replace.replaces {
        return Err(Rejection::Changed(of()).into());
    }
    if by_instance(txn.overlay, seal.write_id)?.is_some() {
        return Err(Rejection::Malformed(format!("write ID {} has already been committed", seal.write_id)).into());
    }
    check_same(&present.commit, seal).map_err(Rejection::Malformed)?;
    if present.commit.encryption
        != (Encryption { compressed: present.commit.encryption.compressed, ..seal.encryption.clone() })
    {
        // Its keys were encrypted anew meanwhile.
        return Err(Rejection::Changed(of()).into());
    }
    check_window(seal.write_id.time(), txn.at.time)?;
    check_fences(seal, layout)?;
    let survives = durability.accepted(layout, seal, promise, true)?;
    let sealed = CommittedVersion {
        degraded: !covers(&survives, &promise.durability_target),
        durability_target: promise.durability_target.clone(),
        commit: seal.clone(),
        version: replace.version,
        durability: survives,
        term: txn.at.term,
        index: txn.at.index,
        // When the content was stored: the past is told by that.
        time: present.time,
        highest: present.highest,
        settings: present.settings.clone(),
        // Who stored the content; who asked for this encoding stands with the deletion of the other.
        origin: present.origin.clone(),
        deleted: None,
        moved: std::collections::BTreeMap::new(),
        details: None,
    };
    versions.store_replacement(txn, replace, &sealed)?;
    tiering::note_recoded(txn.overlay, layout, (&present.commit, seal))?;
    Ok(Outcome::Sealed { sealed: Box::new(sealed), first: true })
}

/// A replacement may change how the content is kept, and nothing of what it is.
fn check_same(old: &CommitRecord, new: &CommitRecord) -> Result<(), String> {
    let cut =
        |seal: &CommitRecord| seal.stripes.iter().map(|stripe| (stripe.stripe_bytes, stripe.salt)).collect::<Vec<_>>();
    let differs = [
        ("key", old.key != new.key),
        ("size", old.size_bytes != new.size_bytes),
        ("content", old.content_id != new.content_id),
        ("media type", old.media_type != new.media_type),
        ("stripe layout", old.encryption.compressed == new.encryption.compressed && cut(old) != cut(new)),
    ];
    match differs.iter().find(|(_, differs)| *differs) {
        Some((what, _)) => Err(format!("the {what} of the re-encoded copy differs from the original")),
        None => Ok(()),
    }
}
