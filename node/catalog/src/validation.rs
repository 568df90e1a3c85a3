//! Checks that a commit record is well-formed and timely, and builds the version that it becomes.
//!
//! **Invariants.** One write ID always identifies the same content. Once the time in a write ID is more than
//! `WRITE_WINDOW_MILLIS` before catalog time, the write can no longer be committed. Garbage collection relies on this.

use std::collections::BTreeMap;

use pacsvault_model::{
    catalog::{CommitRecord, CommittedVersion, Error, Outcome, Rejection, StripeRecord, View},
    encryption::{content_bytes, generation},
    ids::{VersionNumber, WallMillis},
    layout::{Layout, NodeState, Profile, VolumeState, survival::covers},
    limits::{
        ATTRIBUTES_BYTES_MAX, MEDIA_TYPE_BYTES_MAX, STRIPE_BYTES_MAX, STRIPES_MAX, WRITE_WINDOW_MILLIS,
        details_bytes_max,
    },
    wire::v1,
};

use crate::{
    context::At,
    durability::{Worth, accepted, lower, persisted},
    keys,
    objects::{read_version, resolve},
};

/// Distinguished names of certificates are tens of bytes.
const COORDINATOR_BYTES_MAX: usize = 255;
/// An encrypted key of 32 bytes: generation, salt, and a tag besides.
const WRAPPED_KEY_BYTES: usize = 68;

/// The record that `seal` is as the next version of `object`.
pub(crate) fn next_version(
    layout: &Layout,
    at: At<'_>,
    seal: &CommitRecord,
    object: &v1::ObjectRecord,
    (promise, worth): (&Profile, Worth),
) -> Result<CommittedVersion, Rejection> {
    check_window(seal.write_id.time(), at.time)?;
    check_fences(seal, layout)?;
    let survives = accepted(seal.strict, worth)?;
    let version = object
        .newest
        .checked_add(1)
        .ok_or_else(|| Rejection::NotAllowed(format!("{} has reached the maximum number of versions", seal.key)))?;
    Ok(CommittedVersion {
        degraded: !covers(&survives, &promise.durability_target),
        durability_target: promise.durability_target.clone(),
        commit: seal.clone(),
        version: VersionNumber(version),
        highest: None,
        settings: v1::VersionSettings::default(),
        durability: survives,
        term: at.term,
        index: at.index,
        time: at.time,
        origin: at.origin.clone(),
        deleted: None,
        moved: BTreeMap::new(),
        details: None,
    })
}

/// Everything that a seal says must agree with itself, its profile and the layout.
pub(crate) fn check_structure(seal: &CommitRecord, profile: &Profile, layout: &Layout) -> Result<(), String> {
    if seal.code != profile.code {
        return Err(format!(
            "erasure code {} does not match erasure code {} of profile {}",
            seal.code, profile.code, profile.name
        ));
    }
    check_sizes(seal)?;
    for (index, stripe) in seal.stripes.iter().enumerate() {
        let total = seal.code.total();
        if stripe.placement.len() != total {
            return Err(format!("stripe {index} lists {} volumes for {total} shards", stripe.placement.len()));
        }
        if u64::from(stripe.persisted) >> total != 0 {
            return Err(format!("stripe {index} marks more than its {total} shards as stored"));
        }
        if let Some(unknown) = stripe.placement.iter().find(|volume| !layout.volumes.contains_key(*volume)) {
            return Err(format!("stripe {index} refers to volume {unknown}, which does not exist in this cluster"));
        }
    }
    let bounded = |what: &str, bytes: usize, max: usize| {
        if bytes <= max {
            Ok(())
        } else {
            Err(format!("the {what} is {bytes} bytes long, which exceeds the limit of {max} bytes"))
        }
    };
    let encryption = &seal.encryption;
    bounded("media type", seal.media_type.len(), MEDIA_TYPE_BYTES_MAX)?;
    bounded("coordinator", seal.coordinator.len(), COORDINATOR_BYTES_MAX)?;
    bounded("object metadata", encryption.details.len(), details_bytes_max(&seal.key))?;
    // Encryption and names add a little.
    bounded("attribute list", encryption.study.len() + encryption.series.len(), ATTRIBUTES_BYTES_MAX / 8 * 9)?;
    // Nothing is ever stored in clear.
    if encryption.key.len() != WRAPPED_KEY_BYTES || generation(&encryption.key) == 0 || encryption.details.is_empty() {
        return Err("the object is not encrypted".to_owned());
    }
    let shared = [&encryption.study, &encryption.series];
    if shared
        .iter()
        .any(|shared| !shared.is_empty() && (shared.len() <= WRAPPED_KEY_BYTES - 32 || seal.key.study().is_none()))
    {
        return Err("the shared attributes are not encrypted, or the object does not belong to a study".to_owned());
    }
    Ok(())
}

