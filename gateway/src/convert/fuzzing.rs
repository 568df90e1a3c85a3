//! The entry point through which `tests/fuzz` reaches the part of a conversion that runs outside
//! the sandbox.

use pacsvault_dicom::transfer_syntax::{EXPLICIT_LITTLE, JPEG_LS_LOSSLESS};
use pacsvault_model::catalog::command::Attribute;

use super::job::{Declared, FrameSelector, Job, Operation, RenderOptions};

const AVAILABLE_BYTES: u64 = 512 << 20;

/// Derives the limits of each kind of conversion from a file and its attributes in the catalog.
/// Returns whether a conversion could start.
///
/// # Panics
/// Panics if the limits of a conversion exceed the available memory.
pub fn plan(file: &[u8], attributes: &[Attribute]) -> bool {
    let declared = Declared::new(attributes, file);
    let frame = FrameSelector::InFile { frame: 0 };
    let operations = [
        Operation::Transcode {
            target_syntax: EXPLICIT_LITTLE.to_owned(),
        },
        Operation::Transcode {
            target_syntax: JPEG_LS_LOSSLESS.to_owned(),
        },
        Operation::Decode { frame },
        Operation::Compress { frame },
        Operation::Render {
            frame,
            options: RenderOptions::default(),
        },
    ];
    let mut is_accepted = false;
    for operation in operations {
        if let Ok(job) = Job::plan(operation, &declared, file.len() as u64, AVAILABLE_BYTES) {
            assert!(job.total_bytes() <= AVAILABLE_BYTES);
            is_accepted = true;
        }
    }
    is_accepted
}
