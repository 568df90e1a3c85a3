//! The `pki` commands, which manage certificates. Only `rotate-ca` contacts a cluster.

mod secrets;

use std::{
    fs, io,
    path::{Path, PathBuf},
};

use pacsvault_admin::{
    keyring, kubernetes,
    rotation::{self, FORMER_CA_FILE, Successor},
};
use pacsvault_cli_args::Pki;
use pacsvault_keys::file::{KEYRING_FILE, ROOT_KEY_FILE};
use pacsvault_model::ids::{ClusterId, WallMillis};
use pacsvault_ports::peer::ErrorCode;
use pacsvault_runtime::wall_now;
use pacsvault_security::{
    Authority, Identity, Role,
    pki::{CertificateInfo, CertificateRequest, IssuedFiles, read_certificates},
};
use serde_json::{Value, json};

use crate::{
    commands::shared::keyring::{Progress, find_bundle},
    context::Context,
    failure::Failure,
    output::{Listing, Report, Row, count_text, eprint_line, path_text, report_done, time_text},
};

pub async fn run(context: &Context, command: Pki) -> Result<(), Failure> {
    match command {
        Pki::Init {
            dir,
            ca_dir: Some(old_dir),
            ..
        } => {
            Authority::open(&old_dir)?.create_successor(&dir, wall_now())?;
            let text = format!(
                "Created a new CA in {}. To switch to it, see docs/operations/kubernetes/keys.md.",
                path_text(&dir)
            );
            report_done(context.out, text)?;
        }
        Pki::Init { dir, .. } => {
            keyring::check_absent(&dir)?;
            let authority = Authority::create(&dir, wall_now())?;
            keyring::create(&dir, authority.cluster())?;
            context.out.print(&AuthorityCreated {
                cluster: authority.cluster(),
                dir: &dir,
            });
        }
        Pki::HostCa { dir } => {
            Authority::open(&dir)?.create_host_authority(&dir, wall_now())?;
            report_done(
                context.out,
                format!(
                    "Created {}.",
                    path_text(&dir.join(pacsvault_security::pki::HOST_CA_FILE))
                ),
            )?;
        }
        Pki::Issue {
            dir,
            ca_dir,
            role,
            name,
            hosts,
            days,
        } => {
            let ca_dir = ca_dir.unwrap_or_else(|| dir.clone());
            let authority = Authority::open(&ca_dir)?;
            let request = CertificateRequest {
                role,
                name: &name,
                hosts: &hosts,
                now: wall_now(),
                days,
            };
            let files = authority.issue(&dir, &request)?;
            context.out.print(&CertificateIssued {
                cluster: authority.cluster(),
                request: &request,
                files: &files,
                ca_dir: &ca_dir,
            });
        }
        Pki::Renew {
            dir,
            ca_dir,
            certificates,
            days,
        } => {
            let authority = Authority::open(&ca_dir)?;
            for path in certificates {
                let old_pem = fs::read_to_string(&path)
                    .map_err(|error| Failure::file("read", &path, &error))?;
                let (identity, files) = authority.renew(&dir, &old_pem, wall_now(), days)?;
                context.out.print(&CertificateRenewed {
                    identity,
                    files,
                    days,
                });
            }
        }
        Pki::List { paths } => return list(context, &paths),
        Pki::Secrets {
            dir,
            disk_sites,
            object_store_sites,
            witness_sites,
            namespace,
            eviction_webhook,
            backup,
            without_keys,
            gateway_name,
            gateway_tenants,
        } => {
            let options = kubernetes::Options {
                has_disks: !disk_sites.is_empty(),
                object_store_sites,
                witness_sites,
                namespace,
                eviction_webhook,
                backup,
                without_keys,
                gateway_sites: disk_sites,
                gateway_name,
                gateway_tenants,
            };
            return secrets::run(context, &dir, &options);
        }
        Pki::RotateCa {
            shares,
            bundle,
            ca_dir,
        } => return rotate_ca(context, &shares, bundle, ca_dir.as_deref()).await,
    }
    Ok(())
}

