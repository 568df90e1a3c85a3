//! What is said of offline media.

use super::{Code, Told::Exit, UNTOUCHED};

pub(super) const CODES: &[Code] = &[
    Code {
        name: "PV-EXPORT-INCOMPLETE",
        title: "not all that was asked for is on media",
        told: &[Exit(1)],
        said_by: "command line",
        meaning: "Studies were left out, and each is named with the reason; or the rest did not fit. The media that were named are
                  whole and registered.",
        effect: UNTOUCHED,
        to_do: &[
            "A corrected study's files still say what was wrong. Send it through the DICOM gateway, which puts that right, or
             export it with `--as-received`.",
            "A study with images of another patient goes out only by `--study`, not by `--patient`.",
            "For what did not fit, give `--split`, with a size above that of the largest file.",
        ],
        not_to_do: &["Do not hand a medium that was written with `--as-received` to a clinic without saying what is wrong on it."],
    },
    Code {
        name: "PV-MEDIUM",
        title: "a medium is damaged, tampered with, or unknown",
        told: &[Exit(1)],
        said_by: "command line",
        meaning: "It is not as an export wrote it, its receipts are not proven by the cluster's CA, or the register does not know it.
                  Without `bagit.txt` it is somebody else's disc, or an export that was cut off.",
        effect: "An import stores nothing before all its checks have passed. A failed verification is noted in the register.",
        to_do: &[
            "Try another drive. If the vault still has the studies, export them anew and retire this medium.",
            "`pacsvault import DIR --study UID` takes the studies that are whole from a medium with damaged images.",
            "If the cluster had another CA when it was written, add `--trust OLD-CA.pem`.",
            "Somebody else's disc has nothing to be checked against: `pacsvault put DIR` stores its images.",
        ],
        not_to_do: &[
            "Do not trust the `ca.pem` on the medium: a forger brings their own.",
            "Do not destroy a medium that was tampered with: it is the evidence.",
        ],
    },
];
