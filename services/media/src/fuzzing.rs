//! The entry point through which `tests/fuzz` reaches the private parsers of this crate.

use std::{fs, io, path::Path};

use crate::{
    bag::{BAG_INFO, Label, MANIFEST, read_manifest},
    contents::Entry,
    untrusted_dir::UntrustedDir,
};

/// Parses `input` as a manifest, as a label and as a line of the contents list, using the empty
/// directory `dir`. Returns whether any parser accepted it.
///
/// # Errors
/// Fails if `dir` is not writable.
///
/// # Panics
/// Panics if a parser accepts a path that leads out of the medium.
pub fn metadata_file(dir: &Path, input: &[u8]) -> io::Result<bool> {
    fs::write(dir.join(MANIFEST), input)?;
    fs::write(dir.join(BAG_INFO), input)?;
    let dir = UntrustedDir::open(dir).map_err(io::Error::other)?;
    let mut paths = Vec::new();
    if let Ok((manifest, _)) = read_manifest(&dir, MANIFEST) {
        paths.extend(manifest.into_keys());
    }
    if let Ok(entry) = Entry::parse(&String::from_utf8_lossy(input)) {
        paths.push(entry.path);
    }
    for path in &paths {
        assert!(path.split('/').all(|name| !name.is_empty() && name != ".."));
    }
    Ok(Label::read(&dir).is_ok() || !paths.is_empty())
}
