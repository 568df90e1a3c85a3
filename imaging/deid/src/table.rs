//! The rule for each attribute. `generate_table.py` writes the rules to `table.txt`.

use std::{collections::BTreeMap, str::FromStr, sync::LazyLock};

use pacsvault_dicom::{
    tags,
    vr::{self, VrCode},
};

/// The edition of PS3.15 Table E.1-1 from which the rules were generated.
pub const EDITION: &str = "2026c";

const TABLE: &str = include_str!("table.txt");

/// The endings of the keywords of descriptors. No name, address or identifier of a person has one.
const DESCRIPTOR_SUFFIXES: [&str; 9] = [
    "Description",
    "Label",
    "ProtocolName",
    "ROIName",
    "BeamName",
    "RTPlanName",
    "StructureSetName",
    "ImageComments",
    "ContrastBolusAgent",
];
/// The groups for the patient, clinical trials and the visit.
const PERSONAL_GROUPS: [u32; 3] = [0x0010, 0x0012, 0x0038];

static RULES: LazyLock<BTreeMap<u32, Rule>> =
    LazyLock::new(|| TABLE.lines().filter_map(parse_row).collect());

/// The information that is retained although the basic profile removes it (`SPEC: PS3.15 §E.3`).
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[allow(clippy::struct_excessive_bools, reason = "the options are independent")]
pub struct Options {
    /// Retains times, and shifts all dates of a patient by the same number of days.
    pub shifted_dates: bool,
    /// Retains attributes such as sex, age, size and weight.
    pub patient_characteristics: bool,
    /// Retains attributes such as serial numbers and station names.
    pub device_identity: bool,
    /// Retains the private acquisition parameters that the standard lists as safe.
    pub safe_private: bool,
}

/// A text attribute that a project can keep, because its purpose is not to identify a person.
#[derive(Debug, Clone, Copy)]
pub struct Descriptor {
    pub(crate) tag: u32,
    pub(crate) keyword: &'static str,
}

#[derive(Debug, thiserror::Error)]
#[error("only descriptive text can be kept, such as SeriesDescription, ProtocolName or ROIName")]
pub struct NotDescriptor;

impl FromStr for Descriptor {
    type Err = NotDescriptor;

    fn from_str(name: &str) -> Result<Self, NotDescriptor> {
        let tag = tags::parse(name).ok_or(NotDescriptor)?;
        let keyword = tags::keyword(tag).ok_or(NotDescriptor)?;
        let is_descriptor = DESCRIPTOR_SUFFIXES
            .iter()
            .any(|suffix| keyword.ends_with(suffix))
            && vr::is_affected_by_charset(tags::vr_of(tag))
            && !PERSONAL_GROUPS.contains(&(tag >> 16));
        is_descriptor
            .then_some(Self { tag, keyword })
            .ok_or(NotDescriptor)
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Action {
    Remove,
    Empty,
    Dummy,
    ReplaceUid,
    /// Keeps a UID that the standard defines, and replaces any other.
    KeepStandardUid,
    /// Keeps a valid value, or applies the rules to the items of a sequence.
    Keep,
}

#[derive(Debug, Clone, Copy)]
pub(crate) struct Rule {
    pub vr: VrCode,
    /// The second VR of an attribute that can have either of two.
    pub other_vr: Option<VrCode>,
    /// The maximum number of values.
    pub count_max: usize,
    /// The action without options.
    pub basic_action: Action,
    is_retained: fn(Options) -> bool,
}

impl Rule {
    pub fn keep(vr: VrCode, count_max: usize) -> Self {
        Self {
            vr,
            other_vr: None,
            count_max,
            basic_action: Action::Keep,
            is_retained: |_| false,
        }
    }

    /// Returns the rule for `tag`, or `None` if the attribute is removed.
    pub fn find(tag: u32, options: Options) -> Option<Self> {
        let rule = *RULES.get(&tag)?;
        (rule.action(options) != Action::Remove).then_some(rule)
    }

    pub fn action(self, options: Options) -> Action {
        if (self.is_retained)(options) {
            Action::Keep
        } else {
            self.basic_action
        }
    }
}

fn parse_row(line: &str) -> Option<(u32, Rule)> {
    let columns: Vec<&str> = line.split_ascii_whitespace().collect();
    let [tag, vrs, count_max, _, action, option, _] = columns[..] else {
        return None;
    };
    let basic_action = match action {
        "remove" => Action::Remove,
        "empty" => Action::Empty,
        "dummy" => Action::Dummy,
        "uid" => Action::ReplaceUid,
        "class" => Action::KeepStandardUid,
        "keep" => Action::Keep,
        _ => return None,
    };
    let is_retained: fn(Options) -> bool = match option {
        "dates" => |options| options.shifted_dates,
        "patient" => |options| options.patient_characteristics,
        "device" => |options| options.device_identity,
        "-" => |_| false,
        _ => return None,
    };
    let mut vrs = vrs
        .split('/')
        .filter_map(|vr| VrCode::try_from(vr.as_bytes()).ok());
    let rule = Rule {
        vr: vrs.next()?,
        other_vr: vrs.next(),
        count_max: count_max.parse().unwrap_or(usize::MAX),
        basic_action,
        is_retained,
    };
    Some((u32::from_str_radix(tag, 16).ok()?, rule))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_row_of_the_stated_edition_is_loaded() {
        assert!(TABLE.contains(&format!("edition {EDITION}.")));
        let rows = TABLE.lines().filter(|line| !line.starts_with('#'));
        assert_eq!(RULES.len(), rows.count());
    }
}
