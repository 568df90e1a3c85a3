//! Finds the settings of this node that `pacsvault security check` reports.

use pacsvault_consensus::history::DEFAULT_WINDOW;
use pacsvault_model::wire::v1::{Severity, WeakSetting};
use pacsvault_security::weak_settings::WeakSettings;

use crate::config::Config;

/// Returns the weak settings of a node that runs with `config`.
pub fn find(config: &Config) -> Vec<WeakSetting> {
    let mut found = WeakSettings::default();
    found.check_ca_key(&config.tls.ca);
    if config.roles.stores_shards() && config.recovery_window < DEFAULT_WINDOW {
        found.add(
            Severity::Medium,
            "short-recovery-window",
            "the recovery window is shorter than seven days",
            "remove recovery_window from the node's configuration file, and restart the node",
        );
    }
    if let Some(listen) = config.ops_listen {
        let access = &config.console_access;
        found.check_http_access("console", access);
        if !listen.ip().is_loopback() && access.trusted_proxies.is_empty() {
            // Probes and metrics need this listener even if the console is never used.
            let severity = if access.token_file.is_some() {
                Severity::Medium
            } else {
                Severity::Low
            };
            found.add(
                severity,
                "console-unencrypted",
                &format!("the console on {listen} sends credentials and patient data in plaintext"),
                "serve the console through a TLS proxy and list the proxy in \
                 console.trusted_proxies, or set ops_listen to a loopback address; then restart \
                 the node",
            );
        }
    }
    found.into_vec()
}
