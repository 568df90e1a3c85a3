//! The rule for each attribute. `generate_table.py` writes the rules to `table.txt`.

use std::{collections::BTreeMap, sync::LazyLock};

use pacsvault_dicom::vr::VrCode;

/// The edition of PS3.15 Table E.1-1 from which the rules were generated.
pub const EDITION: &str = "2026c";

const TABLE: &str = include_str!("table.txt");

static RULES: LazyLock<BTreeMap<u32, Rule>> =
    LazyLock::new(|| TABLE.lines().filter_map(parse_row).collect());

/// The information that is retained although the basic profile removes it (`SPEC: PS3.15 §E.3`).
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Options {
    /// Retains times, and shifts all dates of a patient by the same number of days.
    pub shifted_dates: bool,
    /// Retains attributes such as sex, age, size and weight.
    pub patient_characteristics: bool,
    /// Retains attributes such as serial numbers and station names.
    pub device_identity: bool,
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
