//! Compares the files on disk with what the gateway has loaded.
//!
//! A change that was never applied, or a file that no longer loads, would otherwise be noticed only
//! at the next restart. The warnings are sent to the cluster with the gateway's heartbeats.

use std::{
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use pacsvault_model::ids::Date;
use pacsvault_net::tls::{self, TlsSettings};
use pacsvault_ports::peer::{ErrorCode, Warning};
use pacsvault_runtime::wall_now;
use pacsvault_security::Expiry;

use crate::{config::Config, gateway::Gateway};

const CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// Checks the files until the process exits. The gateway has loaded its settings from `path`.
pub async fn run(gateway: Arc<Gateway>, path: PathBuf) {
    loop {
        let checked = gateway.clone();
        let path = path.clone();
        let check = move || {
            let mut warnings = Vec::from_iter(check_config(&path, &checked.host));
            warnings.extend(checked.host.tls_settings().filter_map(check_certificate));
            warnings
        };
        let Ok(warnings) = tokio::task::spawn_blocking(check).await else {
            return;
        };
        gateway.file_warnings.send_replace(warnings);
        tokio::time::sleep(CHECK_INTERVAL).await;
    }
}

fn check_config(path: &Path, current: &Config) -> Option<Warning> {
    let (problem, action) = match Config::load(path) {
        // The error is omitted, because it can quote the file to callers that may not read it.
        Err(_) => (
            "cannot be loaded",
            "find the cause with `pacsvault-gateway --check`",
        ),
        Ok(file) if file != *current => ("has changed", "restart the gateway"),
        Ok(_) => return None,
    };
    let text = format!(
        "the configuration file {} {problem}, and the gateway still uses its previous settings",
        path.display()
    );
    Some(Warning::new(ErrorCode::InvalidConfig, text, action))
}

/// Checks the certificate of an endpoint, which the gateway loads again for each connection.
fn check_certificate(settings: &TlsSettings) -> Option<Warning> {
    let action = "replace the files of the certificate; new connections use them immediately";
    let chain =
        tls::server_config(settings, &[]).and_then(|_| tls::load_certificates(&settings.cert));
    let expiry = match chain {
        Ok(chain) => Expiry::of_chain(&chain)?,
        Err(error) => return Some(Warning::new(ErrorCode::InvalidConfig, error, action)),
    };
    let now = wall_now();
    let (code, verb) = if expiry.at < now {
        (ErrorCode::CertificateExpired, "expired")
    } else {
        (ErrorCode::CertificateExpiring, "expires")
    };
    let text = format!(
        "the endpoint certificate {} {verb} at {}",
        settings.cert.display(),
        Date(expiry.at)
    );
    expiry
        .needs_renewal(now)
        .then(|| Warning::new(code, text, action))
}

#[cfg(test)]
mod tests {
    use super::*;

    const CONFIG: &str = "[cluster]\nendpoints = ['127.0.0.1:1']\nca = 'a'\ncert = 'b'\nkey = 'c'\n\
                          [dicom]\nlisten = '127.0.0.1:2'\n";

    #[test]
    fn changed_file_is_reported_with_the_action_that_applies_it() {
        let dir = tempfile::tempdir().expect("create a directory");
        let path = dir.path().join("gateway.toml");
        std::fs::write(&path, CONFIG).expect("write the file");
        let loaded = Config::load(&path).expect("the file is valid");
        let action_after = |addition: &str| {
            std::fs::write(&path, format!("{CONFIG}{addition}")).expect("write the file");
            check_config(&path, &loaded).map(|warning| warning.action)
        };
        assert_eq!(action_after("# A comment."), None);
        for (addition, expected) in [
            ("max_associations = 8", "restart"),
            ("unknown = 1", "--check"),
        ] {
            assert!(
                action_after(addition).is_some_and(|action| action.contains(expected)),
                "{addition}"
            );
        }
    }
}
