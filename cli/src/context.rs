//! The state that every command handler receives, and the connection to the cluster.

use std::{path::Path, sync::Once};

use pacsvault_cli_args::{self as args, Global};
use pacsvault_client::{Client, Config, Settings};
use pacsvault_dev::selection;
use pacsvault_ports::{
    peer::Warning,
    trail::{RequestId, name_process},
};
use pacsvault_runtime::wall_now;
use pacsvault_security::expiry;
use serde_json::{Value, json};

use crate::{
    failure::Failure,
    output::{self, Out, Report, path_text, remark},
    token_cache,
};

/// The global options and the output format, which every handler receives.
pub struct Context {
    pub global: Global,
    /// The destination of results.
    pub out: Out,
}

impl Context {
    /// Returns the connection settings from flags, the environment, a file, or else a running development cluster.
    pub fn settings(&self) -> Result<Settings, Failure> {
        let global = &self.global;
        let flags = Settings {
            endpoints: (!global.endpoints.is_empty()).then(|| global.endpoints.clone()),
            ca: global.ca.clone(),
            cert: global.cert.clone(),
            key: global.key_file.clone(),
            keyring: global.keyring.clone(),
            site: global.site.clone(),
            tenant: global.tenant.clone(),
            via_node: global.via_node.then_some(true),
            ..Settings::default()
        };
        apply_fallback(flags.load(global.config.as_deref())?, global.config.as_deref())
    }

    /// Connects to the cluster and warns about expiring certificates, because some users never run `status`.
    pub fn connect(&self) -> Result<Client, Failure> {
        let client = self.connect_quietly()?;
        for warning in expiry::warnings(&client.credentials(), wall_now()) {
            self.out.print_to_stderr(&warning);
        }
        Ok(client)
    }

    /// Connects for reading the present or a past state, and warns if data from that time may have been purged.
    pub async fn connect_as_of(&self, when: args::AsOf) -> Result<Client, Failure> {
        let client = self.connect()?;
        let Some(time) = when.as_of else { return Ok(client) };
        let past = client.as_of(time);
        // If this request is denied, the command's own request reports the error.
        if let Ok(overview) = client.governance().overview().await
            && wall_now().0.saturating_sub(time.0) / 1_000 > overview.trash_retention_s
        {
            let window = output::span_text(overview.trash_retention_s);
            remark(format!("note: deleted data is kept for {window}; data that has been purged since is not shown"));
        }
        Ok(past)
    }

    /// Connects without certificate warnings, for commands that print all warnings themselves.
    pub fn connect_quietly(&self) -> Result<Client, Failure> {
        let client = Client::connect(Config::try_from(self.settings()?)?)?;
        // All calls of one command share a request ID in the logs of the nodes.
        name_process(RequestId::new(client.env().random()));
        token_cache::resume(&client, self.global.purpose.clone().unwrap_or_default())?;
        Ok(client)
    }
}

/// Completes `settings` with those of the default development cluster, but only if they do not refer to any cluster.
fn apply_fallback(settings: Settings, config_flag: Option<&Path>) -> Result<Settings, Failure> {
    static NOTICE: Once = Once::new();
    let Some(data_dir) = selection::fallback_cluster(&settings, config_flag) else { return Ok(settings) };
    NOTICE.call_once(|| {
        remark(format!(
            "note: no cluster is configured, so this command uses the development cluster in {}",
            path_text(&data_dir)
        ))
    });
    Ok(settings.or(Settings::from_file(&selection::operator_config(&data_dir))?))
}

impl Report for Warning {
    fn json(&self) -> Value {
        let Self { code, message, action } = self;
        json!({"warning": {"code": code, "message": message, "action": action}})
    }

    fn text(&self) -> String {
        let Self { code, message, action } = self;
        format!("warning[{code}]: {message}: {action}")
    }
}
