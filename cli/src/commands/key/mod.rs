//! The `key` commands, which manage encryption keys. Only `status`, `rewrap` and `retire` contact the cluster.
//!
//! **Invariants.** A key file is written atomically, and `recovery.key` never replaces an existing file. Only `export`
//! prints secrets.

mod bundle;

use std::path::{Path, PathBuf};

use pacsvault_admin::keyring::{self, Retirement, ShareExport, load};
use pacsvault_cli_args::{Key, Provider as Guard};
use pacsvault_files::Taken;
use pacsvault_keys::{Guarded, Provider};
use pacsvault_model::ids::WallMillis;
use pacsvault_ports::peer::ErrorCode;
use pacsvault_runtime::wall_now;
use serde_json::json;

use crate::{
    context::Context,
    failure::Failure,
    output::{counted, is_incomplete, path_text, remark, table, time_text},
};

/// What must be done after the keyring was changed.
const HAND_OUT: &str = "Distribute the updated keyring.toml to all nodes and gateways. They reload it automatically.";

/// Runs one of them.
pub async fn run(context: &Context, command: Key) -> Result<(), Failure> {
    let path = || {
        context.settings()?.keyring().ok_or_else(|| {
            let text = "no keyring is configured; specify one with --keyring FILE, for example pki/keyring.toml";
            Failure::usage(text)
                .hint("create a keyring with `pacsvault pki init`, or recover a lost one with `pacsvault key import`")
        })
    };
    match command {
        Key::Status => status(context, &path()?).await,
        Key::Rewrap => rewrap(context).await,
        Key::Retire => retire(context, &path()?).await,
        Key::Rotate { within } => {
            let from = WallMillis(wall_now().0 + u64::try_from(within.as_millis()).unwrap_or(u64::MAX));
            rotate(context, &path()?, from)
        }
        Key::Export { shares, threshold, out } => export(context, &path()?, shares, threshold, out.as_deref()),
        Key::Import { files, generations } => import(context, &path()?, &files, generations),
        Key::Backup(args) => bundle::backup(context, &path()?, &args),
        Key::Restore { bundle, shares, to } => bundle::restore(context, &bundle, &to, &shares),
        Key::Provider(guard) => protect(context, &path()?, guard),
    }
}

fn guard_name(provider: Option<&Provider>) -> String {
    match provider {
        None => "file".to_owned(),
        Some(Provider::Vault { address, key, .. }) => format!("vault {address}, key {key}"),
        Some(Provider::Pkcs11 { token, key, .. }) => format!("pkcs11 token {token}, key {key}"),
    }
}

async fn status(context: &Context, path: &Path) -> Result<(), Failure> {
    let Guarded { keyring, provider } = load(path)?;
    // Without a cluster there is still something to tell.
    let in_use = match context.connect() {
        Ok(client) => client.admin().keys_in_use().await.map_err(Failure::from),
        Err(failure) => Err(failure),
    };
    let in_use = in_use
        .inspect_err(|why| {
            remark(format!("warning: cannot determine which key generations are in use: {}", why.message))
        })
        .ok();
    let (present, exported) = (keyring.present(wall_now()), keyring.exported.map(|at| time_text(at.0)));
    let versions = |number: u32| in_use.as_ref().map(|in_use| in_use.get(&number).copied().unwrap_or(0));
    let needed = in_use.iter().flatten().map(|(number, _)| *number);
    let missing: Vec<u32> = needed.filter(|number| !keyring.generations.contains_key(number)).collect();
    let generations: Vec<_> = keyring
        .generations
        .iter()
        .map(|(number, one)| json!({"number": number, "active_from": time_text(one.from.0), "versions": versions(*number)}))
        .collect();
    let value = json!({
        "keyring": path_text(path), "cluster": keyring.cluster.to_string(), "provider": guard_name(provider.as_ref()),
        "exported": exported, "active_generation": present, "generations": generations, "missing_generations": missing,
    });
    context.out.either(&value, || {
        let row = |(number, one): (&u32, &pacsvault_keys::keyring::Generation)| {
            let state = if *number == present { "active" } else { "" };
            let from = if one.from.0 == 0 { "cluster creation".to_owned() } else { time_text(one.from.0) };
            let versions = versions(*number).map_or_else(|| "?".to_owned(), |count| count.to_string());
            vec![number.to_string(), from, versions, state.to_owned()]
        };
        let rows: Vec<Vec<String>> = keyring.generations.iter().map(row).collect();
        format!(
            "Keyring:          {}\nCluster:          {}\nKey provider:     {}\nRecovery shares:  {}\n\n{}",
            path_text(path),
            keyring.cluster,
            guard_name(provider.as_ref()),
            exported.map_or_else(
                || "NOT EXPORTED. If you lose the key files, all stored data is lost; run `pacsvault key export`."
                    .to_owned(),
                |at| format!("exported at {at}")
            ),
            table(&["GENERATION", "ACTIVE FROM", "OBJECT VERSIONS", "STATE"], &rows)
        )
    });
    match missing.as_slice() {
        [] => Ok(()),
        missing => {
            let text = format!("this keyring cannot decrypt all stored data: key generations {missing:?} are missing");
            Err(Failure::failed(ErrorCode::KeysUnavailable, text).hint("use the latest keyring.toml of this cluster"))
        }
    }
}

