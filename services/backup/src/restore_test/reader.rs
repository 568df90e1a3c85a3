//! Opens restored files with a third-party DICOM reader.
//!
//! # Invariants
//!
//! Only the SOP Instance UIDs in the output of the reader are examined. The output is never logged
//! or returned, because it can contain PHI.

use std::{
    path::Path,
    process::{Command, Stdio},
};

use pacsvault_model::ids::Uid;

/// The number of files per invocation, well below the command-line length limit.
const FILES_PER_INVOCATION: usize = 200;
/// Prints each SOP Instance UID in the same bracketed form as `dcmdump`. Large values are not
/// loaded.
const PYDICOM_SCRIPT: &str = "import sys, pydicom
for path in sys.argv[1:]:
    print('[%s]' % pydicom.dcmread(path, force=True, defer_size='1 MB').SOPInstanceUID)";

/// An external DICOM reader, and the arguments that precede the file names.
#[derive(Debug, Clone, Copy)]
pub struct Reader {
    /// The name of the software.
    pub name: &'static str,
    program: &'static str,
    arguments: &'static [&'static str],
}

impl Reader {
    /// Returns DCMTK if it is installed, otherwise pydicom, or `None` if neither is installed.
    pub fn find() -> Option<Self> {
        let arguments = &[
            "--quiet",
            "--load-short",
            "--print-all",
            "--no-uid-names",
            "--search",
            "0008,0018",
        ];
        if capture_stdout(Command::new("dcmdump").arg("--version")).is_some() {
            return Some(Self {
                name: "DCMTK",
                program: "dcmdump",
                arguments,
            });
        }
        // `-I` (isolated mode) prevents Python from importing modules from the current directory.
        let pydicom = Self {
            name: "pydicom",
            program: "python3",
            arguments: &["-I", "-c", PYDICOM_SCRIPT],
        };
        if pydicom.can_open(&[]) {
            return Some(pydicom);
        }
        None
    }

    /// Returns the UIDs of the `instances` that the reader cannot open, or in which it does not
    /// find the expected UID. A batch that fails is retried one file at a time.
    pub(super) fn find_unreadable<'a>(&self, instances: &[(&Path, &'a Uid)]) -> Vec<&'a Uid> {
        let in_failed_batches = instances
            .chunks(FILES_PER_INVOCATION)
            .filter(|batch| !self.can_open(batch))
            .flatten();
        in_failed_batches
            .filter(|instance| !self.can_open(&[**instance]))
            .map(|(_, uid)| *uid)
            .collect()
    }

    fn can_open(&self, instances: &[(&Path, &Uid)]) -> bool {
        let stdout = capture_stdout(
            Command::new(self.program)
                .args(self.arguments)
                .args(instances.iter().map(|(path, _)| path)),
        );
        stdout.is_some_and(|text| {
            instances
                .iter()
                .all(|(_, uid)| text.contains(&format!("[{uid}]")))
        })
    }
}

/// Runs `command` and returns its standard output if it succeeds. Environment variables that can
/// contain credentials are removed.
fn capture_stdout(command: &mut Command) -> Option<String> {
    let is_sensitive = |name: &str| {
        ["RESTIC_", "AWS_", "PACSVAULT_"]
            .iter()
            .any(|prefix| name.starts_with(prefix))
    };
    for (name, _) in std::env::vars_os().filter(|(name, _)| name.to_str().is_some_and(is_sensitive))
    {
        command.env_remove(name);
    }
    let output = command
        .stdin(Stdio::null())
        .stderr(Stdio::null())
        .output()
        .ok()?;
    output
        .status
        .success()
        .then(|| String::from_utf8_lossy(&output.stdout).into_owned())
}
