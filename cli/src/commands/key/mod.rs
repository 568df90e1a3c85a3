//! The `key` commands, which manage encryption keys. Only `status`, `rotate` and `retire`
//! contact the cluster.
//!
//! # Invariants
//!
//! - Key files are written atomically, and an existing `recovery.key` is never overwritten.
//! - Only `export` prints secrets.

mod bundle;

use std::{
    collections::BTreeMap,
    fs,
    path::{Path, PathBuf},
};

use pacsvault_admin::{
    keyring::{self, Retirement, ShareExport, load},
    rotation::{self, KeyRotation},
};
use pacsvault_cli_args::{Key, Provider as ProviderArgs};
use pacsvault_keys::{Keyring, KeyringFile, Provider, SignedTrust, file::KEYRING_FILE};
use pacsvault_model::{text::list_text, wire::v1};
use pacsvault_ports::peer::ErrorCode;
use pacsvault_runtime::files::IfExists;
use serde_json::{Value, json};

use crate::{
    commands::shared::keyring::{Progress, find_bundle},
    context::Context,
    failure::Failure,
    output::{
        Report, count_text, eprint_line, format_table, path_text, stdout_write_failed, time_text,
    },
};

/// The instruction that follows a change to a keyring that the hosts do not fetch automatically.
const DISTRIBUTE_KEYRING_HINT: &str = "Put the updated keyring.toml into the Kubernetes Secret; see \
     docs/operations/kubernetes/keys.md.";

