//! Finds a patient's studies through the pseudonyms in the catalog.

use pacsvault_catalog::retention;
use pacsvault_dicom::patient_label;
use pacsvault_model::{
    catalog::{
        command::Attribute,
        retention::{PSEUDONYM_ID_BYTES, Pseudonym},
    },
    ids::{Extent, Tenant},
    wire::Invalid,
};
use pacsvault_ports::peer::{Class, ErrorCode, RequestError};

use crate::{error::Error, local::LocalNode};

/// The patient who is called so, and their studies.
pub fn find(node: &LocalNode, tenant: &Tenant, label: &str) -> Result<(Pseudonym, Vec<Extent>), Error> {
    let exact = node.parts.keys.to_read()?.pseudonym(tenant, label);
    let known = if label.contains('@') { &exact[..] } else { &exact[..PSEUDONYM_ID_BYTES] };
    let (mut patients, studies): (Vec<_>, Vec<_>) =
        retention::studies_of(node.view()?.as_ref(), tenant, known)?.into_iter().unzip();
    patients.dedup();
    match patients[..] {
        [patient] => Ok((patient, studies)),
        [] => Err(RequestError::new(
            Class::NotFound,
            ErrorCode::NotFound,
            format!("no study found for this patient in tenant {tenant}"),
        )
        .into()),
        _ => Err(Invalid::new(
            "patient",
            "the ID is used by more than one issuer; specify ID@ISSUER, or ID@ for the patient without an issuer",
        )
        .into()),
    }
}

/// Some study of the patient whom a row of a search describes.
pub fn study_of_row(node: &LocalNode, tenant: &Tenant, row: &[Attribute]) -> Result<Option<Extent>, Error> {
    let patient = node.parts.keys.to_read()?.pseudonym(tenant, &patient_label(row));
    Ok(retention::studies_of(node.view()?.as_ref(), tenant, &patient)?.pop().map(|(_, study)| study))
}
