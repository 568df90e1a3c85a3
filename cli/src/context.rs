//! The state that every command handler receives, and the connection to the cluster.

use std::{
    path::Path,
    sync::{Once, OnceLock},
};

use pacsvault_cli::dev::selection;
use pacsvault_cli_args::{self as args, Global};
use pacsvault_client::{Client, Config, Settings};
use pacsvault_ports::{
    peer::Warning,
    trace_context::{RequestId, set_process_request_id},
};
use pacsvault_runtime::wall_now;
use pacsvault_security::expiry;
use serde_json::{Value, json};
use tokio::{runtime::Handle, task::block_in_place};

use crate::{
    failure::Failure,
    output::{self, Output, Report, eprint_line, path_text},
    token_cache,
};

/// The first client that the command has created.
static CLIENT: OnceLock<Client> = OnceLock::new();

/// The global options and the output format, which every handler receives.
pub struct Context {
    pub global: Global,
    /// The printer for results, warnings and errors.
    pub out: Output,
}

impl Context {
    /// Returns the connection settings from the flags, the environment and the configuration file.
    /// If none of them refers to a cluster, returns the settings of the running development
    /// cluster.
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
        apply_fallback(
            flags.load(global.config.as_deref())?,
            global.config.as_deref(),
        )
    }

    /// Connects to the cluster and warns about expiring certificates. These warnings are not
    /// limited to `status` because some users never run that command.
    pub fn connect(&self) -> Result<Client, Failure> {
        let client = self.connect_quietly()?;
        for warning in expiry::warnings(&client.credentials(), wall_now()) {
            self.out.print_to_stderr(&warning);
        }
        Ok(client)
    }

    /// Returns a client that reads the state at the time given with `--as-of`, or the current state
    /// if no time is given. Warns if data from that time may have been purged.
    pub async fn connect_as_of(&self, as_of: args::AsOf) -> Result<Client, Failure> {
        let client = self.connect()?;
        let Some(time) = as_of.as_of else {
            return Ok(client);
        };
        let historical_client = client.as_of(time);
        // If this request is denied, the command's own request reports the error.
        if let Ok(overview) = client.governance().overview().await
            && wall_now().0.saturating_sub(time.0) / 1_000 > overview.trash_retention_s
        {
            let window = output::seconds_text(overview.trash_retention_s);
            eprint_line(format!(
                "note: deleted data is kept for {window}; data that has been purged since is not \
                 shown"
            ));
        }
        Ok(historical_client)
    }

    /// Connects without certificate warnings, for commands that print all warnings themselves.
    pub fn connect_quietly(&self) -> Result<Client, Failure> {
        let config = Config::try_from(self.settings()?)?;
        let renewal = config.renewal();
        let endpoints = config.seed_addresses();
        let update = renewal.ensure_current(&endpoints);
        if let Err(error) = block_in_place(|| Handle::current().block_on(update)) {
            eprint_line(format!("warning: cannot renew the certificate: {error}"));
        }
        let client = Client::connect(config)?;
        // All calls of one command share a request ID in the logs of the nodes.
        set_process_request_id(RequestId::new(client.env().random()));
        token_cache::resume_session(&client, self.global.purpose.clone().unwrap_or_default())?;
        CLIENT.get_or_init(|| client.clone());
        Ok(client)
    }
}

/// Remembers the members of the cluster that the command has used, for the next command.
pub async fn remember_members() {
    if let Some(client) = CLIENT.get() {
        client.remember_members().await;
    }
}

/// Completes `settings` with those of the default development cluster, but only if `settings` does
/// not refer to any cluster.
fn apply_fallback(settings: Settings, config_flag: Option<&Path>) -> Result<Settings, Failure> {
    static NOTICE: Once = Once::new();
    let Some(data_dir) = selection::fallback_cluster(&settings, config_flag) else {
        return Ok(settings);
    };
    NOTICE.call_once(|| {
        eprint_line(format!(
            "note: no cluster is configured, so this command uses the development cluster in {}",
            path_text(&data_dir)
        ))
    });
    Ok(settings.or(Settings::from_file(&selection::operator_config(&data_dir))?))
}

impl Report for Warning {
    fn json(&self) -> Value {
        let Self {
            code,
            message,
            action,
        } = self;
        json!({"warning": {"code": code, "message": message, "action": action}})
    }

    fn text(&self) -> String {
        let Self {
            code,
            message,
            action,
        } = self;
        format!("warning[{code}]: {message}: {action}")
    }
}
