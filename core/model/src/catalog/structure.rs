//! Checks that a commit record is well-formed. The catalog rejects any other record, so a writer makes
//! the same check before it acknowledges a write that is not committed yet.
//!
//! Each error is a description of the first violation.

use super::{
    CommitRecord,
    pack::{MANIFEST_BYTES_MAX, is_loose, is_member, is_pack, is_pack_key},
};
use crate::{
    documents::CORRECTION,
    encryption::{TAG_BYTES, content_bytes, generation},
    ids::ObjectKey,
    layout::{Layout, Profile},
    limits::{
        ATTRIBUTES_BYTES_MAX, CORRECTION_ATTRIBUTES_BYTES_MAX, MEDIA_TYPE_BYTES_MAX,
        OBJECT_BYTES_MAX, STRIPE_BYTES_MAX, STRIPES_MAX, details_bytes_max,
    },
};

/// The longest coordinator name. The distinguished name of a certificate takes only tens of bytes.
const COORDINATOR_BYTES_MAX: usize = 255;
/// The size of a wrapped 32-byte data key, including its key generation, salt and authentication
/// tag.
const WRAPPED_KEY_BYTES: usize = 68;

/// Checks the commit record of an object, which must not pose as a pack.
pub fn check_structure(
    commit: &CommitRecord,
    profile: &Profile,
    layout: &Layout,
) -> Result<(), String> {
    if is_pack(commit) || is_pack_key(&commit.key) {
        return Err("the key or the media type is reserved for packs".to_owned());
    }
    check_encoding(commit, profile, layout)
}

/// Checks that the commit record of an object or a pack is consistent with itself, its profile and
/// the layout.
pub fn check_encoding(
    commit: &CommitRecord,
    profile: &Profile,
    layout: &Layout,
) -> Result<(), String> {
    if is_member(commit) {
        return Err("a member of a pack cannot be written on its own".to_owned());
    }
    if commit.code != profile.code {
        return Err(format!(
            "erasure code {} does not match erasure code {} of profile {}",
            commit.code, profile.code, profile.name
        ));
    }
    let mut volumes = commit.stripes.iter().flat_map(|stripe| &stripe.placement);
    let is_in_object_storage = volumes.any(|volume| layout.is_object_store(*volume));
    if is_loose(commit) && (is_in_object_storage || !profile.can_store(false)) {
        return Err("object storage holds only packs".to_owned());
    }
    check_sizes(commit)?;
    for (index, stripe) in commit.stripes.iter().enumerate() {
        let total = commit.code.total();
        if stripe.placement.len() != total {
            return Err(format!(
                "stripe {index} lists {} volumes for {total} shards",
                stripe.placement.len()
            ));
        }
        if u64::from(stripe.persisted) >> total != 0 {
            return Err(format!(
                "stripe {index} marks more than its {total} shards as stored"
            ));
        }
        if let Some(unknown) = stripe
            .placement
            .iter()
            .find(|volume| !layout.volumes.contains_key(*volume))
        {
            return Err(format!(
                "stripe {index} refers to volume {unknown}, which does not exist in this cluster"
            ));
        }
    }
    let encryption = &commit.encryption;
    check_length("media type", commit.media_type.len(), MEDIA_TYPE_BYTES_MAX)?;
    check_length(
        "coordinator",
        commit.coordinator.len(),
        COORDINATOR_BYTES_MAX,
    )?;
    check_length(
        "object metadata",
        encryption.details.len(),
        details_bytes_max(&commit.key),
    )?;
    // Plaintext is never stored.
    if encryption.key.len() != WRAPPED_KEY_BYTES
        || generation(&encryption.key) == 0
        || encryption.details.is_empty()
    {
        return Err("the object is not encrypted".to_owned());
    }
    check_shared_attributes(
        &commit.key,
        &commit.media_type,
        [&encryption.study[..], &encryption.series[..]],
    )
}

fn check_length(field: &str, bytes: usize, max: usize) -> Result<(), String> {
    if bytes <= max {
        return Ok(());
    }
    Err(format!(
        "the {field} is {bytes} bytes long, which exceeds the limit of {max} bytes"
    ))
}

/// Checks the encrypted study and series attributes of the object with this key.
pub fn check_shared_attributes(
    key: &ObjectKey,
    media_type: &str,
    shared: [&[u8]; 2],
) -> Result<(), String> {
    let bytes_max = if media_type == CORRECTION {
        CORRECTION_ATTRIBUTES_BYTES_MAX
    } else {
        ATTRIBUTES_BYTES_MAX
    };
    // The extra eighth allows for the overhead of encryption and names.
    check_length(
        "attribute list",
        shared[0].len() + shared[1].len(),
        bytes_max / 8 * 9,
    )?;
    if shared.iter().any(|shared| {
        !shared.is_empty() && (shared.len() <= WRAPPED_KEY_BYTES - 32 || key.study().is_none())
    }) {
        return Err(
            "the shared attributes are not encrypted, or the object does not belong to a study"
                .to_owned(),
        );
    }
    Ok(())
}

/// Checks that the stripes are within their limits, and fit the declared size and the extent.
fn check_sizes(commit: &CommitRecord) -> Result<(), String> {
    let stripes = commit.content_stripes();
    if stripes.is_empty() {
        return Err("the object has no stripes".to_owned());
    }
    if commit.stripes.len() > STRIPES_MAX as usize {
        return Err(format!(
            "the object has {} stripes, which exceeds the limit of {STRIPES_MAX}",
            commit.stripes.len()
        ));
    }
    if let Some(manifest) = commit.stripes.get(stripes.len())
        && !(1..=MANIFEST_BYTES_MAX as u64).contains(&manifest.stripe_bytes)
    {
        return Err(format!(
            "the manifest must be 1 to {MANIFEST_BYTES_MAX} bytes long"
        ));
    }
    for (index, stripe) in stripes.iter().enumerate() {
        let bytes = stripe.stripe_bytes;
        if bytes > STRIPE_BYTES_MAX {
            return Err(format!(
                "the stripe size of {bytes} bytes exceeds the limit of {STRIPE_BYTES_MAX} bytes"
            ));
        }
        if bytes == 0 || (content_bytes(bytes) == 0 && commit.stripes.len() > 1) {
            return Err(format!("stripe {index} is empty"));
        }
    }
    let sum = commit.plaintext_bytes();
    // Quotas count the declared size, so the stripes may exceed it only by the block headers and
    // the excerpts.
    let size_bytes = commit.size_bytes;
    let is_plausible = if size_bytes > OBJECT_BYTES_MAX {
        false
    } else if is_pack(commit) {
        sum == size_bytes
    } else {
        sum <= 2 * size_bytes + TAG_BYTES
    };
    if is_plausible && commit.has_consistent_size() {
        Ok(())
    } else {
        Err(format!(
            "the stripes contain {sum} bytes, but the declared size is {} bytes",
            commit.size_bytes
        ))
    }
}