/// For clusters none of whose nodes has keys: those that have do it by themselves.
async fn rewrap(context: &Context) -> Result<(), Failure> {
    let client = context.connect()?;
    let bar = context.out.count_bar(client.admin().keys_in_use().await?.values().sum());
    let count = client.coordinator().rewrap(&|found| bar.inc(found)).await?;
    bar.finish_and_clear();
    context.out.either(&json!({"rewrapped": count}), || {
        format!("Rewrapped {} with the active key generation.", counted(count, "data key"))
    });
    Ok(())
}

fn rotate(context: &Context, path: &Path, from: WallMillis) -> Result<(), Failure> {
    let newest = keyring::rotate(path, from)?;
    let from = time_text(from.0);
    context.out.either(&json!({"generation": newest, "active_from": from, "keyring": path_text(path)}), || {
        format!(
            "Created key generation {newest}, which becomes active at {from}. Complete this step before then:\n  \
             {HAND_OUT}\n\nRun `pacsvault key status` to follow the rewrapping of existing data."
        )
    });
    Ok(())
}

async fn retire(context: &Context, path: &Path) -> Result<(), Failure> {
    let guarded = load(path)?;
    let Retirement { retired, active } = keyring::retire(&context.connect()?, path, guarded).await?;
    context.out.either(&json!({"retired": retired}), || match retired.len() {
        0 => format!("No key generation is older than the active generation ({active})."),
        _ => format!("Retired key generations {retired:?}.\n\n{HAND_OUT} Then destroy all older copies of the file."),
    });
    Ok(())
}

fn export(context: &Context, path: &Path, count: u8, threshold: u8, out: Option<&Path>) -> Result<(), Failure> {
    let export = ShareExport::new(path, count, threshold)?;
    if let Some(dir) = out {
        export.write_files(dir)?;
    }
    let files = out.map(path_text);
    let printed = if out.is_some() { Vec::new() } else { export.lines.clone() };
    context.out.either(&json!({"shares": printed, "threshold": threshold, "dir": files}), || match &files {
        Some(dir) => {
            format!(
                "Wrote {} to {dir}. Print them, then delete the files.",
                counted(export.lines.len(), "recovery share")
            )
        }
        None => export.texts.join("\n"),
    });
    if is_incomplete() {
        // The failure is told at the end. Nobody has these shares: the warning must stay.
        return Ok(());
    }
    export.record_delivery()?;
    remark(format!(
        "{HAND_OUT} This clears the warning in `pacsvault status`.\nYou can delete recovery.key after you have stored \
         the shares safely and run `pacsvault key backup`."
    ));
    Ok(())
}

fn import(context: &Context, path: &Path, files: &[PathBuf], generations: u32) -> Result<(), Failure> {
    let key = keyring::import(path, files, generations, || {
        remark(format!("Recovered {} with {}.", path_text(path), counted(generations as usize, "generation")));
    })?;
    context.out.either(&json!({"root_key": path_text(&key), "keyring": path_text(path)}), || {
        format!("The root key is in {}. Delete this file when you no longer need it.", path_text(&key))
    });
    Ok(())
}

fn protect(context: &Context, path: &Path, guard: Guard) -> Result<(), Failure> {
    let keyring = load(path)?.keyring;
    let provider = match guard {
        Guard::File => None,
        Guard::Vault(vault) => Some(Provider::Vault {
            address: vault.address,
            key: vault.name,
            mount: vault.mount,
            token_file: vault.token_file,
            ca: vault.server_ca,
        }),
        Guard::Pkcs11(token) => Some(Provider::Pkcs11 {
            module: token.module,
            token: token.token,
            key: token.name,
            pin_file: token.pin_file,
        }),
    };
    let name = guard_name(provider.as_ref());
    Guarded { keyring, provider }.save(path, Taken::Replace)?;
    context.out.either(&json!({"keyring": path_text(path), "provider": name}), || {
        format!("Set the key provider of {} to {name}.\n{HAND_OUT}", path_text(path))
    });
    Ok(())
}
