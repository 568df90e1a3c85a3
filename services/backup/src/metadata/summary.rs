//! The searchable attributes of a study, with which a recovered cluster lists it before it has the
//! content. Their size depends on the number of series, and not on that of the instances.

use std::collections::{BTreeMap, BTreeSet};

use pacsvault_client::dicom::PatientId;
use pacsvault_keys::{Keyring, keyring::split_by_level};
use pacsvault_model::{
    documents::CORRECTION,
    ids::{ObjectKey, ObjectScope, StudyItem, Uid},
    study_view::StudyView,
    wire::v1,
};
use serde::{Deserialize, Serialize};

use super::{Version, attributes_from_json, attributes_to_json, text, to_wall_millis};

/// The size of the attributes beyond which further groups are omitted, so that a study fits in a command.
const ATTRIBUTES_BYTES_MAX: usize = 256 << 10;

/// Instances of one series that have the same patient, study and series attributes.
#[derive(Clone, Serialize, Deserialize)]
pub struct InstanceGroup {
    #[serde(with = "text")]
    series: Uid,
    /// The number of current versions.
    instances: u64,
    size_bytes: u64,
    /// The time since which the oldest current version has had its patient.
    first_stored_millis: u64,
    /// Whether a rejection hides the instances.
    hidden: bool,
    /// The attributes, with the correction of the study applied.
    attributes: BTreeMap<String, String>,
}

/// Groups the instances among the `versions` of a study. `hidden` has the rejected SOP Instance UIDs.
pub(crate) fn summarize(versions: &[Version], hidden: &BTreeSet<String>) -> Vec<InstanceGroup> {
    let mut view = StudyView::default();
    let mut reassigned_millis = 0;
    let is_correction = |version: &&Version| version.current && version.media_type == CORRECTION;
    if let Some(correction) = versions.iter().find(is_correction) {
        view.correction = attributes_from_json(&correction.attributes);
        if PatientId::from_attributes(&view.correction).is_some() {
            reassigned_millis = to_wall_millis(correction.time).0;
        }
    }
    let mut groups = BTreeMap::<_, (u64, u64, u64)>::new();
    for version in versions {
        let Some((series, instance)) = version.key.series().zip(version.key.instance()) else {
            continue;
        };
        let corrected = view.corrected_attributes(&attributes_from_json(&version.attributes));
        let [study_level, series_level, _] = split_by_level(&version.key, &corrected);
        let attributes = attributes_to_json(&[study_level, series_level].concat());
        let key = (series, hidden.contains(instance.as_str()), attributes);
        let (instances, size_bytes, first_millis) = groups.entry(key).or_insert((0, 0, u64::MAX));
        if version.current {
            *instances += 1;
            *size_bytes += version.size_bytes;
            *first_millis = to_wall_millis(version.time).0.min(*first_millis);
        }
    }
    let mut total_bytes = 0;
    let mut summary = Vec::new();
    for ((series, hidden, attributes), (instances, size_bytes, first_millis)) in groups {
        total_bytes += attributes
            .values()
            .map(|value| value.len() + 8)
            .sum::<usize>();
        if total_bytes > ATTRIBUTES_BYTES_MAX {
            break;
        }
        summary.push(InstanceGroup {
            series: series.clone(),
            instances,
            size_bytes,
            first_stored_millis: if instances > 0 {
                first_millis.max(reassigned_millis)
            } else {
                0
            },
            hidden,
            attributes,
        });
    }
    summary
}

impl InstanceGroup {
    /// Returns the catalog record, or `None` if the group cannot belong to `study`.
    pub(crate) fn encrypt(
        &self,
        keyring: &Keyring,
        study: &ObjectScope,
    ) -> Option<v1::nearline_record::Group> {
        // Shared attributes are encrypted for their study, so the instance does not matter.
        let item = StudyItem::Instance {
            series: self.series.clone(),
            instance: self.series.clone(),
        };
        let key = ObjectKey::in_study(study.tenant.clone(), study.study()?.clone(), item);
        let [study_attributes, series_attributes] = keyring
            .encrypt_shared_attributes(&key, &attributes_from_json(&self.attributes))
            .ok()?;
        Some(v1::nearline_record::Group {
            series: self.series.to_string(),
            instances: self.instances,
            size_bytes: self.size_bytes,
            first_stored_millis: self.first_stored_millis,
            is_hidden: self.hidden,
            study_attributes,
            series_attributes,
        })
    }
}
