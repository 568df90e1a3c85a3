//! A reader of DICOM files that nobody here wrote.
//!
//! **Invariants.** Of what it prints only SOP Instance UIDs are looked at, and nothing is passed on: it may tell patients.

use std::{
    path::Path,
    process::{Command, Stdio},
};

use pacsvault_model::ids::Uid;
use pacsvault_ports::peer::ErrorCode;

use crate::failure::Failure;

/// Files for one call: far within what a command line takes.
const FILES_AT_ONCE: usize = 200;
/// Prints what `dcmdump` is asked for. Long values stay on the disk.
const PYDICOM: &str = "import sys, pydicom
for path in sys.argv[1:]:
    print('[%s]' % pydicom.dcmread(path, force=True, defer_size='1 MB').SOPInstanceUID)";

/// A program, and its arguments before the files.
#[derive(Debug, Clone, Copy)]
pub struct Reader {
    /// What people call it.
    pub name: &'static str,
    program: &'static str,
    arguments: &'static [&'static str],
}

impl Reader {
    /// DCMTK, else pydicom.
    pub fn find() -> Result<Self, Failure> {
        let arguments = &["--quiet", "--load-short", "--print-all", "--no-uid-names", "--search", "0008,0018"];
        if said(Command::new("dcmdump").arg("--version")).is_some() {
            return Ok(Self { name: "DCMTK", program: "dcmdump", arguments });
        }
        // Isolated: no module is taken from the folder that this was started in.
        let pydicom = Self { name: "pydicom", program: "python3", arguments: &["-I", "-c", PYDICOM] };
        if pydicom.opens(&[]) {
            return Ok(pydicom);
        }
        Err(Failure::failed(
            ErrorCode::RestoreTestFailed,
            "cannot run the restore test: neither dcmdump nor python3 with pydicom is installed",
        )
        .hint("install DCMTK, for example with `apt-get install dcmtk`"))
    }

    /// Those of `images` that it cannot open, or in which it does not find their UID.
    pub fn refused<'a>(&self, images: &[(&Path, &'a Uid)]) -> Vec<&'a Uid> {
        let doubtful = images.chunks(FILES_AT_ONCE).filter(|some| !self.opens(some)).flatten();
        doubtful.filter(|image| !self.opens(&[**image])).map(|(_, uid)| *uid).collect()
    }

    fn opens(&self, images: &[(&Path, &Uid)]) -> bool {
        let said = said(Command::new(self.program).args(self.arguments).args(images.iter().map(|(path, _)| path)));
        said.is_some_and(|text| images.iter().all(|(_, uid)| text.contains(&format!("[{uid}]"))))
    }
}

/// What a program prints, if it ends well. It gets none of our secrets.
fn said(command: &mut Command) -> Option<String> {
    let is_ours = |name: &str| ["RESTIC_", "AWS_", "PACSVAULT_"].iter().any(|start| name.starts_with(start));
    for (name, _) in std::env::vars_os().filter(|(name, _)| name.to_str().is_some_and(is_ours)) {
        command.env_remove(name);
    }
    let output = command.stdin(Stdio::null()).stderr(Stdio::null()).output().ok()?;
    output.status.success().then(|| String::from_utf8_lossy(&output.stdout).into_owned())
}
