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
use pacsvault_runtime::wall_now;
use pacsvault_security::{
    Authority, Role,
    pki::{Known, Request, read_certificates},
};
use serde_json::json;

use super::{
    Context,
    args::{Cli, Pki, Sample},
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
                    "cluster {cluster}\n  {folder}/ca.pem  give it to everybody\n  {folder}/ca.key  keep it here: it makes members\n  \
                     {folder}/keyring.toml  for nodes and gateways: content is encrypted with it\n  \
                     {folder}/recovery.key  keep it offline: it makes keyring.toml again\n\n\
                     WHOEVER LOSES BOTH FILES OF KEYS LOSES EVERY STUDY. Put them on paper now:\n  \
                     pacsvault key export --keyring {folder}/keyring.toml --shares 5 --threshold 3\n\n\
                     next, one certificate each:\n  \
                     pacsvault pki issue {folder} --role node NAME --host ADDRESS   for every node\n  \
                     pacsvault pki issue {folder} --role operator NAME              to make the cluster and look after it\n  \
                     pacsvault pki issue {folder} --role gateway NAME               to write and read studies"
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
                        format!("give ca.pem, keyring.toml and these two files to node {name}, then start pacsvault-node there")
                    }
                    Role::Gateway | Role::Operator | Role::Auditor | Role::Backup => {
                        format!("use it: pacsvault --ca {}/ca.pem --cert {cert} --key {key} ...", shown(&ca_dir))
                    }
                };
                format!("{role} {name}, valid {days} days\n  {cert}\n  {key}\n{next}")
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
                    format!("{} {}, valid {days} days\n  {cert}\n  {key}", identity.role, identity.name)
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
                    "the next CA of cluster {cluster}\n  {to}/ca.pem\n  {to}/ca.key  keep it here: it makes members\n\n\
                     next, each step everywhere before the following one. A node reads its files on SIGHUP, a gateway by itself within 10 s:\n  \
                     1. trust both: cat {to}/ca.pem {from}/ca.pem > both.pem, and give it to everybody as ca.pem\n  \
                     2. renew: pacsvault pki renew OUT --ca-dir {to} CERTIFICATE..., and give everybody the new files\n  \
                     3. drop the old one: give everybody {to}/ca.pem\n\
                     keep {from}/ca.pem: receipts of before are verified with it"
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
                Err(why) => remark(format!("skipped {}: {}", shown(&file), why.message)),
            }
        }
    }
    found.sort_by_key(|listed| listed.known.end);
    let now = wall_now();
    if context.out.json {
        for listed in &found {
            let (ends, days_left) = (time_text(listed.known.end.at.0), listed.days_left(now));
            let value =
                json!({"holder": listed.holder(), "ends": ends, "days_left": days_left, "file": shown(&listed.file)});
            context.out.value(&value);
        }
    } else {
        let row = |listed: &Listed| {
            let ends = time_text(listed.known.end.at.0);
            vec![listed.holder(), ends, listed.days_left(now).to_string(), shown(&listed.file)]
        };
        let rows: Vec<Vec<String>> = found.iter().map(row).collect();
        context.out.say(table(&["HOLDER", "ENDS", "DAYS LEFT", "FILE"], &rows));
    }
    match found.iter().filter(|listed| listed.known.end.is_told(now)).count() {
        0 => Ok(()),
        count => {
            let text = format!("{} ended or about to end", counted(count, "certificate"));
            Err(Failure::failed("PV-CERTIFICATE-ENDS", text).hint("`pacsvault pki renew` makes the next ones"))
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
        return Err(Failure::usage("nothing to make: give --slices or --frames"));
    }
    let recipe = Recipe { seed: args.seed, slices: args.slices, frames: args.frames };
    let bar = context.out.bytes_bar(u64::from(args.slices + args.frames) * (512 << 10));
    let mut bytes = 0;
    let paths = synthetic::write_study(&args.dir, recipe, |written| {
        bytes += written;
        bar.inc(written);
    });
    bar.finish_and_clear();
    let paths = paths.map_err(|error| Failure::failed("PV-FILE", format!("cannot write the study: {error:#}")))?;
    let study = synthetic::study_uid(recipe);
    let value = json!({"study": study, "files": paths.len(), "bytes": bytes, "dir": shown(&args.dir)});
    context.out.either(&value, || {
        format!(
            "study {study}: {}, {} in {}\nnext: pacsvault put {2}",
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
    stdout
        .write_all(&script)
        .and_then(|()| stdout.flush())
        .map_err(|error| Failure::failed("PV-FILE", format!("cannot write the script to standard output: {error}")))
}
