//! Formats and encrypts the terms of a search for its audit record.

use pacsvault_catalog::search_terms::indexed_studies;
use pacsvault_dicom::keyword;
use pacsvault_model::{
    catalog::{
        audit::{SEARCH_TERMS_BYTES_MAX, SearchTerms},
        command::Attribute,
    },
    ids::{Digest, ObjectScope, Tenant},
};
use pacsvault_ports::peer::{Find, FindLevel};

use crate::{error::Error, local::LocalNode};

/// The maximum length of one recorded value in bytes, so that a long value cannot displace the
/// other terms.
const VALUE_BYTES_MAX: usize = 256;
/// The DICOM group of the patient attributes.
const PATIENT_GROUP: u32 = 0x0010;
/// Marks the place at which text was truncated.
const ELLIPSIS: &str = "...";

/// Returns the terms of a search as text, such as `study PatientName="Doe*"`.
pub fn describe(find: &Find) -> String {
    let level = match find.level {
        FindLevel::Patient => "patient",
        FindLevel::Study => "study",
        FindLevel::Series => "series",
        FindLevel::Instance => "instance",
    };
    let fuzzy = if find.fuzzy { " fuzzy" } else { "" };
    truncate(
        &format!("{level}{fuzzy}{}", describe_filters(&find.filters)),
        SEARCH_TERMS_BYTES_MAX,
    )
}

/// Encrypts the result of [`describe`] for a search in `tenant` that disclosed `scopes`.
pub fn encrypt(
    node: &LocalNode,
    tenant: &Tenant,
    terms: &str,
    scopes: &[ObjectScope],
) -> Result<SearchTerms, Error> {
    let env = &node.parts.env;
    let secret = node
        .search_secret
        .0
        .get_or_init(|| std::array::from_fn(|_| env.random()));
    // A repetition that returns other studies needs its own record, because the terms must then be
    // erased with those studies.
    let mut identity = Vec::from_iter(secret.iter().flat_map(|word| word.to_be_bytes()));
    identity.extend(terms.bytes());
    for study in indexed_studies(scopes) {
        identity.push(0);
        identity.extend(study.to_string().bytes());
    }
    let random_bits = u128::from(env.random()) << 64 | u128::from(env.random());
    let keyring = node.parts.keys.for_read()?;
    Ok(SearchTerms {
        encrypted: keyring.encrypt_reason(tenant, terms, random_bits.to_be_bytes())?,
        fingerprint: Digest::of(&identity),
    })
}

/// Formats the filters that restrict the result. Patient attributes come first, so that they are
/// the last to be truncated.
fn describe_filters(filters: &[Attribute]) -> String {
    let mut filters: Vec<&Attribute> = filters
        .iter()
        .filter(|filter| !filter.value.trim_matches(['*', ' ']).is_empty())
        .collect();
    filters.sort_by_key(|filter| (filter.tag >> 16 != PATIENT_GROUP, filter.tag));
    let mut text = String::new();
    for filter in filters {
        if text.len() > SEARCH_TERMS_BYTES_MAX {
            break;
        }
        let value = truncate(&filter.value, VALUE_BYTES_MAX);
        // The debug format quotes the value and escapes control characters.
        let term = format!(" {}={value:?}", keyword(filter.tag));
        text.push_str(&term);
    }
    text
}

fn truncate(text: &str, bytes_max: usize) -> String {
    if text.len() <= bytes_max {
        return text.to_owned();
    }
    let end = (0..=bytes_max - ELLIPSIS.len())
        .rfind(|end| text.is_char_boundary(*end))
        .unwrap_or(0);
    format!("{}{ELLIPSIS}", &text[..end])
}

#[cfg(test)]
mod tests {
    use pacsvault_dicom::tags;

    use super::*;

    /// A user pads a search with long values, so that the name is cut from the record.
    #[test]
    fn padding_does_not_displace_the_patient() {
        let filter = |tag, value: &str| Attribute {
            tag,
            value: value.to_owned(),
        };
        let mut filters = vec![filter(tags::STUDY_INSTANCE_UID, &"é".repeat(5_000)); 100];
        filters.push(filter(tags::PATIENT_ID, "*"));
        filters.push(filter(tags::PATIENT_NAME, "Doe^\"J\n"));
        let text = truncate(&describe_filters(&filters), SEARCH_TERMS_BYTES_MAX);
        assert!(text.starts_with(r#" PatientName="Doe^\"J\n" "#), "{text}");
        assert!(text.len() <= SEARCH_TERMS_BYTES_MAX && text.ends_with(ELLIPSIS));
    }
}
