//! The inventory of the stored DICOM formats.

use std::{collections::BTreeMap, pin::pin};

use futures::{Stream, TryStreamExt, stream};
use pacsvault_dicom::{
    attribute_value,
    date_time::{format_date, parse_date},
    sop_class, tags, transfer_syntax,
};
use pacsvault_model::{
    catalog::{CommittedVersion, command::Attribute},
    ids::{Collection, Uid},
};
use pacsvault_ports::peer::{Class, ErrorCode, ListScope, RequestError};

use crate::{Client, listing::list_all};

/// The prefix of every UID that the DICOM standard defines.
const DICOM_ROOT: &str = "1.2.840.10008.";
/// The gateway decodes this transfer syntax only with 8 bits per sample.
const JPEG_EXTENDED: &str = "1.2.840.10008.1.2.4.51";
const CONCURRENT_LISTINGS: usize = 8;
/// Further formats are counted together as unknown. A writer can invent any number of formats.
const FORMATS_MAX: usize = 100_000;

/// One row of the inventory. A UID that the instances do not state is empty.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Format {
    pub sop_class: String,
    pub transfer_syntax: String,
    /// The year of the Study Date as it was received, if that is valid.
    pub year: Option<u16>,
    /// Whether the gateway has a decoder for the transfer syntax and the size of the samples.
    pub is_decodable: bool,
}

/// The instances that have one [`Format`].
#[derive(Debug, Clone, Copy, Default)]
pub struct Totals {
    pub instances: u64,
    pub size_bytes: u64,
}

/// A reason why future software may be unable to read a format.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Risk {
    RetiredClass,
    PrivateClass,
    /// The SOP class is missing, or has a standard UID that this release does not list.
    UnknownClass,
    RetiredSyntax,
    PrivateSyntax,
    Undecodable,
}

impl Risk {
    pub fn name(self) -> &'static str {
        match self {
            Self::RetiredClass => "retired-class",
            Self::PrivateClass => "private-class",
            Self::UnknownClass => "unknown-class",
            Self::RetiredSyntax => "retired-syntax",
            Self::PrivateSyntax => "private-syntax",
            Self::Undecodable => "undecodable",
        }
    }
}

impl Format {
    fn of(attributes: &[Attribute]) -> Self {
        let date = parse_date(attribute_value(attributes, tags::STUDY_DATE));
        let syntax = attribute_value(attributes, tags::TRANSFER_SYNTAX_UID);
        let is_12_bit_jpeg =
            syntax == JPEG_EXTENDED && attribute_value(attributes, tags::BITS_ALLOCATED) == "16";
        Self {
            sop_class: attribute_value(attributes, tags::SOP_CLASS_UID).to_owned(),
            transfer_syntax: syntax.to_owned(),
            year: date.and_then(|date| format_date(date).get(..4)?.parse().ok()),
            is_decodable: transfer_syntax::is_decodable(syntax) && !is_12_bit_jpeg,
        }
    }

    pub fn sop_class_name(&self) -> Option<&'static str> {
        let mut classes = sop_class::STORAGE.iter().chain(&sop_class::RETIRED);
        classes
            .find(|(uid, _)| *uid == self.sop_class)
            .map(|(_, name)| *name)
    }

    pub fn transfer_syntax_name(&self) -> Option<&'static str> {
        transfer_syntax::lookup(&self.transfer_syntax).map(|syntax| syntax.name)
    }

    pub fn risks(&self) -> Vec<Risk> {
        let is_private = |uid: &str| !uid.is_empty() && !uid.starts_with(DICOM_ROOT);
        let mut risks = Vec::new();
        if sop_class::RETIRED
            .iter()
            .any(|(uid, _)| *uid == self.sop_class)
        {
            risks.push(Risk::RetiredClass);
        } else if is_private(&self.sop_class) {
            risks.push(Risk::PrivateClass);
        } else if self.sop_class_name().is_none() {
            risks.push(Risk::UnknownClass);
        }
        if transfer_syntax::is_retired(&self.transfer_syntax) {
            risks.push(Risk::RetiredSyntax);
        } else if is_private(&self.transfer_syntax) {
            risks.push(Risk::PrivateSyntax);
        }
        if !self.is_decodable {
            risks.push(Risk::Undecodable);
        }
        risks
    }
}

/// Counts the instances of the client's tenant by format. Only the catalog is read.
///
/// # Errors
/// Fails if the caller lacks read access, or if the attributes cannot be decrypted.
pub async fn inventory(client: &Client) -> Result<BTreeMap<Format, Totals>, RequestError> {
    let mut inventory = BTreeMap::<Format, Totals>::new();
    let listings = studies(client).map_ok(|study| list_instances(client, study));
    let mut listings = pin!(listings.try_buffer_unordered(CONCURRENT_LISTINGS));
    while let Some(instances) = listings.try_next().await? {
        for instance in instances {
            let mut format = Format::of(instance.attributes());
            if inventory.len() >= FORMATS_MAX && !inventory.contains_key(&format) {
                format = Format::default();
            }
            let totals = inventory.entry(format).or_default();
            totals.instances += 1;
            totals.size_bytes += instance.commit.size_bytes;
        }
    }
    Ok(inventory)
}

/// Lists the studies of the client's tenant, one page at a time.
pub fn studies(client: &Client) -> impl Stream<Item = Result<Uid, RequestError>> {
    let pages = stream::try_unfold(Some(Vec::new()), move |token: Option<Vec<u8>>| async move {
        let Some(token) = token else {
            return Ok::<_, RequestError>(None);
        };
        let page = client.list(ListScope::Studies, token).await?;
        let mut uids: Vec<Result<Uid, RequestError>> = Vec::new();
        for row in page.collections {
            if let Collection::Study(uid) = row.collection {
                uids.push(Ok(uid));
            }
        }
        let next_token = Some(page.next_page_token).filter(|token| !token.is_empty());
        Ok(Some((stream::iter(uids), next_token)))
    });
    pages.try_flatten()
}

/// Lists the current versions of the instances of a study, including rejected instances.
async fn list_instances(
    client: &Client,
    study: Uid,
) -> Result<Vec<CommittedVersion>, RequestError> {
    let mut versions = list_all(client, &ListScope::Study(study)).await?.versions;
    versions.retain(|version| version.commit.key.is_instance());
    if let Some(version) = versions.iter().find(|version| version.details.is_none()) {
        let message = format!(
            "cannot determine the format of {}: its attributes cannot be decrypted; check the \
             keyring",
            version.commit.key
        );
        return Err(RequestError::new(
            Class::Reject,
            ErrorCode::KeysUnavailable,
            message,
        ));
    }
    Ok(versions)
}
