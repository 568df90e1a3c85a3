//! Determines which development cluster a command uses.
//!
//! # Invariants
//!
//! A command that is meant for a configured cluster never reaches the development cluster, even if
//! that configuration is incomplete.

use std::path::{Path, PathBuf};

use pacsvault_client::{Settings, config::ENV_CONFIG};

use crate::dev::{
    control,
    directory::{self, OPERATOR_CONFIG},
    info::ClusterInfo,
};

/// Returns the data directory of the default cluster, if one is running and `settings` do not refer
/// to any cluster.
pub fn fallback_cluster(settings: &Settings, config_flag: Option<&Path>) -> Option<PathBuf> {
    if refers_to_cluster(settings, config_flag) {
        None
    } else {
        control::default_cluster()
    }
}

/// Returns the path of the client configuration with an operator certificate for the cluster in
/// `data_dir`.
pub fn operator_config(data_dir: &Path) -> PathBuf {
    data_dir.join(OPERATOR_CONFIG)
}

/// Returns the data directory of the development cluster that `settings` refer to. If they refer to
/// no development cluster, returns the data directory of the default cluster.
pub fn configured_or_default(settings: &Settings) -> Option<PathBuf> {
    configured_data_dir(settings).or_else(control::default_cluster)
}

/// Returns whether a `pacsvault` command without flags would connect to this cluster.
pub fn is_selected(info: &ClusterInfo) -> bool {
    let Ok(settings) = Settings::default().load(None) else {
        return false;
    };
    if !refers_to_cluster(&settings, None) {
        return control::default_cluster().as_ref() == Some(&info.data_dir);
    }
    // A client connects only to nodes whose certificates its CA has signed, so the CA identifies
    // the cluster.
    configured_data_dir(&settings).as_ref() == Some(&info.data_dir)
}

fn refers_to_cluster(settings: &Settings, config_flag: Option<&Path>) -> bool {
    let credentials = [
        &settings.ca,
        &settings.cert,
        &settings.key,
        &settings.keyring,
    ];
    named_config(config_flag).is_some()
        || settings.endpoints.is_some()
        || credentials.iter().any(|path| path.is_some())
}

/// Returns the configuration file that `--config` or `PACSVAULT_CONFIG` names.
fn named_config(config_flag: Option<&Path>) -> Option<PathBuf> {
    let from_environment = || {
        std::env::var_os(ENV_CONFIG)
            .filter(|path| !path.is_empty())
            .map(PathBuf::from)
    };
    config_flag.map(Path::to_owned).or_else(from_environment)
}

/// Returns the data directory of the development cluster whose CA certificate `settings` names.
fn configured_data_dir(settings: &Settings) -> Option<PathBuf> {
    let ca = settings.ca.as_ref()?.canonicalize().ok()?;
    let mut directories = ca.ancestors();
    Some(
        directories
            .find(|path| directory::is_data_directory(path))?
            .to_owned(),
    )
}