async fn rotate_ca(
    context: &Context,
    shares: &[PathBuf],
    bundle: Option<PathBuf>,
    external_dir: Option<&Path>,
) -> Result<(), Failure> {
    let client = context.connect()?;
    let ca = &client.config().ca;
    let bundle = find_bundle(&client, bundle)?;
    let successor = external_dir.map_or_else(|| Successor::generate(&client), Successor::load)?;
    let progress = Progress::default();
    let former = rotation::rotate_ca(&client, shares, &bundle, &successor, |step, awaited| {
        progress.show(step, awaited);
    })
    .await?;
    let former_path = ca.with_file_name(FORMER_CA_FILE);
    fs::write(&former_path, former)
        .map_err(|error| Failure::file("write", &former_path, &error))?;
    report_done(
        context.out,
        format!(
            "Replaced the CA. Give each holder of a share the new {}; the earlier bundles have the old \
             CA.\nEarlier receipts, backups and audit exports verify with {}.\nPrograms that do not \
             renew their own certificates need new files now; see \
             docs/operations/certificates.md#renew-certificates.",
            path_text(&bundle),
            path_text(&former_path)
        ),
    )
}

/// A certificate in a file.
struct CertificateEntry {
    info: CertificateInfo,
    file: PathBuf,
}

impl CertificateEntry {
    /// Reads all certificates in the file at `path`.
    fn read_all(path: &Path) -> Result<Vec<Self>, Failure> {
        let text = fs::read_to_string(path).map_err(|error| Failure::file("read", path, &error))?;
        let certificates = read_certificates(&text, &path_text(path))?;
        Ok(certificates
            .into_iter()
            .map(|info| Self {
                info,
                file: path.to_owned(),
            })
            .collect())
    }

    fn subject(&self) -> String {
        self.info
            .identity
            .as_ref()
            .map_or_else(|| "ca".to_owned(), ToString::to_string)
    }

    fn days_left(&self, now: WallMillis) -> u64 {
        self.info.expiry.at.0.saturating_sub(now.0) / 86_400_000
    }
}

struct CertificateRow {
    subject: String,
    expires: String,
    days_left: u64,
    file: String,
}

impl Row for CertificateRow {
    fn json(&self) -> Value {
        json!({"subject": self.subject, "expires": self.expires, "days_left": self.days_left, "file": self.file})
    }

    fn cells(&self) -> Vec<String> {
        vec![
            self.subject.clone(),
            self.expires.clone(),
            self.days_left.to_string(),
            self.file.clone(),
        ]
    }
}

/// Lists the certificates in `paths` in order of expiry. Fails if any has expired or expires soon.
fn list(context: &Context, paths: &[PathBuf]) -> Result<(), Failure> {
    let mut certificates = Vec::new();
    for path in paths {
        if !path.is_dir() {
            certificates.extend(CertificateEntry::read_all(path)?);
            continue;
        }
        for file in pem_files(path)? {
            match CertificateEntry::read_all(&file) {
                Ok(entries) => certificates.extend(entries),
                // The directory may also contain keys and the certificates of other software.
                Err(failure) => {
                    eprint_line(format!("Skipped {}: {}", path_text(&file), failure.message))
                }
            }
        }
    }
    certificates.sort_by_key(|entry| entry.info.expiry);
    let now = wall_now();
    let mut listing = Listing::new(context.out);
    for entry in &certificates {
        listing.push(&CertificateRow {
            subject: entry.subject(),
            expires: time_text(entry.info.expiry.at.0),
            days_left: entry.days_left(now),
            file: path_text(&entry.file),
        });
    }
    listing.finish(&["SUBJECT", "EXPIRES", "DAYS LEFT", "FILE"]);
    match certificates
        .iter()
        .filter(|entry| entry.info.expiry.needs_renewal(now))
        .count()
    {
        0 => Ok(()),
        count => {
            let text = format!(
                "{} expired or will expire soon",
                count_text(count, "certificate")
            );
            Err(Failure::new(ErrorCode::CertificateExpiring, text)
                .with_hint("renew certificates with `pacsvault security pki renew`"))
        }
    }
}

/// Returns the `*.pem` files in `dir`, sorted by name.
fn pem_files(dir: &Path) -> Result<Vec<PathBuf>, Failure> {
    let to_failure = |error: io::Error| Failure::file("list", dir, &error);
    let entries = fs::read_dir(dir)
        .map_err(to_failure)?
        .collect::<Result<Vec<_>, _>>()
        .map_err(to_failure)?;
    let mut files: Vec<PathBuf> = entries.iter().map(fs::DirEntry::path).collect();
    files.retain(|file| file.extension().is_some_and(|extension| extension == "pem"));
    files.sort();
    Ok(files)
}

