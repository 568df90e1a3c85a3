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

use crate::{
    config::{Config, WebSettings},
    gateway::Gateway,
};

const CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// Checks the files until the process exits. `startup` is the configuration that the process loaded
/// from `path` when it started.
pub async fn run(gateway: Arc<Gateway>, path: PathBuf, startup: Arc<Config>) {
    loop {
        let current = gateway.config();
        let path = path.clone();
        let startup = startup.clone();
        let check = move || {
            let mut warnings = Vec::from_iter(check_config(&path, &startup, &current));
            warnings.extend(current.tls_settings().filter_map(check_certificate));
            warnings
        };
        let Ok(warnings) = tokio::task::spawn_blocking(check).await else {
            return;
        };
        gateway.file_warnings.send_replace(warnings);
        tokio::time::sleep(CHECK_INTERVAL).await;
    }
}

fn check_config(path: &Path, startup: &Config, current: &Config) -> Option<Warning> {
    let (problem, action) = match Config::load(path) {
        // The error is omitted, because it can quote the file to callers that may not read it.
        Err(_) => (
            "cannot be loaded",
            "find the cause with `pacsvault-gateway --check`",
        ),
        Ok(file) if requires_restart(startup, &file) => ("has changed", "restart the gateway"),
        Ok(file) if file != *current => ("has changed", "run `systemctl reload pacsvault-gateway`"),
        Ok(_) => return None,
    };
    let text = format!(
        "the configuration file {} {problem}, and the gateway still uses its previous settings",
        path.display()
    );
    Some(Warning::new(ErrorCode::InvalidConfig, text, action))
}

/// Returns whether the configurations differ in a setting that a reload does not apply.
fn requires_restart(startup: &Config, file: &Config) -> bool {
    let fixed_web_settings = |config: &Config| {
        config.web.clone().map(|web| WebSettings {
            default_issuer: None,
            patient_id_systems: Default::default(),
            ..web
        })
    };
    startup.cluster != file.cluster
        || startup.listen_addresses() != file.listen_addresses()
        || startup.dicom.max_associations != file.dicom.max_associations
        || fixed_web_settings(startup) != fixed_web_settings(file)
        || startup.s3 != file.s3
        || startup.ops_listen != file.ops_listen
        || startup.memory_limit_bytes != file.memory_limit_bytes
        || startup.instance_name != file.instance_name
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
            check_config(&path, &loaded, &loaded).map(|warning| warning.action)
        };
        assert_eq!(action_after("# A comment."), None);
        for (addition, expected) in [
            ("ae_title = 'OTHER'", "reload"),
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
