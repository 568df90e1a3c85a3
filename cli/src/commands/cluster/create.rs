//! The `cluster create` command. Each step is skipped if its result exists, so that the command can
//! be repeated, and can use keys that were restored for a disaster recovery.

use std::{fs, os::unix::fs::DirBuilderExt, path::Path, time::Duration};

use pacsvault_admin::{discovery, installation::Installation};
use pacsvault_cli::dev::command::run_cli;
use pacsvault_cli_args::host::CreateCluster;
use pacsvault_client::{Client, Config, Settings};
use pacsvault_model::{
    config::CertificatesConfig,
    ids::SiteName,
    wire::v1::{self, HostRole, host_command::Kind},
};
use pacsvault_ports::peer::{ErrorCode, InitCluster, PeerExt, Target};
use pacsvault_runtime::wall_now;
use pacsvault_security::{
    Identity, Role,
    enrollment::parse_chain,
    pki::{HostAuthority, generate_host_key},
};

use super::membership::validate_profiles;
use crate::{
    commands::host::{describe_host, read_node, setup_failure, start, to_command},
    context::Context,
    failure::Failure,
    output::{path_text, report_done},
};

const START_TIMEOUT: Duration = Duration::from_secs(300);
/// The files of the administration directory, and the commands that create them.
const STEPS: [(&str, &str); 5] = [
    ("pki/ca.pem", "security pki init pki"),
    ("pki/host-ca.key", "security pki host-ca pki"),
    (
        "shares",
        "security key export --keyring pki/keyring.toml --out shares",
    ),
    (
        "keys.bundle",
        "security key backup --keyring pki/keyring.toml --out keys.bundle",
    ),
    (
        "pki/operator-admin.pem",
        "security pki issue pki --role operator admin",
    ),
];

pub async fn run(context: &Context, args: CreateCluster) -> Result<(), Failure> {
    let profiles = validate_profiles(
        &args.sites,
        args.witness,
        Vec::new(),
        args.allow_write_outage,
    )?;
    let site: SiteName = context
        .global
        .site
        .as_deref()
        .unwrap_or_default()
        .parse()
        .map_err(|error| Failure::usage(format!("set --site to the site of this host: {error}")))?;
    let installation = describe_host(args.host, HostRole::Node, &[])?;
    let dir = args
        .out
        .or_else(|| Some(std::env::home_dir()?.join(".config/pacsvault")))
        .ok_or_else(|| Failure::usage("set --out"))?;
    let client_config = dir.join("config.toml");
    let endpoint = installation.endpoint();
    let settings = format!(
        "endpoints = [\"{endpoint}\"]\nca = \"pki/ca.pem\"\ncert = \"pki/operator-admin.pem\"\n\
         key = \"pki/operator-admin.key\"\n"
    );
    if fs::read_to_string(&client_config).is_ok_and(|existing| existing != settings) {
        return Err(Failure::usage(format!(
            "{} belongs to another cluster; choose a directory with --out",
            path_text(&client_config)
        )));
    }
    let is_installed = client_config.exists() && installation.config_path().exists();
    if !is_installed {
        if installation.check().map_err(Failure::usage)?.is_some() {
            return Err(Failure::usage("the disks belong to an existing cluster")
                .with_hint("to add a reinstalled node to it, run `pacsvault cluster host join`"));
        }
        fs::DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(&dir)
            .map_err(setup_failure)?;
        for (file, command) in STEPS {
            if !dir.join(file).exists() {
                run_cli(&dir, command.split(' ')).await?;
            }
        }
        fs::write(&client_config, settings).map_err(setup_failure)?;
    }
    let client = Client::connect(Config::try_from(Settings::from_file(&client_config)?)?)?;
    if !is_installed {
        install(&installation, &client, &dir, &site)?;
    }
    start(&installation)?;

    discovery::wait(&client, &endpoint, &[], START_TIMEOUT, |_| ()).await?;
    let request = InitCluster {
        profiles,
        client_time: Some(wall_now()),
        development_policy: false,
    };
    let target = Target {
        address: endpoint,
        name: None,
    };
    if let Err(error) = client.peer().invoke(&target, request, START_TIMEOUT).await
        && error.code != ErrorCode::AlreadyMember
    {
        return Err(error.into());
    }
    let mut host = read_node(&client, &installation.certificate_path())?;
    let layout = client.coordinator().linearizable_layout().await?;
    if let Some(node) = layout
        .nodes
        .values()
        .find(|node| node.name.as_str() == host.name)
    {
        host.site = node.site.to_string();
        host.set_role(HostRole::Node);
    }
    client
        .governance()
        .execute(&[to_command(Kind::Admit(host))])
        .await?;
    let dir = path_text(&dir);
    report_done(
        context.out,
        format!(
            "Created the cluster, with {} as its first node.\n\n\
             If you lose the keys, you lose all data. Give each file in {dir}/shares to a different\n\
             person, with a copy of {dir}/keys.bundle. When the other hosts have joined, move\n\
             {dir} off this server.\n\n\
             Add hosts with `pacsvault cluster host token ROLE@SITE...`.",
            installation.name
        ),
    )
}

fn install(
    installation: &Installation,
    client: &Client,
    dir: &Path,
    site: &SiteName,
) -> Result<(), Failure> {
    let credentials = client.credentials();
    let authority = HostAuthority::open(&client.config().ca)?;
    let key = generate_host_key(&installation.address)?;
    let identity = Identity::new(
        credentials.cluster(),
        Role::Node,
        installation.name.as_str(),
    )?;
    let enrollment = v1::EnrollResponse {
        certificate: authority.certify(
            &identity,
            &parse_chain(&key.certificate_pem)?[0],
            wall_now(),
            CertificatesConfig::default().lifetime,
        )?,
        ca: credentials.ca_pem().to_owned(),
        keyring: fs::read_to_string(dir.join("pki/keyring.toml")).map_err(setup_failure)?,
        host_ca: authority.pem,
        terms: Some(v1::JoinTerms {
            site: site.to_string(),
            ..Default::default()
        }),
        ..Default::default()
    };
    installation
        .write(&key.key_pem, &enrollment)
        .map_err(setup_failure)
}
