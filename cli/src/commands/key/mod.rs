//! The `key` commands, which manage encryption keys. Only `status` and `retire` contact the
//! cluster.
//!
//! # Invariants
//!
//! - Key files are written atomically, and an existing `recovery.key` is never overwritten.
//! - Only `export` prints secrets.

mod bundle;

use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
};

use pacsvault_admin::keyring::{self, Retirement, ShareExport, load};
use pacsvault_cli_args::{Key, Provider as ProviderArgs};
use pacsvault_keys::{Keyring, KeyringFile, Provider};
use pacsvault_model::ids::{ClusterId, WallMillis};
use pacsvault_ports::peer::ErrorCode;
use pacsvault_runtime::{files::IfExists, wall_now};
use serde_json::{Value, json};

use crate::{
    context::Context,
    failure::Failure,
    output::{
        Report, count_text, eprint_line, format_table, path_text, stdout_write_failed, time_text,
    },
};

/// The instruction that is printed after every change to the keyring.
const DISTRIBUTE_KEYRING_HINT: &str = "Distribute the updated keyring.toml to all nodes, and renew the keyring of each gateway with \
     `pacsvault security key restrict`. Running processes reload their keyring automatically.";

pub async fn run(context: &Context, command: Key) -> Result<(), Failure> {
    let keyring_path = || {
        context.settings()?.keyring().ok_or_else(|| {
            let text = "no keyring is configured; specify one with --keyring FILE, for example \
                        pki/keyring.toml";
            Failure::usage(text).with_hint(
                "create a keyring with `pacsvault security pki init`, or recover a lost one with \
                 `pacsvault security key import`",
            )
        })
    };
    match command {
        Key::Status => print_status(context, &keyring_path()?).await,
        Key::Restrict { tenants, out } => {
            let restricted = keyring::restrict(&keyring_path()?, &tenants, &out)?;
            context.out.print(&KeyringRestricted {
                path: &out,
                tenants: tenant_names(&restricted.keyring).unwrap_or_default(),
            });
            Ok(())
        }
        Key::ObjectStore { out } => {
            let source = keyring::load(&keyring_path()?)?;
            let key = pacsvault_keys::object_store::ObjectStoreKey::derive(&source.keyring)
                .map_err(pacsvault_admin::error::Error::from)?;
            pacsvault_runtime::files::write(
                &out,
                key.to_text().as_bytes(),
                0o600,
                pacsvault_runtime::files::IfExists::Fail,
            )
            .map_err(|error| Failure::file("write", &out, &error))?;
            crate::output::report_done(
                context.out,
                "Wrote the key. Set key_file in [object_store] to its path.",
            )
        }
        Key::Retire { force } => retire(context, &keyring_path()?, force).await,
        Key::Rotate {
            activate_after: delay,
        } => {
            let active_from =
                WallMillis(wall_now().0 + u64::try_from(delay.as_millis()).unwrap_or(u64::MAX));
            rotate(context, &keyring_path()?, active_from)
        }
        Key::Export {
            shares,
            threshold,
            out,
        } => export(context, &keyring_path()?, shares, threshold, out.as_deref()),
        Key::Import { files, generations } => {
            import(context, &keyring_path()?, &files, generations)
        }
        Key::Backup(args) => bundle::backup(context, &keyring_path()?, &args),
        Key::Restore {
            bundle,
            shares,
            out: to,
        } => bundle::restore(context, &bundle, &to, &shares),
        Key::Provider(provider_args) => set_provider(context, &keyring_path()?, provider_args),
    }
}

fn provider_name(provider: Option<&Provider>) -> String {
    match provider {
        None => "file".to_owned(),
        Some(Provider::Vault { address, key, .. }) => format!("vault {address}, key {key}"),
        Some(Provider::Pkcs11 { token, key, .. }) => format!("pkcs11 token {token}, key {key}"),
    }
}

/// Returns the tenants of a restricted keyring, or `None` if the keyring is complete.
fn tenant_names(keyring: &Keyring) -> Option<Vec<String>> {
    let tenants = keyring.tenants()?;
    Some(tenants.iter().map(ToString::to_string).collect())
}

async fn print_status(context: &Context, path: &Path) -> Result<(), Failure> {
    let keyring_file = load(path)?;
    // The state of the local keyring is printed even if the cluster is unreachable.
    let in_use = match context.connect() {
        Ok(client) => client.admin().keys_in_use().await.map_err(Failure::from),
        Err(failure) => Err(failure),
    };
    let in_use = in_use
        .inspect_err(|failure| {
            eprint_line(format!(
                "warning: cannot determine which key generations are in use: {}",
                failure.message
            ))
        })
        .ok();
    let status = KeyStatus::new(path, &keyring_file, in_use.as_ref());
    context.out.print(&status);
    match status.missing_generations.as_slice() {
        [] => Ok(()),
        missing => {
            let text = format!(
                "this keyring cannot decrypt all stored data: key generations {missing:?} are \
                 missing"
            );
            Err(Failure::new(ErrorCode::KeysUnavailable, text)
                .with_hint("use the latest keyring.toml of this cluster"))
        }
    }
}

