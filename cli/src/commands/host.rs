//! The `host` commands, which create join tokens and use them.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs, io,
    net::UdpSocket,
    path::{self, Path, PathBuf},
    time::Duration,
};

use pacsvault_admin::installation::{self, CLIENT_CONFIG_FILE, Installation, volume_on};
use pacsvault_cli::dev::find_binary;
use pacsvault_cli_args::host::{Host, HostOptions};
use pacsvault_client::Client;
use pacsvault_model::{
    catalog::{
        Command,
        command::GovernanceCommand,
        hosts::{CLIENT_ROLES, describe_holder, role_name},
    },
    ids::Digest,
    layout::NodeState,
    text::list_text,
    wire::v1::{self, HostRole, host_command::Kind},
};
use pacsvault_ports::peer::ErrorCode;
use pacsvault_runtime::wall_now;
use pacsvault_security::{
    Identity, endorsement,
    enrollment::{create_token, parse_chain, parse_token},
    identity::extract_public_key,
    pki::{IssuedCertificate, generate_host_key},
};
use pacsvault_transport::enrollment;
use serde_json::{Value, json};
use toml::Table;

use super::shared::{
    destructive::execute_or_request_approval,
    overview::{fetch_overview, short_id},
};
use crate::{
    context::Context,
    failure::Failure,
    output::{Report, eprint_line, path_text, report_done, time_text},
};

/// How long a new host may take to become ready. A node first receives the catalog.
const READY_TIMEOUT: Duration = Duration::from_secs(300);

pub async fn run(context: &Context, command: Host) -> Result<(), Failure> {
    match command {
        Host::Join { token, out, host } => {
            let token = parse_token(&token).ok_or_else(|| {
                Failure::usage("the join token is incomplete or mistyped; copy it again")
            })?;
            if CLIENT_ROLES.contains(&token.role()) {
                join_client(context, &token, &client_dir(out)?).await
            } else {
                join(context, &token, host).await
            }
        }
        Host::Token {
            mut holders,
            tenants,
            without_keys,
            valid_for,
        } => {
            let client = context.connect()?;
            for terms in &mut holders {
                if without_keys && terms.role() != HostRole::Node {
                    return Err(Failure::usage("--without-keys applies only to nodes"));
                }
                terms.without_keys = without_keys;
                if matches!(terms.role(), HostRole::Gateway | HostRole::Application) {
                    terms.tenants = tenants.iter().map(ToString::to_string).collect();
                }
                if terms.role() == HostRole::Gateway && tenants.is_empty() {
                    terms.tenants.push(client.config().tenant.to_string());
                }
            }
            let tokens = create_tokens(&client, holders, valid_for).await?;
            let create = |token: &Token| to_command(Kind::CreateToken(token.record.clone()));
            let commands = Vec::from_iter(tokens.iter().map(create));
            let result = execute_or_request_approval(context, &client, &commands).await;
            // The cluster never learns the secrets, so they must be shown before the approval.
            if result
                .as_ref()
                .err()
                .is_none_or(|failure| failure.code == ErrorCode::ApprovalRequired)
            {
                tokens.iter().for_each(|token| context.out.print(token));
            }
            result
        }
        Host::RevokeTokens { ids } if !ids.is_empty() => {
            let client = context.connect()?;
            let tokens = fetch_overview(&client).await?.join_tokens;
            let mut commands = Vec::new();
            for id in &ids {
                let terms = tokens
                    .iter()
                    .find(|terms| short_id(&terms.secret_digest) == *id);
                let terms = terms.ok_or_else(|| {
                    Failure::new(
                        ErrorCode::NotFound,
                        format!("no unused join token has the ID {id}"),
                    )
                    .with_hint("`pacsvault access credentials` lists the tokens")
                })?;
                commands.push(to_command(Kind::RevokeToken(terms.secret_digest.clone())));
            }
            client.governance().execute(&commands).await?;
            report_done(context.out, format!("Revoked {}.", ids.join(", ")))
        }
        Host::RevokeTokens { .. } => {
            context
                .connect()?
                .governance()
                .execute(&[to_command(Kind::RevokeTokens(true))])
                .await?;
            report_done(context.out, "Revoked all unused join tokens.")
        }
    }
}

pub fn to_command(kind: Kind) -> Command {
    GovernanceCommand::Host(kind).into()
}