struct AuthorityCreated<'a> {
    cluster: ClusterId,
    dir: &'a Path,
}

impl Report for AuthorityCreated<'_> {
    fn json(&self) -> Value {
        let Self { cluster, dir } = *self;
        json!({
            "cluster": cluster.to_string(), "ca": path_text(&dir.join("ca.pem")),
            "ca_key": path_text(&dir.join("ca.key")), "keyring": path_text(&dir.join(KEYRING_FILE)),
            "root_key": path_text(&dir.join(ROOT_KEY_FILE)),
        })
    }

    fn text(&self) -> String {
        let cluster = self.cluster;
        let dir = path_text(self.dir);
        format!(
            "Created the certificate authority (CA) and encryption keys for cluster {cluster}.\n  \
             {dir}/ca.pem        CA certificate; distribute it to all nodes and clients\n  \
             {dir}/ca.key        CA private key, used to issue certificates; keep it secret\n  \
             {dir}/keyring.toml  Encryption keys of all tenants; distribute them to nodes\n  \
             {dir}/recovery.key  Root key that can regenerate keyring.toml; keep it \
             offline\n\nWARNING: If you lose both keyring.toml and recovery.key, all stored data \
             is permanently lost.\nExport recovery shares now:\n  pacsvault security key export --keyring \
             {dir}/keyring.toml --shares 5 --threshold 3\n\nThen issue a certificate for each \
             node, operator and gateway:\n  pacsvault security pki issue {dir} --role node NAME --host \
             ADDRESS\n  pacsvault security pki issue {dir} --role operator NAME\n  pacsvault security pki issue \
             {dir} --role gateway NAME"
        )
    }
}

struct CertificateIssued<'a> {
    cluster: ClusterId,
    request: &'a CertificateRequest<'a>,
    files: &'a IssuedFiles,
    ca_dir: &'a Path,
}

impl Report for CertificateIssued<'_> {
    fn json(&self) -> Value {
        let CertificateRequest {
            role, name, days, ..
        } = *self.request;
        json!({
            "role": role.as_str(), "name": name, "cluster": self.cluster.to_string(), "days": days,
            "cert": path_text(&self.files.certificate), "key": path_text(&self.files.key),
        })
    }

    fn text(&self) -> String {
        let CertificateRequest {
            role, name, days, ..
        } = *self.request;
        let cert = path_text(&self.files.certificate);
        let key = path_text(&self.files.key);
        let next_step = match role {
            Role::Node => {
                format!(
                    "Copy these two files, ca.pem and keyring.toml to node {name}, then start \
                     pacsvault-node on it.\nDo not copy keyring.toml to the host of a cloud \
                     provider. For an object store node, see `pacsvault security key object-store`."
                )
            }
            Role::Gateway => {
                format!(
                    "Write a keyring for the tenants that gateway {name} serves:\n  pacsvault security key \
                     restrict main --keyring {0}/keyring.toml --out {0}/gateway-keyring.toml\nCopy \
                     these two files and ca.pem to the gateway, and install that keyring there as \
                     keyring.toml.\nA client that sets via_node needs no keyring.",
                    path_text(self.ca_dir)
                )
            }
            Role::Operator | Role::Auditor | Role::Backup => {
                format!(
                    "To use it, run: pacsvault --ca {}/ca.pem --cert {cert} --key {key} COMMAND",
                    path_text(self.ca_dir)
                )
            }
        };
        format!(
            "Issued a certificate for {role} {name}, valid for {days} days.\n  {cert}\n  \
             {key}\n{next_step}"
        )
    }
}

struct CertificateRenewed {
    identity: Identity,
    files: IssuedFiles,
    days: u32,
}

impl Report for CertificateRenewed {
    fn json(&self) -> Value {
        let Self {
            identity,
            files,
            days,
        } = self;
        json!({
            "role": identity.role.as_str(), "name": identity.name, "cluster": identity.cluster.to_string(),
            "days": days, "cert": files.certificate, "key": files.key,
        })
    }

    fn text(&self) -> String {
        let Self {
            identity,
            files,
            days,
        } = self;
        let cert = files.certificate.display();
        let key = files.key.display();
        format!(
            "Renewed the certificate of {} {}, valid for {days} days.\n  {cert}\n  {key}",
            identity.role, identity.name
        )
    }
}