fn rotate(context: &Context, path: &Path, active_from: WallMillis) -> Result<(), Failure> {
    let generation = keyring::rotate(path, active_from)?;
    context.out.print(&KeyRotated {
        path,
        generation,
        active_from,
    });
    Ok(())
}

async fn retire(context: &Context, path: &Path, force: bool) -> Result<(), Failure> {
    let keyring_file = load(path)?;
    let retirement = keyring::retire(&context.connect()?, path, keyring_file, force).await?;
    context.out.print(&retirement);
    Ok(())
}

fn export(
    context: &Context,
    path: &Path,
    count: u8,
    threshold: u8,
    out: Option<&Path>,
) -> Result<(), Failure> {
    let export = ShareExport::new(path, count, threshold)?;
    if let Some(dir) = out {
        export.write_files(dir)?;
    }
    context.out.print(&SharesExported {
        export: &export,
        threshold,
        dir: out,
    });
    if stdout_write_failed() {
        // The shares may not have reached the operator, so the export must not be recorded: the
        // warning about missing recovery shares has to remain. `main` reports the write error.
        return Ok(());
    }
    export.record_delivery()?;
    eprint_line(format!(
        "{DISTRIBUTE_KEYRING_HINT} This clears the warning in `pacsvault status`.\nYou can delete \
         recovery.key after you have stored the shares safely and run `pacsvault security key backup`."
    ));
    Ok(())
}

fn import(
    context: &Context,
    path: &Path,
    files: &[PathBuf],
    generations: u32,
) -> Result<(), Failure> {
    let root_key_path = keyring::import(path, files, generations, || {
        eprint_line(format!(
            "Recovered {} with {}.",
            path_text(path),
            count_text(generations as usize, "generation")
        ));
    })?;
    context.out.print(&KeyringRecovered {
        path,
        root_key: &root_key_path,
    });
    Ok(())
}

fn set_provider(
    context: &Context,
    path: &Path,
    provider_args: ProviderArgs,
) -> Result<(), Failure> {
    let keyring = load(path)?.keyring;
    let provider = match provider_args {
        ProviderArgs::File => None,
        ProviderArgs::Vault(vault) => Some(Provider::Vault {
            address: vault.address,
            key: vault.key_name,
            mount: vault.mount,
            token_file: vault.token_file,
            ca: vault.server_ca,
        }),
        ProviderArgs::Pkcs11(token) => Some(Provider::Pkcs11 {
            module: token.module,
            token: token.token_label,
            key: token.key_name,
            pin_file: token.pin_file,
        }),
    };
    let name = provider_name(provider.as_ref());
    KeyringFile { keyring, provider }.save(path, IfExists::Replace)?;
    context.out.print(&ProviderChanged {
        path,
        provider: name,
    });
    Ok(())
}

/// The state of a keyring, compared with the key generations that the cluster uses.
struct KeyStatus<'a> {
    path: &'a Path,
    cluster: ClusterId,
    /// `None` if the keyring has the keys of all tenants.
    tenants: Option<Vec<String>>,
    provider: String,
    exported_at: Option<String>,
    active_generation: u32,
    generations: Vec<GenerationStatus>,
    /// The generations that stored data needs, but that the keyring does not contain.
    missing_generations: Vec<u32>,
}

/// One key generation of a keyring.
struct GenerationStatus {
    number: u32,
    active_from: WallMillis,
    /// The number of object versions that use the generation, or `None` if the cluster could not be
    /// queried.
    versions: Option<u64>,
}

impl<'a> KeyStatus<'a> {
    /// Compares `keyring_file` with `in_use`, which maps each generation to the number of object
    /// versions that use it. `in_use` is `None` if the cluster could not be queried.
    fn new(
        path: &'a Path,
        keyring_file: &KeyringFile,
        in_use: Option<&BTreeMap<u32, u64>>,
    ) -> Self {
        let KeyringFile { keyring, provider } = keyring_file;
        let generations = keyring
            .generations
            .iter()
            .map(|(number, generation)| GenerationStatus {
                number: *number,
                active_from: generation.active_from,
                versions: in_use.map(|in_use| in_use.get(number).copied().unwrap_or(0)),
            });
        let needed = in_use.into_iter().flat_map(BTreeMap::keys).copied();
        Self {
            path,
            cluster: keyring.cluster,
            tenants: tenant_names(keyring),
            provider: provider_name(provider.as_ref()),
            exported_at: keyring.exported_at.map(|time| time_text(time.0)),
            active_generation: keyring.active_generation(wall_now()),
            generations: generations.collect(),
            missing_generations: needed
                .filter(|number| !keyring.generations.contains_key(number))
                .collect(),
        }
    }
}