/// All stripes but the last are equally long and the last is no longer, so that a reader finds the stripe of an
/// offset by one division. Of compressed stripes that holds for their content.
fn check_sizes(seal: &CommitRecord) -> Result<(), String> {
    let (Some(first), Some(last)) = (seal.stripes.first(), seal.stripes.last()) else {
        return Err("the object has no stripes".to_owned());
    };
    if seal.stripes.len() > STRIPES_MAX as usize {
        return Err(format!("the object has {} stripes, which exceeds the limit of {STRIPES_MAX}", seal.stripes.len()));
    }
    if let Some(cut) = seal.encryption.compressed {
        let fits =
            |stripe: &StripeRecord| stripe.stripe_bytes <= STRIPE_BYTES_MAX && content_bytes(stripe.stripe_bytes) > 0;
        let is_cut = cut.get() <= STRIPE_BYTES_MAX && seal.size_bytes.div_ceil(cut.get()) == seal.stripes.len() as u64;
        let is_sound = is_cut && seal.stripes.iter().all(fits);
        return is_sound.then_some(()).ok_or_else(|| "the compressed stripes do not match the object size".to_owned());
    }
    let whole = &seal.stripes[..seal.stripes.len() - 1];
    if whole.iter().any(|stripe| stripe.stripe_bytes != first.stripe_bytes) || last.stripe_bytes > first.stripe_bytes {
        return Err("only the last stripe may differ in size, and it must not be longer than the others".to_owned());
    }
    if first.stripe_bytes > STRIPE_BYTES_MAX {
        return Err(format!(
            "the stripe size of {} bytes exceeds the limit of {STRIPE_BYTES_MAX} bytes",
            first.stripe_bytes
        ));
    }
    if last.stripe_bytes == 0 || (content_bytes(last.stripe_bytes) == 0 && seal.stripes.len() > 1) {
        return Err("the last stripe is empty".to_owned());
    }
    // No overflow: STRIPES_MAX × STRIPE_BYTES_MAX is 1 TiB.
    let sum: u64 = seal.stripes.iter().map(|stripe| content_bytes(stripe.stripe_bytes)).sum();
    if sum == seal.size_bytes {
        Ok(())
    } else {
        Err(format!("the stripes contain {sum} bytes, but the declared size is {} bytes", seal.size_bytes))
    }
}

/// The record that stands for what `earlier` was: itself, or the encoding that took its place in a version that lives on.
pub(crate) fn living(view: &dyn View, earlier: CommittedVersion) -> Result<CommittedVersion, Error> {
    if earlier.deleted.is_none() {
        return Ok(earlier);
    }
    let present = read_version(view, &keys::object_name(&earlier.commit.key), earlier.version)?;
    match present.filter(|record| record.deleted.is_none()) {
        Some(record) => resolve(view, record),
        None => Ok(earlier),
    }
}

/// The same attempt again: its first record, even if it was deleted since, saying no more than what its shards survive where
/// they are by now. While sites are away repair may bring them all together; that nothing is lost meanwhile rests on former
/// homes, which an acknowledgement does not show.
pub(crate) fn sealed_before(
    layout: &Layout,
    seal: &CommitRecord,
    mut earlier: CommittedVersion,
) -> Result<Outcome, Rejection> {
    let known = &earlier.commit;
    if known.key == seal.key && known.content_id == seal.content_id && known.size_bytes == seal.size_bytes {
        lower(layout, &mut earlier);
        Ok(Outcome::Sealed { sealed: Box::new(earlier), first: false })
    } else {
        Err(Rejection::Malformed(format!(
            "write ID {} has already been committed with different content",
            seal.write_id
        )))
    }
}

pub(crate) fn check_window(began: WallMillis, now: WallMillis) -> Result<(), Rejection> {
    let horizon = now.0.saturating_sub(WRITE_WINDOW_MILLIS);
    if began.0 < horizon {
        pacsvault_model::sometimes!("recovery: seal refused: the attempt has expired");
        return Err(Rejection::WindowClosed { began: began.0, horizon });
    }
    // An id from the far future could not be swept until then, and would still be sealable when everyone has
    // forgotten it. Its coordinator's clock is wrong, and nobody notices unless told.
    if began.0 > now.0.saturating_add(WRITE_WINDOW_MILLIS) {
        return Err(Rejection::ClockAhead { began: began.0, now: now.0 });
    }
    Ok(())
}

/// Shards on a fenced volume, or of a removed node, are gone for good: the coordinator must place again. A node that
/// is down returns; its shards just do not count now.
pub(crate) fn check_fences(seal: &CommitRecord, layout: &Layout) -> Result<(), Rejection> {
    let mut held = seal.stripes.iter().flat_map(persisted);
    let gone = held.find(|held| {
        let fenced = layout.volumes.get(&held.volume).is_none_or(|volume| volume.state == VolumeState::Fenced);
        fenced || layout.node_of(held.volume).is_none_or(|node| node.state == NodeState::Removed)
    });
    gone.map_or(Ok(()), |held| {
        pacsvault_model::sometimes!("recovery: seal refused: it names a fenced volume");
        Err(Rejection::Fenced { volume: held.volume })
    })
}