pub async fn run(context: &Context, command: Key) -> Result<(), Failure> {
    let keyring_path = || {
        context.settings()?.keyring().ok_or_else(|| {
            let text = "no keyring is configured; specify one with --keyring FILE, for example \
                        pki/keyring.toml";
            Failure::usage(text).with_hint(
                "a storage node has one in /etc/pacsvault/node, and `pacsvault security key restore` \
                 extracts one from the key bundle",
            )
        })
    };
    match command {
        Key::Status => print_status(context, context.settings()?.keyring().as_deref()).await,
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
        Key::Retire { force } => {
            let client = context.connect()?;
            let path = client.config().keyring.as_deref();
            context
                .out
                .print(&keyring::retire(&client, path, force).await?);
            if !has_signed_ca(context)? {
                eprint_line(DISTRIBUTE_KEYRING_HINT);
            }
            Ok(())
        }
        Key::Rotate { shares, bundle } if has_signed_ca(context)? => {
            rotate(context, &shares, bundle).await
        }
        Key::Rotate { shares, .. } => {
            let generation = keyring::rotate(&keyring_path()?, &shares)?;
            let awaited = vec!["all hosts".to_owned()];
            context.out.print(&KeyRotation {
                generation,
                awaited,
            });
            eprint_line(DISTRIBUTE_KEYRING_HINT);
            Ok(())
        }
        Key::Export {
            shares,
            threshold,
            out,
        } => export(context, &keyring_path()?, shares, threshold, out.as_deref()),
        Key::Import { files, generations } => {
            import(context, &keyring_path()?, &files, generations)
        }
        Key::Backup(args) => {
            // An administration directory has its keyring only in the bundle.
            let next_to_ca = context
                .settings()?
                .ca
                .map(|ca| ca.with_file_name(KEYRING_FILE));
            let path = keyring_path().or_else(|failure| next_to_ca.ok_or(failure))?;
            bundle::backup(context, &path, &args)
        }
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

/// Returns whether the cluster comes from `cluster create`, so that its hosts fetch their keys.
fn has_signed_ca(context: &Context) -> Result<bool, Failure> {
    let text = context
        .settings()?
        .ca
        .and_then(|ca| fs::read_to_string(ca).ok());
    Ok(text.is_some_and(|text| SignedTrust::parse(&text).is_some()))
}

async fn print_status(context: &Context, path: Option<&Path>) -> Result<(), Failure> {
    let file = path.map(load).transpose()?;
    let query = async {
        let client = context.connect()?;
        let report = client.admin().check_health().await?;
        Ok::<_, Failure>((report, client.admin().keys_in_use().await?))
    };
    let cluster = match query.await {
        Ok(cluster) => Some(cluster),
        Err(failure) if file.is_none() => return Err(failure),
        // The state of a local keyring is printed even if the cluster is unreachable.
        Err(failure) => {
            eprint_line(format!(
                "warning: cannot determine which key generations are in use: {}",
                failure.message
            ));
            None
        }
    };
    let status = KeyStatus::new(path.zip(file), cluster);
    context.out.print(&status);
    match status.missing_generations.as_slice() {
        [] => Ok(()),
        missing => {
            let text = format!(
                "the keyring cannot decrypt all stored data: key generations {missing:?} are \
                 missing"
            );
            Err(Failure::new(ErrorCode::KeysUnavailable, text)
                .with_hint("see docs/runbooks/keyring-outdated.md"))
        }
    }
}

async fn rotate(
    context: &Context,
    shares: &[PathBuf],
    bundle: Option<PathBuf>,
) -> Result<(), Failure> {
    if shares.is_empty() {
        return Err(Failure::usage(
            "pass the files of the recovery shares, or `-` to type them",
        ));
    }
    let client = context.connect()?;
    let bundle = find_bundle(&client, bundle)?;
    let progress = Progress::default();
    let on_progress = |awaited: &[String]| progress.show("fetch the new keys", awaited);
    let rotation = rotation::rotate_keys(&client, shares, &bundle, on_progress).await?;
    context.out.print(&rotation);
    eprint_line(format!(
        "Give each holder of a share the new {}.",
        path_text(&bundle)
    ));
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
    eprint_line(
        "You can delete recovery.key after you have stored the shares safely and run `pacsvault \
         security key backup`.",
    );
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

/// The key generations of a local keyring or of the nodes, and their use by the cluster.
struct KeyStatus<'a> {
    file: Option<(&'a Path, KeyringFile)>,
    /// `None` if the cluster could not be queried.
    active_generation: Option<u32>,
    /// The number of object versions that use each generation, if the cluster could be queried.
    generations: Vec<(u32, Option<u64>)>,
    /// The generations that stored data needs, but that the keyring does not contain.
    missing_generations: Vec<u32>,
    /// The hosts that lack the newest generation.
    awaited: Vec<String>,
}

impl<'a> KeyStatus<'a> {
    /// `cluster` has the number of object versions that use each generation.
    fn new(
        file: Option<(&'a Path, KeyringFile)>,
        cluster: Option<(v1::HealthReport, BTreeMap<u32, u64>)>,
    ) -> Self {
        let (report, in_use) = cluster.unzip();
        let nodes = report.as_ref().and_then(keyring::node_keyring);
        let numbers = match (&file, nodes) {
            (Some((_, file)), _) => Vec::from_iter(file.keyring.generations.keys().copied()),
            (None, Some(nodes)) => {
                Vec::from_iter(nodes.oldest_generation..=nodes.newest_generation)
            }
            (None, None) => Vec::new(),
        };
        let versions = |number| Some(in_use.as_ref()?.get(&number).copied().unwrap_or(0));
        let needed = in_use.iter().flat_map(BTreeMap::keys).copied();
        Self {
            file,
            active_generation: nodes.map(|nodes| nodes.active_generation),
            generations: Vec::from_iter(numbers.iter().map(|number| (*number, versions(*number)))),
            missing_generations: needed.filter(|number| !numbers.contains(number)).collect(),
            awaited: report.unwrap_or_default().awaited_keyrings,
        }
    }
}

impl Report for KeyStatus<'_> {
    fn json(&self) -> Value {
        let row = |(number, versions): &(u32, Option<u64>)| json!({"number": number, "versions": versions});
        let mut value = json!({
            "active_generation": self.active_generation, "awaited": self.awaited,
            "generations": Vec::from_iter(self.generations.iter().map(row)),
            "missing_generations": self.missing_generations,
        });
        if let Some((path, KeyringFile { keyring, provider })) = &self.file {
            value["keyring"] = json!(path_text(path));
            value["cluster"] = json!(keyring.cluster.to_string());
            value["provider"] = json!(provider_name(provider.as_ref()));
            value["exported"] = json!(keyring.exported_at.map(|time| time_text(time.0)));
            value["tenants"] = json!(tenant_names(keyring));
        }
        value
    }

    fn text(&self) -> String {
        let row = |&(number, versions): &(u32, Option<u64>)| {
            let state = match self.active_generation {
                Some(active) if number == active => "active".to_owned(),
                Some(active) if number > active && !self.awaited.is_empty() => {
                    format!("waiting for {}", list_text(self.awaited.clone(), 5))
                }
                Some(_) | None => String::new(),
            };
            let versions = versions.map_or_else(|| "?".to_owned(), |count| count.to_string());
            vec![number.to_string(), versions, state]
        };
        let rows: Vec<Vec<String>> = self.generations.iter().map(row).collect();
        let table = format_table(&["GENERATION", "OBJECT VERSIONS", "STATE"], &rows);
        let Some((path, KeyringFile { keyring, provider })) = &self.file else {
            return table;
        };
        let shares = match keyring.exported_at {
            Some(time) => format!("exported at {}", time_text(time.0)),
            None => "NOT EXPORTED. If you lose the key files, all stored data is lost; run \
                     `pacsvault security key export`."
                .to_owned(),
        };
        let tenants =
            tenant_names(keyring).map_or_else(|| "all".to_owned(), |names| names.join(", "));
        format!(
            "Keyring:          {}\nCluster:          {}\nTenants:          {tenants}\nKey \
             provider:     {}\nRecovery shares:  {shares}\n\n{table}",
            path_text(path),
            keyring.cluster,
            provider_name(provider.as_ref()),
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

impl Report for KeyRotation {
    fn json(&self) -> Value {
        json!({"generation": self.generation, "active": self.awaited.is_empty(), "awaited": self.awaited})
    }

    fn text(&self) -> String {
        let state = if self.awaited.is_empty() {
            "is now active".to_owned()
        } else {
            let hosts = list_text(self.awaited.clone(), 10);
            format!("becomes active automatically when it has reached {hosts}")
        };
        format!(
            "Created key generation {}, which {state}.\n`pacsvault security key status` shows the progress.",
            self.generation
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
            format!("Retired key generations {retired:?}. Destroy all older copies of the keyring.")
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
            "Set the key provider of {} to {}.",
            path_text(self.path),
            self.provider
        )
    }
}
