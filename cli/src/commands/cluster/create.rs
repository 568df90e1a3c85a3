//! The `cluster create` command. Each step is skipped if its result exists, so that the command can
//! be repeated, and can use an external CA or keys that were restored for a disaster recovery.

use std::{fs, os::unix::fs::DirBuilderExt, path::Path, time::Duration};

use pacsvault_admin::{
    discovery,
    installation::{CLIENT_CONFIG_FILE, Installation, client_config_text},
    key_bundle::{self, CA_KEY_FILE},
    keyring,
};
use pacsvault_cli::dev::command::run_cli;
use pacsvault_cli_args::host::CreateCluster;
use pacsvault_client::{Client, Config, Settings};
use pacsvault_keys::{
    SignedTrust,
    bundle::parse_cluster_id,
    file::{KEYRING_FILE, ROOT_KEY_FILE},
};
use pacsvault_model::{
    config::CertificatesConfig,
    ids::SiteName,
    layout::{
        Profile,
        plan::{check_achievable, defaults_for},
    },
    wire::v1::{self, HostRole, host_command::Kind},
};
use pacsvault_ports::peer::{ErrorCode, InitCluster, PeerExt, Target};
use pacsvault_runtime::{
    files::{self, IfExists},
    wall_now,
};
use pacsvault_security::{
    Authority, Identity, Role, TrustStore, endorsement,
    enrollment::parse_chain,
    identity::key_digest,
    pki::{HOST_CA_FILE, HostAuthority, generate_host_key},
};

use super::plan;
use crate::{
    commands::{
        host::{client_dir, describe_host, setup_failure, start, to_command},
        shared::write_outage,
    },
    context::Context,
    failure::Failure,
    output::{path_text, report_done},
};

const START_TIMEOUT: Duration = Duration::from_secs(300);
/// The files of the administration directory, and the commands that create them.
const STEPS: [(&str, &str); 4] = [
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
    let profiles = validate_profiles(&args)?;
    let site: SiteName = context
        .global
        .site
        .as_deref()
        .unwrap_or_default()
        .parse()
        .map_err(|error| Failure::usage(format!("set --site to the site of this host: {error}")))?;
    let installation = describe_host(args.host, HostRole::Node, &[])?;
    let dir = client_dir(args.out)?;
    let client_config = dir.join(CLIENT_CONFIG_FILE);
    let endpoint = installation.endpoint();
    let settings = client_config_text(std::slice::from_ref(&endpoint), "operator-admin");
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
        create_keys(&dir)?;
        for (file, command) in STEPS {
            if !dir.join(file).exists() {
                run_cli(&dir, command.split(' ')).await?;
            }
        }
        check_bundle(&dir)?;
        fs::write(&client_config, settings).map_err(setup_failure)?;
    }
    let client = Client::connect(Config::try_from(Settings::from_file(&client_config)?)?)?;
    if !is_installed {
        install(&installation, &client, &dir, &site)?;
    }
    delete_secrets(&dir)?;
    start(&installation)?;

    discovery::wait(&client, &endpoint, &[], START_TIMEOUT)
        .await
        .map_err(|error| {
            Failure::new(
                ErrorCode::Timeout,
                format!("the node has not started: {}", error.0),
            )
            .with_hint("see `journalctl -u pacsvault-node`, and run this command again")
        })?;
    let request = InitCluster {
        profiles,
        client_time: Some(wall_now()),
        development_policy: args.development_policy,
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
    let certificate = fs::read_to_string(installation.certificate_path()).map_err(setup_failure)?;
    let layout = client.coordinator().linearizable_layout().await?;
    let mut nodes = layout.nodes.values();
    let node = nodes.find(|node| node.name == installation.name);
    let node = node.ok_or_else(|| Failure::usage("this host is installed under another --name"))?;
    let host = v1::Host {
        name: node.name.to_string(),
        key: key_digest(&parse_chain(&certificate)?)?.0.to_vec().into(),
        role: HostRole::Node.into(),
        site: node.site.to_string(),
        ..Default::default()
    };
    let credentials = client.credentials();
    let mut administrator = v1::Host {
        name: credentials.identity().name.clone(),
        key: key_digest(credentials.chain())?.0.to_vec().into(),
        endorsement: endorsement::of_chain(credentials.chain()),
        ..Default::default()
    };
    administrator.set_role(HostRole::Operator);
    let commands = [host, administrator].map(|host| to_command(Kind::Admit(host)));
    client.governance().execute(&commands).await?;
    let dir = path_text(&dir);
    report_done(
        context.out,
        format!(
            "Created the cluster, with {} as its first node.\n\n\
             If you lose the keys, you lose all data. Give each file in {dir}/shares to a different\n\
             person, with a copy of {dir}/keys.bundle, and then delete the shares. When the other\n\
             hosts have joined, move {dir} off this server.\n\n\
             Add hosts with `pacsvault cluster host token ROLE@SITE...`.",
            installation.name
        ),
    )
}

