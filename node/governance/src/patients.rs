//! Finds a patient's studies through the pseudonyms in the catalog. A pseudonym is derived with a
//! secret key from the patient ID and its issuer, so the catalog can index patients without storing
//! their IDs.

use pacsvault_catalog::retention;
use pacsvault_dicom::patient_label;
use pacsvault_model::{
    catalog::{
        command::Attribute,
        retention::{PSEUDONYM_ID_BYTES, Pseudonym},
    },
    ids::{ObjectScope, Tenant},
    wire::InvalidField,
};
use pacsvault_ports::peer::{Class, ErrorCode, RequestError};

use crate::{error::Error, local::LocalNode};

/// Returns the pseudonym and the studies of the patient identified by `label`, which is `ID` or
/// `ID@ISSUER`. Fails unless exactly one patient matches.
pub fn find(
    node: &LocalNode,
    tenant: &Tenant,
    label: &str,
) -> Result<(Pseudonym, Vec<ObjectScope>), Error> {
    let pseudonym = node.parts.keys.for_read()?.pseudonym(tenant, label)?;
    let prefix = if label.contains('@') {
        &pseudonym[..]
    } else {
        &pseudonym[..PSEUDONYM_ID_BYTES]
    };
    let (mut patients, studies): (Vec<_>, Vec<_>) =
        retention::patient_studies(node.view()?.as_ref(), tenant, prefix)?
            .into_iter()
            .unzip();
    patients.dedup();
    match patients[..] {
        [patient] => Ok((patient, studies)),
        [] => Err(RequestError::new(
            Class::NotFound,
            ErrorCode::NotFound,
            format!("no study found for this patient in tenant {tenant}"),
        )
        .into()),
        _ => Err(InvalidField::new(
            "patient",
            "the ID is used by more than one issuer; specify ID@ISSUER, or ID@ for the patient \
             without an issuer",
        )
        .into()),
    }
}

/// Returns one study of the patient whom a search result row describes.
pub fn study_of_row(
    node: &LocalNode,
    tenant: &Tenant,
    row: &[Attribute],
) -> Result<Option<ObjectScope>, Error> {
    let patient = node
        .parts
        .keys
        .for_read()?
        .pseudonym(tenant, &patient_label(row))?;
    Ok(
        retention::patient_studies(node.view()?.as_ref(), tenant, &patient)?
            .pop()
            .map(|(_, study)| study),
    )
}
