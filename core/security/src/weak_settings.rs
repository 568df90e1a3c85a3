//! Collects the settings that weaken the security of a deployment, for `pacsvault security check`.
//!
//! Each component examines its own settings. This module contains the checks that nodes and
//! gateways share. `docs/operations/security-check.md` describes every check.

use std::path::Path;

use pacsvault_model::networks::Networks;
use pacsvault_model::wire::v1::{Severity, WeakSetting};

use crate::http_auth::AccessSettings;

/// The name of the CA's private key in the directory that `pacsvault security pki init` creates.
const CA_KEY_FILE: &str = "ca.key";

/// The weak settings that have been found in one component.
#[derive(Debug, Default)]
pub struct WeakSettings(Vec<WeakSetting>);

impl WeakSettings {
    /// Adds a finding. `check` is a stable name, and `remedy` is an instruction for the operator.
    pub fn add(&mut self, severity: Severity, check: &str, problem: &str, remedy: &str) {
        self.0.push(WeakSetting {
            check: check.to_owned(),
            severity: severity.into(),
            problem: problem.to_owned(),
            remedy: remedy.to_owned(),
        });
    }

    /// Examines the authentication settings of the HTTP endpoint whose TOML table is `table`.
    pub fn check_http_access(&mut self, table: &str, access: &AccessSettings) {
        if access.allow_anonymous {
            self.add(
                Severity::High,
                &format!("{table}-anonymous"),
                "every process on the host, including a reverse proxy, has access without a \
                 credential",
                &format!("remove {table}.allow_anonymous, and restart the process"),
            );
        }
        if access.token_file.is_some() {
            self.add(
                Severity::Low,
                &format!("{table}-shared-token"),
                "all holders of the shared token appear as one subject in the audit log",
                &format!(
                    "let users sign in with OpenID Connect, remove {table}.token_file, and restart \
                     the process"
                ),
            );
        }
        self.check_trusted_proxies(table, &access.trusted_proxies);
    }

    /// Examines the setting `trusted_proxies` of the TOML table `table`.
    pub fn check_trusted_proxies(&mut self, table: &str, trusted_proxies: &Networks) {
        if trusted_proxies.is_unrestricted() {
            self.add(
                Severity::Medium,
                &format!("{table}-any-proxy"),
                "every client can choose the address that is audited and rate limited",
                &format!(
                    "list only the addresses of your proxies in {table}.trusted_proxies, and \
                     restart the process"
                ),
            );
        }
    }

    /// Checks that the CA's private key was not copied to this host together with the CA
    /// certificate at `ca_path`.
    pub fn check_ca_key(&mut self, ca_path: &Path) {
        let key_path = ca_path.with_file_name(CA_KEY_FILE);
        if key_path.exists() {
            self.add(
                Severity::High,
                "ca-key-on-server",
                "the CA's private key is on this host, so an intruder can issue any certificate",
                &format!(
                    "move {} to offline storage, and restart the process",
                    key_path.display()
                ),
            );
        }
    }

    pub fn into_vec(self) -> Vec<WeakSetting> {
        self.0
    }
}