impl Report for KeyStatus<'_> {
    fn json(&self) -> Value {
        let row = |generation: &GenerationStatus| {
            let GenerationStatus {
                number,
                active_from,
                versions,
            } = generation;
            json!({"number": number, "active_from": time_text(active_from.0), "versions": versions})
        };
        let generations: Vec<Value> = self.generations.iter().map(row).collect();
        json!({
            "keyring": path_text(self.path), "cluster": self.cluster.to_string(), "provider": self.provider,
            "exported": self.exported_at, "active_generation": self.active_generation, "generations": generations,
            "missing_generations": self.missing_generations, "tenants": self.tenants,
        })
    }

    fn text(&self) -> String {
        let row = |generation: &GenerationStatus| {
            let GenerationStatus {
                number,
                active_from,
                versions,
            } = *generation;
            let state = if number == self.active_generation {
                "active"
            } else {
                ""
            };
            let active_from_text = if active_from.0 == 0 {
                "cluster creation".to_owned()
            } else {
                time_text(active_from.0)
            };
            let versions = versions.map_or_else(|| "?".to_owned(), |count| count.to_string());
            vec![
                number.to_string(),
                active_from_text,
                versions,
                state.to_owned(),
            ]
        };
        let rows: Vec<Vec<String>> = self.generations.iter().map(row).collect();
        let shares = match &self.exported_at {
            Some(time) => format!("exported at {time}"),
            None => "NOT EXPORTED. If you lose the key files, all stored data is lost; run \
                     `pacsvault security key export`."
                .to_owned(),
        };
        let tenants = self
            .tenants
            .as_ref()
            .map_or_else(|| "all".to_owned(), |tenants| tenants.join(", "));
        format!(
            "Keyring:          {}\nCluster:          {}\nTenants:          {tenants}\nKey \
             provider:     {}\nRecovery shares:  {shares}\n\n{}",
            path_text(self.path),
            self.cluster,
            self.provider,
            format_table(
                &["GENERATION", "ACTIVE FROM", "OBJECT VERSIONS", "STATE"],
                &rows
            )
        )
    }
}

/// A keyring that was written for some tenants.
struct KeyringRestricted<'a> {
    path: &'a Path,
    tenants: Vec<String>,
}

impl Report for KeyringRestricted<'_> {
    fn json(&self) -> Value {
        json!({"keyring": path_text(self.path), "tenants": self.tenants})
    }

    fn text(&self) -> String {
        format!(
            "Wrote {} with the keys of these tenants: {}.\nInstall it as keyring.toml on the \
             gateways that serve them.",
            path_text(self.path),
            self.tenants.join(", ")
        )
    }
}

/// A new key generation.
struct KeyRotated<'a> {
    path: &'a Path,
    generation: u32,
    active_from: WallMillis,
}

impl Report for KeyRotated<'_> {
    fn json(&self) -> Value {
        json!({
            "generation": self.generation, "active_from": time_text(self.active_from.0),
            "keyring": path_text(self.path),
        })
    }

    fn text(&self) -> String {
        format!(
            "Created key generation {}, which becomes active at {}. Complete this step before \
             then:\n  {DISTRIBUTE_KEYRING_HINT}\n\nRun `pacsvault security key status` to follow the \
             rewrapping of existing data.",
            self.generation,
            time_text(self.active_from.0)
        )
    }
}

impl Report for Retirement {
    fn json(&self) -> Value {
        json!({"retired": self.retired})
    }

    fn text(&self) -> String {
        let Self { retired, active } = self;
        if retired.is_empty() {
            format!("No key generation is older than the active generation ({active}).")
        } else {
            format!(
                "Retired key generations {retired:?}.\n\n{DISTRIBUTE_KEYRING_HINT} Then destroy \
                 all older copies of the file."
            )
        }
    }
}

/// Recovery shares, which are printed only if they were not written to `dir`.
struct SharesExported<'a> {
    export: &'a ShareExport,
    threshold: u8,
    dir: Option<&'a Path>,
}

impl Report for SharesExported<'_> {
    fn json(&self) -> Value {
        let shares: &[String] = if self.dir.is_some() {
            &[]
        } else {
            &self.export.lines
        };
        json!({"shares": shares, "threshold": self.threshold, "dir": self.dir.map(path_text)})
    }

    fn text(&self) -> String {
        match self.dir {
            Some(dir) => format!(
                "Wrote {} to {}. Print them, then delete the files.",
                count_text(self.export.lines.len(), "recovery share"),
                path_text(dir)
            ),
            None => self.export.texts.join("\n"),
        }
    }
}

/// The files that were recovered from recovery shares.
struct KeyringRecovered<'a> {
    path: &'a Path,
    root_key: &'a Path,
}

impl Report for KeyringRecovered<'_> {
    fn json(&self) -> Value {
        json!({"root_key": path_text(self.root_key), "keyring": path_text(self.path)})
    }

    fn text(&self) -> String {
        format!(
            "The root key is in {}. Delete this file when you no longer need it.",
            path_text(self.root_key)
        )
    }
}

/// The new key provider of a keyring.
struct ProviderChanged<'a> {
    path: &'a Path,
    provider: String,
}

impl Report for ProviderChanged<'_> {
    fn json(&self) -> Value {
        json!({"keyring": path_text(self.path), "provider": self.provider})
    }

    fn text(&self) -> String {
        format!(
            "Set the key provider of {} to {}.\n{DISTRIBUTE_KEYRING_HINT}",
            path_text(self.path),
            self.provider
        )
    }
}
