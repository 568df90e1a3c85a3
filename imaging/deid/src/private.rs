//! The private attributes that are safe to retain (`SPEC: PS3.15 §E.3.10`), or that converters need.
//!
//! A private tag has a meaning only together with the creator that has reserved its block in the
//! same data set or item (`SPEC: PS3.5 §7.8.1`).

use std::{collections::BTreeMap, sync::LazyLock};

use crate::{table::Rule, values};

/// The maximum length of a private creator, and of the value of any known private attribute.
pub(crate) const PRIVATE_BYTES_MAX: usize = 64;
const BLOCK_MASK: u32 = 0xff00;

const TABLE: &str = include_str!("private.txt");

static ROWS: LazyLock<Vec<Row>> = LazyLock::new(|| TABLE.lines().filter_map(parse_row).collect());

/// The known creators of one data set or item, by the first tag of their blocks.
#[derive(Default)]
pub(crate) struct PrivateBlocks(BTreeMap<u32, &'static str>);

#[derive(Clone, Copy, Default)]
pub(crate) struct PrivateElement {
    /// The rule with the Retain Safe Private Option.
    pub rule: Option<Rule>,
    /// The information that is lost if the element is removed.
    pub loss: Option<&'static str>,
}

struct Row {
    tag: u32,
    creator: &'static str,
    element: PrivateElement,
}

impl PrivateBlocks {
    /// Identifies the next private element. Returns `None` if it is unknown.
    pub fn identify(&mut self, tag: u32, value: &[u8]) -> Option<PrivateElement> {
        let group = tag & 0xffff_0000;
        if (0x10..=0xff).contains(&(tag - group)) {
            let row = ROWS.iter().find(|row| {
                row.tag & !0xff == group && row.creator.as_bytes() == values::trim(value)
            })?;
            self.0.insert(group | ((tag - group) << 8), row.creator);
            return Some(PrivateElement {
                rule: Some(Rule::keep(*b"LO", 1)),
                loss: None,
            });
        }
        let creator = *self.0.get(&(tag & !0xff))?;
        let mut element = ROWS
            .iter()
            .find(|row| row.tag == tag & !BLOCK_MASK && row.creator == creator)?
            .element;
        // Devices write zeros, in binary or as text, into the images to which a parameter does not apply.
        if value.iter().all(|byte| b"\0 0.".contains(byte)) {
            element.loss = None;
        }
        Some(element)
    }
}

fn parse_row(line: &'static str) -> Option<Row> {
    let columns = Vec::from_iter(line.splitn(6, ' '));
    let [tag, vr, count_max, action, loss, creator] = columns[..] else {
        return None;
    };
    let rule = Rule::keep(vr.as_bytes().try_into().ok()?, count_max.parse().ok()?);
    Some(Row {
        tag: u32::from_str_radix(tag, 16).ok()?,
        creator,
        element: PrivateElement {
            rule: (action == "keep").then_some(rule),
            loss: (loss != "-").then_some(loss),
        },
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_private_row_is_loaded() {
        let rows = TABLE.lines().filter(|line| !line.starts_with('#'));
        assert_eq!(ROWS.len(), rows.count());
    }
}
