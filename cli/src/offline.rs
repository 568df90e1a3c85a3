//! Commands that need no cluster: certificates, synthetic studies, completion.

use std::{
    fs,
    io::{self, Write},
    path::{Path, PathBuf},
};

use clap::CommandFactory;
use clap_complete::Shell;
use pacsvault_keys::file::{KEYRING, ROOT_KEY};
use pacsvault_model::ids::WallMillis;
use pacsvault_ports::peer::ErrorCode;
use pacsvault_runtime::wall_now;
use pacsvault_security::{
    Authority, Role,
    pki::{Known, Request, read_certificates},
};
use serde_json::json;

use super::{
    Context,
    args::{Cli, Pki, Sample, man},
    failure::Failure,
    keys,
    output::{counted, remark, shown, size_text, table, time_text},
    secrets,
    synthetic::{self, Recipe},
};

/// Certificates.
pub fn pki(context: &Context, command: Pki) -> Result<(), Failure> {
    match command {
        Pki::Init { dir } => {
            keys::refuse_others(&dir)?;
            let authority = Authority::create(&dir, wall_now())?;
            keys::create(&dir, authority.cluster())?;
            let (cluster, folder) = (authority.cluster().to_string(), shown(&dir));
            let value = json!({
                "cluster": cluster, "ca": shown(&dir.join("ca.pem")), "ca_key": shown(&dir.join("ca.key")),
                "keyring": shown(&dir.join(KEYRING)), "root_key": shown(&dir.join(ROOT_KEY)),
            });
            context.out.either(&value, || {
                format!(
                    "Created the certificate authority (CA) and encryption keys for cluster {cluster}.\n  \
                     {folder}/ca.pem        CA certificate; distribute it to all nodes and clients\n  \
                     {folder}/ca.key        CA private key, used to issue certificates; keep it secret\n  \
                     {folder}/keyring.toml  Encryption keys; distribute them to nodes and gateways\n  \
                     {folder}/recovery.key  Root key that can regenerate keyring.toml; keep it offline\n\n\
                     WARNING: If you lose both keyring.toml and recovery.key, all stored data is permanently lost.\n\
                     Export recovery shares now:\n  \
                     pacsvault key export --keyring {folder}/keyring.toml --shares 5 --threshold 3\n\n\
                     Then issue a certificate for each node, operator and gateway:\n  \
                     pacsvault pki issue {folder} --role node NAME --host ADDRESS\n  \
                     pacsvault pki issue {folder} --role operator NAME\n  \
                     pacsvault pki issue {folder} --role gateway NAME"
                )
            });
        }
        Pki::Issue { dir, ca_dir, role, name, hosts, days } => {
            let ca_dir = ca_dir.unwrap_or_else(|| dir.clone());
            let authority = Authority::open(&ca_dir)?;
            let request = Request { role, name: &name, hosts: &hosts, now: wall_now(), days };
            let files = authority.issue(&dir, &request)?;
            let value = json!({
                "role": role.as_str(), "name": name, "cluster": authority.cluster().to_string(), "days": days,
                "cert": shown(&files.certificate), "key": shown(&files.key),
            });
            context.out.either(&value, || {
                let (cert, key) = (shown(&files.certificate), shown(&files.key));
                let next = match role {
                    Role::Node => {
                        format!(
                            "Copy these two files, ca.pem and keyring.toml to node {name}, then start pacsvault-node \
                             on it."
                        )
                    }
                    Role::Gateway | Role::Operator | Role::Auditor | Role::Backup => {
                        format!(
                            "To use it, run: pacsvault --ca {}/ca.pem --cert {cert} --key {key} COMMAND",
                            shown(&ca_dir)
                        )
                    }
                };
                format!("Issued a certificate for {role} {name}, valid for {days} days.\n  {cert}\n  {key}\n{next}")
            });
        }
        Pki::Renew { dir, ca_dir, certificates, days } => {
            let authority = Authority::open(&ca_dir)?;
            for path in certificates {
                let old = fs::read_to_string(&path).map_err(|error| Failure::file("read", &path, &error))?;
                let (identity, files) = authority.renew(&dir, &old, wall_now(), days)?;
                let value = json!({
                    "role": identity.role.as_str(), "name": identity.name, "cluster": identity.cluster.to_string(),
                    "days": days, "cert": files.certificate, "key": files.key,
                });
                context.out.either(&value, || {
                    let (cert, key) = (files.certificate.display(), files.key.display());
                    format!(
                        "Renewed the certificate of {} {}, valid for {days} days.\n  {cert}\n  {key}",
                        identity.role, identity.name
                    )
                });
            }
        }
        Pki::List { paths } => return list(context, &paths),
        Pki::Secrets { dir, nodes, namespace, eviction_webhook, backup, without_keys } => {
            return secrets::run(
                context,
                &dir,
                &nodes,
                &namespace,
                secrets::Wanted { eviction_webhook, backup, without_keys },
            );
        }
        Pki::RotateCa { from, to } => {
            let authority = Authority::open(&from)?.follow(&to, wall_now())?;
            let cluster = authority.cluster().to_string();
            let value = json!({"cluster": cluster, "ca": to.join("ca.pem"), "ca_key": to.join("ca.key")});
            context.out.either(&value, || {
                let (from, to) = (from.display(), to.display());
                format!(
                    "Created a new CA for cluster {cluster}.\n  {to}/ca.pem  CA certificate\n  {to}/ca.key  CA \
                     private key, used to issue certificates; keep it secret\n\nComplete each step on all nodes, \
                     gateways and clients before you start the next one.\nNodes reload their certificates on SIGHUP. \
                     Gateways reload them automatically within 10 s.\n  1. Trust both CAs. Create this file and \
                     distribute it as ca.pem:\n       cat {to}/ca.pem {from}/ca.pem > both.pem\n  2. Renew all \
                     certificates and distribute the new files:\n       pacsvault pki renew OUT --ca-dir {to} \
                     CERTIFICATE...\n  3. Stop trusting the old CA: distribute {to}/ca.pem as ca.pem.\n\nKeep \
                     {from}/ca.pem. You need it to verify receipts that were signed before the rotation."
                )
            });
        }
    }
    Ok(())
}

