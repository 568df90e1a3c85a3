//! Decides which profiles a disaster recovery restores, and estimates whether the content fits.

use std::collections::BTreeMap;

use pacsvault_model::{
    ids::ProfileName,
    layout::{Layout, Media, Profile, Topology, plan::check_achievable},
    policy::cold_rules,
    wire::v1,
};

use crate::metadata;

/// The profiles of the recovered cluster, and the space that its content needs.
pub struct StoragePlan {
    /// The profiles that this cluster cannot satisfy, with the reasons. Their data gets the default
    /// profile.
    pub missing_profiles: BTreeMap<ProfileName, String>,
    pub disks: Space,
    pub buckets: Space,
    /// The profiles to set in this order, and whether each becomes the default.
    pub(super) changes: Vec<(Profile, bool)>,
}

/// The space on one kind of volume, including parity.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Space {
    /// An estimate that assumes the compression ratio of the original cluster.
    pub needed_bytes: u64,
    pub capacity_bytes: u64,
}

impl StoragePlan {
    /// `content_bytes` has the size of the content by its pinned or cold profile, or by `None` if it has
    /// neither.
    pub(super) fn new(
        layout: &Layout,
        original: &metadata::Cluster,
        content_bytes: &BTreeMap<Option<String>, u64>,
    ) -> Self {
        let mut plan = Self {
            missing_profiles: BTreeMap::new(),
            disks: Space::default(),
            buckets: Space::default(),
            changes: Vec::new(),
        };
        let recovered = plan.choose_profiles(layout, original);
        for volume in layout.volumes.values() {
            let space = plan.space(layout.is_object_store(volume.id));
            space.capacity_bytes +=
                volume.capacity_bytes * u64::from(layout.is_writable(volume.id));
        }
        for (name, size_bytes) in content_bytes {
            let assigned = name.as_ref().and_then(|name| name.parse().ok());
            let name = assigned
                .filter(|name| recovered.profiles.contains_key(name))
                .unwrap_or_else(|| recovered.default_profile.clone());
            if let Some(profile) = recovered.profiles.get(recovered.pack_profile(&name)) {
                plan.reserve(profile, *size_bytes, original.compressed_fraction);
            }
        }
        plan
    }

    /// Returns whether the content is expected to fit.
    pub fn fits(&self) -> bool {
        [self.disks, self.buckets]
            .iter()
            .all(|space| space.needed_bytes <= space.capacity_bytes)
    }

    /// Disables the cold tier of each tenant whose cold profile is missing, and returns their names.
    pub(super) fn disable_cold_tiers(&self, policy: &mut v1::Policy) -> Vec<String> {
        let mut names = Vec::new();
        for tenant in &mut policy.tenants {
            let is_cold =
                |name: &ProfileName| tenant.cold_profile.as_deref() == Some(name.as_str());
            if self.missing_profiles.keys().any(is_cold) {
                cold_rules::replace(tenant, Vec::new());
                tenant.cold_profile = None;
                names.push(tenant.name.clone());
            }
        }
        names
    }

    /// Returns the layout with the restored profiles. A profile that this cluster already has with other
    /// parameters is not replaced, because it was chosen for this cluster's sites.
    fn choose_profiles(&mut self, layout: &Layout, original: &metadata::Cluster) -> Layout {
        let mut recovered = layout.clone();
        let topology = Topology::after_drain(layout);
        let mut profiles = Vec::from_iter(
            original
                .profiles
                .iter()
                .filter_map(metadata::Profile::to_layout),
        );
        // A pack profile must exist before the profiles that name it.
        profiles.sort_by_key(|profile| profile.pack_profile.is_some());
        for mut profile in profiles {
            profile
                .pack_profile
                .take_if(|name| !recovered.profiles.contains_key(name));
            let is_default = profile.name.as_str() == original.default_profile;
            let existing = layout.profiles.get(&profile.name);
            if let Some(existing) = existing {
                let is_same = existing.code == profile.code
                    && existing.durability_target == profile.durability_target;
                profile = Profile {
                    pack_profile: (existing.pack_profile.clone())
                        .or(profile.pack_profile.filter(|_| is_same)),
                    ..existing.clone()
                };
            } else if let Err(reason) = check_achievable(&profile, &topology) {
                self.missing_profiles
                    .insert(profile.name, reason.to_string());
                continue;
            }
            if existing != Some(&profile) || (is_default && layout.default_profile != profile.name)
            {
                self.changes.push((profile.clone(), is_default));
            }
            if is_default {
                recovered.default_profile = profile.name.clone();
            }
            recovered.profiles.insert(profile.name.clone(), profile);
        }
        recovered
    }

    #[expect(
        clippy::cast_precision_loss,
        clippy::cast_possible_truncation,
        clippy::cast_sign_loss,
        reason = "the result is an estimate"
    )]
    fn reserve(&mut self, profile: &Profile, content_bytes: u64, compressed_fraction: f64) {
        let code = profile.code;
        let shard_bytes = code.shard_bytes((content_bytes as f64 * compressed_fraction) as u64);
        let in_buckets = match profile.media {
            Media::Disks => 0,
            Media::Hybrid => code.parity(),
            Media::ObjectStore | Media::SingleProvider => code.total(),
        };
        for (is_bucket, shards) in [(false, code.total() - in_buckets), (true, in_buckets)] {
            let needed_bytes = &mut self.space(is_bucket).needed_bytes;
            *needed_bytes = needed_bytes.saturating_add(shard_bytes.saturating_mul(shards as u64));
        }
    }

    fn space(&mut self, is_bucket: bool) -> &mut Space {
        if is_bucket {
            &mut self.buckets
        } else {
            &mut self.disks
        }
    }
}

#[cfg(test)]
mod tests {
    use pacsvault_model::layout::testing;
    use serde_json::json;

    use super::*;

    #[test]
    fn cold_studies_need_disks_if_their_profile_is_missing() {
        let mut layout = testing::cluster(&[1, 1, 1], 1);
        let default = testing::profile("2+1", "1 site");
        layout.default_profile = default.name.clone();
        layout.profiles.insert(default.name.clone(), default);
        let target = json!([{"sites": 1, "nodes": 0}]);
        let original = json!({
            "format": 1, "cluster": "", "incarnation": {"first_node": "", "since_millis": 0},
            "audit_records": 0, "compressed_fraction": 0.5, "tenants": [], "nodes": [], "buckets": [],
            "default_profile": layout.default_profile.as_str(),
            "profiles": [
                {"name": "cloud", "code": "1+1", "media": "object-store", "durability_target": target, "minimum_durability": target},
                {"name": "mirror", "code": "1+2", "durability_target": target, "minimum_durability": target},
            ],
        });
        let original = serde_json::from_value(original).expect("the description is valid");
        let plan = |profile: &str, size_bytes| {
            let content_bytes = BTreeMap::from([(Some(profile.to_owned()), size_bytes)]);
            StoragePlan::new(&layout, &original, &content_bytes)
        };
        assert_eq!(plan("mirror", 1_000).disks.needed_bytes, 1_500);
        let cloud = plan("cloud", 1_000);
        assert_eq!(cloud.disks.needed_bytes, 750);
        assert!(cloud.fits() && cloud.missing_profiles.len() == 1);
        assert!(!plan("cloud", 2 * cloud.disks.capacity_bytes).fits());
    }
}