/// Applies the defaults of `options`.
pub fn describe_host(
    options: HostOptions,
    role: HostRole,
    endpoints: &[String],
) -> Result<Installation, Failure> {
    let host_name = || {
        let full_name = fs::read_to_string("/proc/sys/kernel/hostname").ok()?;
        full_name
            .trim()
            .split('.')
            .next()?
            .to_lowercase()
            .parse()
            .ok()
    };
    // Connecting a UDP socket selects a route without sending anything.
    let source_address = |endpoint: &String| {
        let socket = UdpSocket::bind(if endpoint.starts_with('[') {
            "[::]:0"
        } else {
            "0.0.0.0:0"
        })
        .ok()?;
        socket.connect(endpoint).ok()?;
        Some(socket.local_addr().ok()?.ip().to_string())
    };
    let mut settings = Table::new();
    if let Some(path) = &options.settings {
        let text = fs::read_to_string(path).map_err(|error| Failure::file("read", path, &error))?;
        settings = text.parse().map_err(|error| {
            Failure::usage(format!("{} is not valid TOML: {error}", path_text(path)))
        })?;
    }
    Ok(Installation {
        role,
        settings,
        name: options
            .name
            .or_else(|| Some(volume_on(options.disks.first()?)?.node))
            .or_else(host_name)
            .ok_or_else(|| Failure::usage("the host name is not a valid node name; set --name"))?,
        address: options
            .address
            .or_else(|| endpoints.iter().find_map(source_address))
            .ok_or_else(|| Failure::usage("set --address to the address of this host"))?,
        disks: options
            .disks
            .iter()
            .map(path::absolute)
            .collect::<Result<_, _>>()
            .map_err(setup_failure)?,
        root: path::absolute(options.root.unwrap_or_else(|| "/".into())).map_err(setup_failure)?,
    })
}

/// Returns whether the service was started, which requires systemd.
pub fn start(installation: &Installation) -> Result<bool, Failure> {
    let Some(command) = installation.start().map_err(setup_failure)? else {
        return Ok(true);
    };
    eprint_line(format!(
        "note: systemd is not in use; start the service with `{command}`"
    ));
    Ok(false)
}

pub fn setup_failure(error: io::Error) -> Failure {
    Failure::new(
        ErrorCode::FileError,
        format!("cannot set up this host: {error}"),
    )
}

/// Returns the directory of a person's or a program's files.
pub fn client_dir(out: Option<PathBuf>) -> Result<PathBuf, Failure> {
    let dir = out.or_else(|| Some(std::env::home_dir()?.join(".config/pacsvault")));
    path::absolute(dir.ok_or_else(|| Failure::usage("set --out"))?).map_err(setup_failure)
}

/// Uses `token` to obtain a certificate for `key`.
async fn redeem(
    token: &v1::JoinToken,
    key: &IssuedCertificate,
    mut request: v1::EnrollRequest,
) -> Result<v1::EnrollResponse, Failure> {
    let public_key = extract_public_key(&parse_chain(&key.certificate_pem)?[0])?;
    request.secret = token.secret.clone();
    request.key_signature = endorsement::sign_key(token, &public_key).into();
    let pinned = Digest(token.authority[..].try_into().unwrap_or_default());
    // If a response is lost, only this key can use the token again.
    let attempts = [&token.endpoints[..]; 3].concat();
    let result = enrollment::request(&attempts, key, Some(pinned), &request, |response, _| {
        Ok(response)
    });
    result.await.map_err(|error| {
        Failure::new(
            ErrorCode::NotMember,
            format!("cannot join the cluster: {error}"),
        )
        .with_hint(
            "nothing was changed on this host; see docs/operations/certificates.md#troubleshooting",
        )
    })
}

async fn join_client(context: &Context, token: &v1::JoinToken, dir: &Path) -> Result<(), Failure> {
    installation::check_client(dir).map_err(Failure::usage)?;
    let key = generate_host_key(None)?;
    let response = redeem(token, &key, v1::EnrollRequest::default()).await?;
    installation::write_client(dir, &key.key_pem, &response).map_err(setup_failure)?;
    let subject = Identity::from_certificate(&parse_chain(&response.certificate)?[0])?;
    report_done(
        context.out,
        format!(
            "Enrolled {subject}, with the configuration {}.\nAn administrator grants it roles with \
             `pacsvault access grant {subject} ROLE...`.",
            path_text(&dir.join(CLIENT_CONFIG_FILE))
        ),
    )
}

