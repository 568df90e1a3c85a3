//! The `pki` commands, which manage certificates. Only `rotate-ca` contacts a cluster.

mod secrets;

use std::{
    fs,
    path::{Path, PathBuf},
};

use pacsvault_admin::{
    keyring, kubernetes,
    rotation::{self, FORMER_CA_FILE, Successor},
};
use pacsvault_cli_args::Pki;
use pacsvault_keys::file::{KEYRING_FILE, ROOT_KEY_FILE};
use pacsvault_model::ids::ClusterId;
use pacsvault_runtime::wall_now;
use pacsvault_security::{
    Authority,
    pki::{CertificateRequest, IssuedFiles},
};
use serde_json::{Value, json};

use crate::{
    commands::shared::keyring::{Progress, find_bundle},
    context::Context,
    failure::Failure,
    output::{Report, path_text, report_done},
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
            role,
            name,
            hosts,
            days,
        } => {
            let authority = Authority::open(&dir)?;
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
                ca_dir: &dir,
            });
        }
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
             {dir}/ca.pem        CA certificate\n  \
             {dir}/ca.key        CA private key, used to issue certificates; keep it secret\n  \
             {dir}/keyring.toml  Encryption keys of all tenants; keep them secret\n  \
             {dir}/recovery.key  Root key that can regenerate keyring.toml; keep it \
             offline\n\nWARNING: If you lose both keyring.toml and recovery.key, all stored data \
             is permanently lost.\nExport recovery shares now:\n  pacsvault security key export --keyring \
             {dir}/keyring.toml --shares 5 --threshold 3"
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
        format!(
            "Issued a certificate for {role} {name}, valid for {days} days.\n  {cert}\n  \
             {key}\nTo use it, run: pacsvault --ca {}/ca.pem --cert {cert} --key {key} COMMAND",
            path_text(self.ca_dir)
        )
    }
}
