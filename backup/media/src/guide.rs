//! `README.txt` and `CORRECT.TXT`: for whoever finds a medium, perhaps when this program is gone.

use pacsvault_dicom::keyword;
use pacsvault_model::{catalog::command::Attribute, ids::Date};

use crate::bag::Label;

/// What stands above the corrections.
pub const CORRECTED: &str = "\
CORRECTION NOTICE: SOME IMAGES ON THIS MEDIUM CONTAIN INCORRECT DATA

The studies below were corrected in the archive after it received them. The DICOMDIR has the correct
values, but the image files are unmodified, so a workstation displays the incorrect values. Apply
these corrections in the receiving system before anyone uses the images.
";

/// What was corrected of the images of a study.
pub fn corrections(study: &str, received: &[Attribute], right: &[Attribute]) -> String {
    let line = |right: &Attribute| {
        let wrong = received.iter().find(|it| it.tag == right.tag).map_or("", |it| &it.value);
        format!("  {}: the files contain {wrong:?}; the correct value is {:?}\n", keyword(right.tag), right.value)
    };
    format!("\nStudy {study}\n{}", right.iter().map(line).collect::<String>())
}

/// The guide to a medium of so many studies and stored files. `corrected` counts the kinds of corrected images.
pub fn guide(label: &Label, (studies, files): (usize, usize), corrected: usize) -> String {
    let Label { name, cluster, tenant, time } = label;
    let warning = match corrected {
        0 => "",
        _ => {
            "\nWARNING: SOME IMAGES CONTAIN INCORRECT DATA AND MAY IDENTIFY THE WRONG PATIENT.\nREAD data/CORRECT.TXT \
             BEFORE YOU USE THEM.\n"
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
    pacsvault media verify .
  If bagit.txt is missing, the export did not finish successfully. Do not rely on the medium.

Checking authenticity
  The cluster's media inventory records the SHA-256 digest of tagmanifest-sha256.txt. The receipts
  directory contains a signed receipt for each exported file. To verify a receipt, run:
    pacsvault receipt verify RECEIPT --ca ca.pem
  ca.pem is the cluster's CA certificate. Use your own copy if you have one, because an attacker
  who modifies the medium can also replace this file.

Importing the medium into a pacsvault cluster
    pacsvault media import .

File index
  contents.jsonl has one line for each exported file. It gives the path on this medium, and the
  key, version, size and BLAKE3 digest of the object in the cluster. Files contain the bytes that
  were stored. If an image was received without a DICOM file header, the export added one, and
  added_bytes is its length. A study that is too large for one medium continues on the next.
  Each medium can be read and verified on its own.
",
        Date(*time)
    )
}