async fn join(
    context: &Context,
    token: &v1::JoinToken,
    options: HostOptions,
) -> Result<(), Failure> {
    let installation = describe_host(options, token.role(), &token.endpoints)?;
    let volume = installation.check().map_err(Failure::usage)?;
    let node_program = volume.map(|_| find_binary("pacsvault-node")).transpose()?;
    let key = generate_host_key(Some(&installation.address))?;
    let request = v1::EnrollRequest {
        name: installation.name.to_string(),
        volume: volume.map(|id| id.0.to_vec().into()).unwrap_or_default(),
        ..Default::default()
    };
    let response = redeem(token, &key, request).await?;
    installation
        .write(&key.key_pem, &response)
        .map_err(setup_failure)?;
    if let Some(program) = node_program {
        installation
            .adopt_volumes(&program)
            .map_err(setup_failure)?;
    }
    let enrolled = format!(
        "{} {} at {} in site {}{}",
        role_name(token.role()),
        installation.name,
        installation.address,
        response.terms.unwrap_or_default().site,
        volume.map_or("", |_| ", with its existing volumes")
    );
    if !start(&installation)? {
        return report_done(
            context.out,
            format!("Enrolled {enrolled}. It is not running yet."),
        );
    }
    eprint_line("Waiting for the service to become ready...");
    tokio::task::block_in_place(|| installation.wait_until_ready(READY_TIMEOUT)).map_err(
        |reason| {
            let message = format!("enrolled {enrolled}, but it is not ready: {reason}");
            Failure::new(ErrorCode::Unavailable, message).with_hint(format!(
                "the service keeps trying; check the address and the firewall, and see \
                 `journalctl -u pacsvault-{}`",
                installation.program()
            ))
        },
    )?;
    report_done(context.out, format!("Enrolled {enrolled}. It is ready."))
}

/// Generates and signs tokens, which the caller must still record in the catalog.
pub async fn create_tokens(
    client: &Client,
    holders: Vec<v1::JoinTerms>,
    valid_for: Duration,
) -> Result<Vec<Token>, Failure> {
    let credentials = client.credentials();
    let layout = client.coordinator().linearizable_layout().await?;
    let mut authority = None;
    // One node of each site keeps the token short, and usable during a site outage.
    let mut endpoints = BTreeMap::new();
    for node in layout
        .nodes
        .values()
        .filter(|node| node.roles.storage && node.state == NodeState::Up)
    {
        if !endpoints.contains_key(&node.site)
            && let Some(found) = enrollment::host_authority(&node.address, &credentials).await
            && *authority.get_or_insert(found) == found
        {
            endpoints.insert(&node.site, node.address.clone());
        }
    }
    let authority = authority.ok_or_else(|| {
        Failure::new(ErrorCode::Unavailable, "no running storage node has a host CA")
            .with_hint("start a node that was enrolled with the keys; `pacsvault status` shows which nodes are down")
    })?;
    let known_sites = BTreeSet::from_iter(layout.nodes.values().map(|node| node.site.to_string()));
    let sites = holders.iter().map(|terms| terms.site.clone());
    let new_sites = &BTreeSet::from_iter(sites.filter(|site| !site.is_empty())) - &known_sites;
    if !new_sites.is_empty() {
        eprint_line(format!(
            "warning: these sites are new, and each will count as a separate failure domain: {}. \
             Check the names, because a node cannot change its site. Existing sites: {}",
            list_text(new_sites, 10),
            list_text(known_sites, 10)
        ));
    }
    let mut tokens = Vec::new();
    for mut terms in holders {
        terms.expires_millis = wall_now().0 + valid_for.as_secs() * 1_000;
        let (text, record) = create_token(
            &credentials,
            terms.clone(),
            authority,
            endpoints.values().cloned().collect(),
        )?;
        tokens.push(Token {
            text,
            terms,
            record,
        });
    }
    Ok(tokens)
}

pub struct Token {
    text: String,
    terms: v1::JoinTerms,
    pub record: v1::JoinTokenRecord,
}

impl Report for Token {
    fn json(&self) -> Value {
        json!({
            "token": self.text,
            "role": role_name(self.terms.role()),
            "site": self.terms.site,
            "name": self.terms.name,
            "expires": time_text(self.terms.expires_millis),
        })
    }

    fn text(&self) -> String {
        let role = self.terms.role();
        let disk = if role == HostRole::Node {
            " --disk /srv/pacsvault/disk-1"
        } else {
            ""
        };
        format!(
            "# For {}, before {}:\npacsvault cluster host join {}{disk}\n",
            describe_holder(&self.terms),
            time_text(self.terms.expires_millis),
            self.text
        )
    }
}
