//! Opens restored files with a third-party DICOM reader.
//!
//! **Invariants.** Only the SOP Instance UIDs in the output of the reader are examined. The output is never passed on,
//! because it can contain PHI.

use std::{
    path::Path,
    process::{Command, Stdio},
};

use pacsvault_model::ids::Uid;

/// Files for one call: far within what a command line takes.
const FILES_AT_ONCE: usize = 200;
/// Prints what `dcmdump` is asked for. Long values stay on the disk.
const PYDICOM: &str = "import sys, pydicom
for path in sys.argv[1:]:
    print('[%s]' % pydicom.dcmread(path, force=True, defer_size='1 MB').SOPInstanceUID)";

/// A program, and its arguments before the files.
#[derive(Debug, Clone, Copy)]
pub struct Reader {
    /// The name of the software.
    pub name: &'static str,
    program: &'static str,
    arguments: &'static [&'static str],
}

impl Reader {
    /// Returns DCMTK if it is installed, or else pydicom.
    pub fn find() -> Option<Self> {
        let arguments = &["--quiet", "--load-short", "--print-all", "--no-uid-names", "--search", "0008,0018"];
        if said(Command::new("dcmdump").arg("--version")).is_some() {
            return Some(Self { name: "DCMTK", program: "dcmdump", arguments });
        }
        // Isolated: no module is taken from the folder that this was started in.
        let pydicom = Self { name: "pydicom", program: "python3", arguments: &["-I", "-c", PYDICOM] };
        if pydicom.opens(&[]) {
            return Some(pydicom);
        }
        None
    }

    /// Those of `images` that it cannot open, or in which it does not find their UID.
    pub(super) fn refused<'a>(&self, images: &[(&Path, &'a Uid)]) -> Vec<&'a Uid> {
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