/// Returns the requested profiles, or the built-in profiles if none were requested. Fails if the
/// topology cannot meet a profile's durability target, so that the error is reported before the
/// cluster is initialized.
fn validate_profiles(args: &CreateCluster) -> Result<Vec<Profile>, Failure> {
    let topology = plan::build_topology(&args.sites, args.witness)?;
    let profiles = if args.profiles.is_empty() {
        defaults_for(&topology)
    } else {
        Vec::from_iter(args.profiles.iter().map(|profile| profile.0.clone()))
    };
    if profiles.is_empty() {
        let text =
            "no built-in profile is available: redundancy requires at least two storage nodes";
        return Err(Failure::new(ErrorCode::TargetUnachievable, text)
            .with_hint("specify more nodes with --sites"));
    }
    for profile in &profiles {
        check_achievable(profile, &topology).map_err(|error| {
            Failure::new(ErrorCode::TargetUnachievable, error.to_string())
                .with_hint("use `pacsvault cluster plan` to compare profiles and topologies")
        })?;
        if !args.allow_write_outage {
            write_outage::check_profile(profile, &topology)?;
            write_outage::check_sites(profile, &topology)?;
        }
    }
    Ok(profiles)
}

/// Creates the CA and the encryption keys unless they exist, and signs the CA with a new root key.
fn create_keys(dir: &Path) -> Result<(), Failure> {
    let pki = dir.join("pki");
    let ca_path = pki.join("ca.pem");
    let keyring_path = pki.join(KEYRING_FILE);
    if !ca_path.exists() {
        keyring::check_absent(&pki)?;
        Authority::create(&pki, wall_now())?;
    }
    let ca = fs::read_to_string(&ca_path).map_err(setup_failure)?;
    let is_signed = SignedTrust::parse(&ca).is_some();
    if !keyring_path.exists() {
        if is_signed || key_bundle::default_path(&ca_path).exists() {
            return Err(Failure::usage(format!(
                "{} belongs to an existing cluster",
                path_text(dir)
            ))
            .with_hint(
                "choose a directory with --out, or see docs/runbooks/disaster-recovery.md",
            ));
        }
        keyring::create(&pki, TrustStore::parse(&ca, "ca.pem")?.cluster())?;
    }
    if !is_signed && pki.join(ROOT_KEY_FILE).exists() {
        let signed = SignedTrust::sign(&keyring::load_root_key(&keyring_path)?, &ca, "", 1);
        files::write(&ca_path, signed.as_bytes(), 0o644, IfExists::Replace)
            .map_err(setup_failure)?;
    }
    Ok(())
}

/// Fails if a bundle that already existed is not a substitute for the secrets in the directory.
fn check_bundle(dir: &Path) -> Result<(), Failure> {
    let path = dir.join("keys.bundle");
    let keyring = keyring::load(&dir.join("pki").join(KEYRING_FILE))?.keyring;
    let text = fs::read_to_string(&path).map_err(setup_failure)?;
    if parse_cluster_id(&text) == Some(keyring.cluster) {
        return Ok(());
    }
    let text = format!("{} belongs to another cluster", path_text(&path));
    Err(Failure::usage(text).with_hint("move it and the directory `shares` elsewhere"))
}

/// Deletes the secrets that the bundle and the shares now hold. A restored keyring, which has no root
/// key next to it, is kept for the recovery.
fn delete_secrets(dir: &Path) -> Result<(), Failure> {
    let pki = dir.join("pki");
    let keyring = pki.join(ROOT_KEY_FILE).exists().then_some(KEYRING_FILE);
    for name in keyring
        .into_iter()
        .chain([ROOT_KEY_FILE, CA_KEY_FILE, HOST_CA_FILE])
    {
        if pki.join(name).exists() {
            fs::remove_file(pki.join(name)).map_err(setup_failure)?;
        }
    }
    Ok(())
}

fn install(
    installation: &Installation,
    client: &Client,
    dir: &Path,
    site: &SiteName,
) -> Result<(), Failure> {
    let credentials = client.credentials();
    let authority = HostAuthority::open(&client.config().ca)?;
    let key = generate_host_key(Some(&installation.address))?;
    let identity = Identity::new(
        credentials.cluster(),
        Role::Node,
        installation.name.as_str(),
    )?;
    let enrollment = v1::EnrollResponse {
        certificate: authority.certify(
            &identity,
            &parse_chain(&key.certificate_pem)?[0],
            None,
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
