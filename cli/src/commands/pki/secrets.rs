//! The `security pki secrets` command, which prints the certificates of a cluster as Kubernetes Secrets.

use std::path::Path;

use pacsvault_admin::{keyring, kubernetes};
use pacsvault_runtime::wall_now;
use pacsvault_security::Authority;

use crate::{context::Context, failure::Failure, output::eprint_line};

/// Prints a `List` for `kubectl apply -f -`. The certificate authority and the keys are created if
/// `dir` has none.
pub fn run(context: &Context, dir: &Path, options: &kubernetes::Options) -> Result<(), Failure> {
    let authority = if dir.join("ca.pem").exists() {
        Authority::open(dir)?
    } else {
        keyring::check_absent(dir)?;
        let authority = Authority::create(dir, wall_now())?;
        keyring::create(dir, authority.cluster())?;
        eprint_line(format!(
            "Created the CA and encryption keys for cluster {} in {1}. Keep this directory \
             secure.\nWARNING: If you lose the encryption keys, all stored data is permanently \
             lost. Export recovery shares now:\n  pacsvault security key export --keyring {1}/keyring.toml",
            authority.cluster(),
            dir.display()
        ));
        authority
    };
    context
        .out
        .print_json(&kubernetes::secrets(dir, &authority, options)?);
    Ok(())
}