/// A certificate in a file.
struct Listed {
    known: Known,
    file: PathBuf,
}

impl Listed {
    /// The certificates of one file.
    fn in_file(path: &Path) -> Result<Vec<Self>, Failure> {
        let text = fs::read_to_string(path).map_err(|error| Failure::file("read", path, &error))?;
        let known = read_certificates(&text, &shown(path))?;
        Ok(known.into_iter().map(|known| Self { known, file: path.to_owned() }).collect())
    }

    fn holder(&self) -> String {
        self.known.identity.as_ref().map_or_else(|| "ca".to_owned(), ToString::to_string)
    }

    fn days_left(&self, now: WallMillis) -> u64 {
        self.known.end.at.0.saturating_sub(now.0) / 86_400_000
    }
}

/// Whose certificates there are, the one that ends first on top.
fn list(context: &Context, paths: &[PathBuf]) -> Result<(), Failure> {
    let mut found = Vec::new();
    for path in paths {
        if !path.is_dir() {
            found.extend(Listed::in_file(path)?);
            continue;
        }
        for file in pem_files(path)? {
            match Listed::in_file(&file) {
                Ok(listed) => found.extend(listed),
                // Keys and the certificates of other programs may lie beside ours.
                Err(why) => remark(format!("Skipped {}: {}", shown(&file), why.message)),
            }
        }
    }
    found.sort_by_key(|listed| listed.known.end);
    let now = wall_now();
    if context.out.json {
        for listed in &found {
            let (ends, days_left) = (time_text(listed.known.end.at.0), listed.days_left(now));
            let value = json!({"subject": listed.holder(), "expires": ends, "days_left": days_left, "file": shown(&listed.file)});
            context.out.value(&value);
        }
    } else {
        let row = |listed: &Listed| {
            let ends = time_text(listed.known.end.at.0);
            vec![listed.holder(), ends, listed.days_left(now).to_string(), shown(&listed.file)]
        };
        let rows: Vec<Vec<String>> = found.iter().map(row).collect();
        context.out.say(table(&["SUBJECT", "EXPIRES", "DAYS LEFT", "FILE"], &rows));
    }
    match found.iter().filter(|listed| listed.known.end.is_told(now)).count() {
        0 => Ok(()),
        count => {
            let text = format!("{} expired or will expire soon", counted(count, "certificate"));
            Err(Failure::failed(ErrorCode::CertificateExpiring, text)
                .hint("renew certificates with `pacsvault pki renew`"))
        }
    }
}

/// `*.pem` of a folder, by name.
fn pem_files(folder: &Path) -> Result<Vec<PathBuf>, Failure> {
    let failed = |error: io::Error| Failure::file("list", folder, &error);
    let entries = fs::read_dir(folder).map_err(failed)?.collect::<Result<Vec<_>, _>>().map_err(failed)?;
    let mut files: Vec<PathBuf> = entries.iter().map(fs::DirEntry::path).collect();
    files.retain(|file| file.extension().is_some_and(|extension| extension == "pem"));
    files.sort();
    Ok(files)
}

/// A synthetic study.
pub fn sample(context: &Context, args: Sample) -> Result<(), Failure> {
    if args.slices == 0 && args.frames == 0 {
        return Err(Failure::usage("cannot generate an empty study; set --slices or --frames to at least 1"));
    }
    let recipe = Recipe { seed: args.seed, slices: args.slices, frames: args.frames };
    let bar = context.out.bytes_bar(u64::from(args.slices + args.frames) * (512 << 10));
    let mut bytes = 0;
    let paths = synthetic::write_study(&args.dir, recipe, |written| {
        bytes += written;
        bar.inc(written);
    });
    bar.finish_and_clear();
    let paths = paths.map_err(|error| {
        Failure::failed(ErrorCode::FileError, format!("cannot write the generated study: {error:#}"))
    })?;
    let study = synthetic::study_uid(recipe);
    let value = json!({"study": study, "files": paths.len(), "bytes": bytes, "dir": shown(&args.dir)});
    context.out.either(&value, || {
        format!(
            "Generated study {study} with {} ({}) in {}.\nTo store it, run: pacsvault study put {2}",
            counted(paths.len(), "file"),
            size_text(bytes),
            shown(&args.dir)
        )
    });
    Ok(())
}

/// A completion script.
pub fn completion(shell: Shell) -> Result<(), Failure> {
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut Cli::command(), "pacsvault", &mut script);
    let mut stdout = std::io::stdout().lock();
    stdout.write_all(&script).and_then(|()| stdout.flush()).map_err(|error| {
        Failure::failed(ErrorCode::FileError, format!("cannot write the completion script to standard output: {error}"))
    })
}

/// Writes the man pages to `dir`.
pub fn man_pages(context: &Context, dir: &Path) -> Result<(), Failure> {
    let page_count = man::write_pages(dir).map_err(|error| Failure::file("write man pages to", dir, &error))?;
    let value = json!({"pages": page_count, "dir": shown(dir)});
    context.out.either(&value, || format!("Wrote {} to {}.", counted(page_count, "man page"), shown(dir)));
    Ok(())
}
