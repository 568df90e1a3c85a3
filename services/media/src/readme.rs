//! Generates `README.txt` and `CORRECT.TXT`, which explain a medium to a reader who may not have
//! pacsvault.

use pacsvault_dicom::keyword;
use pacsvault_model::{catalog::command::Attribute, ids::Date};

use crate::bag::Label;

/// The header of `CORRECT.TXT`.
pub const CORRECTION_NOTICE: &str = "\
CORRECTION NOTICE: SOME IMAGES ON THIS MEDIUM CONTAIN INCORRECT DATA

The studies below, or their patients, were corrected in the archive after it received them. The
DICOMDIR has the correct values, but the image files are unmodified, so a workstation displays the
incorrect values. Apply these corrections in the receiving system before anyone uses the images.
";

/// Returns the section of `CORRECT.TXT` that lists the received and the corrected values of a
/// study.
pub fn correction_text(study: &str, received: &[Attribute], corrections: &[Attribute]) -> String {
    let line = |correction: &Attribute| {
        let received_value = received
            .iter()
            .find(|attribute| attribute.tag == correction.tag)
            .map_or("", |attribute| &attribute.value);
        format!(
            "  {}: the files contain {received_value:?}; the correct value is {:?}\n",
            keyword(correction.tag),
            correction.value
        )
    };
    format!(
        "\nStudy {study}\n{}",
        corrections.iter().map(line).collect::<String>()
    )
}

/// Returns `README.txt` for a medium with the given numbers of studies and exported files.
/// `correction_count` is the number of sections in `CORRECT.TXT`.
pub fn readme_text(label: &Label, studies: usize, files: usize, correction_count: usize) -> String {
    let Label {
        name,
        cluster,
        tenant,
        time,
    } = label;
    let warning = match correction_count {
        0 => "",
        _ => {
            "\nWARNING: SOME IMAGES CONTAIN INCORRECT DATA AND MAY IDENTIFY THE WRONG \
             PATIENT.\nREAD data/CORRECT.TXT BEFORE YOU USE THEM.\n"
        }
    };
    format!(
        "\
MEDICAL IMAGES (NOT ENCRYPTED)

Medium:   {name}
Created:  {}
Source:   pacsvault cluster {cluster}, tenant {tenant}
Studies:  {studies}
Files:    {files}

Anyone who has this medium can read the patient data on it. Store it securely.
{warning}
Viewing the images
  Open data/DICOMDIR in any DICOM viewer. The data directory is a DICOM file-set (DICOM PS3.10).
  The DICOMDIR next to this README lists the same files, for viewers that only look in the root
  directory of a disc. Documents and other non-DICOM files are in data/OTHER.

Checking for corruption
  This directory is a BagIt bag (RFC 8493). Run one of these commands in it:
    sha256sum --quiet -c tagmanifest-sha256.txt manifest-sha256.txt
    bagit.py --validate .
    pacsvault exchange media verify .
  If bagit.txt is missing, the export did not finish successfully. Do not rely on the medium.

Checking authenticity
  The cluster's media inventory records the SHA-256 digest of tagmanifest-sha256.txt. The receipts
  directory contains a signed receipt for each exported file. To verify a receipt, run:
    pacsvault object receipt verify RECEIPT --ca ca.pem
  ca.pem is the cluster's CA certificate. Use your own copy if you have one, because an attacker
  who modifies the medium can also replace this file.

Importing the medium into a pacsvault cluster
    pacsvault exchange media import .

File index
  contents.jsonl has one line for each exported file. It gives the path on this medium, and the
  key, version, size and BLAKE3 digest of the object. Files contain the bytes that were stored,
  unless their line has the field edited_from. Those files have corrected patient or study data,
  and their receipts describe the stored object instead of the file.
  If an image was received without a DICOM file header, the export added one, and added_bytes is
  its length. A study that is too large for one medium continues on the next.
  Each medium can be read and verified on its own.
",
        Date(*time)
    )
}
