//! `README.txt` and `CORRECT.TXT`: for whoever finds a medium, perhaps when this program is gone.

use pacsvault_dicom::keyword;
use pacsvault_model::{catalog::command::Attribute, ids::Date};

use crate::Label;

/// What stands above the corrections.
pub const CORRECTED: &str = "\
CORRECTIONS: WHAT THESE IMAGES SAY IS WRONG

The files are as they were received. The archive has corrected them since, and the DICOMDIR has the
right values. A workstation shows what the files say. Correct them there before anybody uses them.
";

/// What was corrected of the images of a study.
pub fn corrections(study: &str, received: &[Attribute], right: &[Attribute]) -> String {
    let line = |right: &Attribute| {
        let wrong = received.iter().find(|it| it.tag == right.tag).map_or("", |it| &it.value);
        format!("  {}: the files say {wrong:?}, right is {:?}\n", keyword(right.tag), right.value)
    };
    format!("\nStudy {study}\n{}", right.iter().map(line).collect::<String>())
}

/// The guide to a medium of so many studies and stored files. `corrected` counts the kinds of corrected images.
pub fn guide(label: &Label, (studies, files): (usize, usize), corrected: usize) -> String {
    let Label { name, cluster, tenant, time } = label;
    let warning = match corrected {
        0 => "",
        _ => "\nWARNING: SOME IMAGES SAY WHAT IS WRONG, PERHAPS THE WRONG PATIENT. READ data/CORRECT.TXT FIRST.\n",
    };
    format!(
        "\
MEDICAL IMAGES, NOT ENCRYPTED

Medium   {name}
Written  {}
From     the pacsvault archive {cluster}, tenant {tenant}
Studies  {studies}
Files    {files}

Whoever has this medium can read the patients' data on it. Keep it locked away.
{warning}
To look at the images
  Open the file data/DICOMDIR with any DICOM program. The folder data is a DICOM file-set
  (DICOM PS3.10). The DICOMDIR beside this guide lists the same files, for programs that look only
  at the top of a disc. Documents and all else that is no DICOM are in data/OTHER.

To check that nothing is damaged
  This folder is a BagIt bag (RFC 8493). In it, run one of:
    sha256sum --quiet -c tagmanifest-sha256.txt manifest-sha256.txt
    bagit.py --validate .
    pacsvault media verify .
  Without a file bagit.txt the export was cut off, and the medium is not whole.

To check that it is what the archive wrote
  The archive's register has the SHA-256 of tagmanifest-sha256.txt. The folder receipts has a signed
  receipt for each file:
    pacsvault receipt verify RECEIPT --ca ca.pem
  ca.pem is the archive's certificate. Use your own copy if you have one: a forger would replace this.

To bring it back into an archive
    pacsvault import .

What is what
  contents.jsonl has one line for each file: its path here, and its name (key), version, size and
  BLAKE3 in the archive. The files are the stored bytes. An image that came without a file header
  got one in front; added_bytes says how long it is. A study too large for one medium goes on on the
  next. Each medium is whole in itself.
",
        Date(*time)
    )
}
