//! The `access key` commands, which manage S3 access keys.
//!
//! # Invariants
//!
//! A secret is shown only by the command that creates it, because the policy stores it encrypted.

use std::{fs::File, io::Read, path::Path};

use pacsvault_authz::policy::covers_bucket;
use pacsvault_cli_args::access_key::{AccessKey, BucketRoles, Create};
use pacsvault_client::Client;
use pacsvault_model::{
    catalog::command::GovernanceCommand,
    policy::{Policy, WILDCARD, access_keys::ACCESS_KEY_ROLES, check_label, subject_kind},
    wire::v1,
};
use pacsvault_ports::peer::ErrorCode;
use pacsvault_view::buckets as bucket_view;
use serde_json::{Value, json};

use super::{policy::fetch_full_policy, shared::destructive::execute_or_request_approval};
use crate::{
    context::Context,
    failure::{ExitStatus, Failure},
    output::{Output, Report, eprint_line, path_text, print_records, report_done},
};

// IDs and secrets have the same lengths as those of AWS, because some clients validate the length.
const ID_ALPHABET: &str = "ABCDEFGHIJKLMNOPQRSTUVWXYZ234567";
const ID_LENGTH: usize = 20;
const SECRET_ALPHABET: &str = "ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789";
/// The length of a generated secret, which gives it 238 random bits.
const SECRET_LENGTH: usize = 40;
/// The maximum number of bytes read from a secret file. Every valid secret is much shorter.
const SECRET_FILE_BYTES_MAX: u64 = 4 << 10;

pub async fn run(context: &Context, command: AccessKey) -> Result<(), Failure> {
    let client = context.connect()?;
    let mut policy = fetch_full_policy(&client).await?;
    let is_revocation = matches!(command, AccessKey::Revoke(_));
    match command {
        AccessKey::Create(args) => create(context, &client, policy, args).await,
        AccessKey::List => {
            print_access_keys(context.out, &policy, &policy.access_keys);
            Ok(())
        }
        AccessKey::Grant(BucketRoles {
            name,
            bucket: buckets,
            role: roles,
        })
        | AccessKey::Revoke(BucketRoles {
            name,
            bucket: buckets,
            role: roles,
        }) => {
            let index = access_key_index(&policy, &name)?;
            let old = policy.clone();
            let grants = &mut policy.access_keys[index].grants;
            for bucket in &buckets {
                if is_revocation {
                    revoke_roles(grants, bucket, &roles)?;
                } else {
                    grant_roles(grants, bucket, &roles);
                }
            }
            if policy != old {
                apply_policy(context, &client, policy.clone()).await?;
            }
            print_access_keys(context.out, &policy, &policy.access_keys[index..=index]);
            Ok(())
        }
        AccessKey::Rotate { name, secret_file } => {
            let index = access_key_index(&policy, &name)?;
            set_secret(context, &client, policy, index, secret_file.as_deref()).await
        }
        AccessKey::Delete { name } => {
            policy.access_keys.remove(access_key_index(&policy, &name)?);
            apply_policy(context, &client, policy).await?;
            report_done(
                context.out,
                format!(
                    "Deleted access key {name}. All gateways will reject it within one minute."
                ),
            )
        }
    }
}

/// Prints one JSON line per access key, or one table row per bucket grant.
pub fn print_access_keys(out: Output, policy: &v1::Policy, access_keys: &[v1::AccessKey]) {
    let mut rows = Vec::new();
    for access_key in access_keys {
        let mut row = bucket_view::access_key(access_key, policy);
        if out.json || access_key.grants.is_empty() {
            rows.push(row);
            continue;
        }
        for grant in &access_key.grants {
            row["bucket"] = json!(grant.bucket);
            row["roles"] = json!(grant.roles);
            rows.push(row.clone());
        }
    }
    print_records(
        out,
        &[
            "name",
            "access_key_id",
            "tenant",
            "bucket",
            "roles",
            "blocked",
        ],
        rows,
    );
}

async fn create(
    context: &Context,
    client: &Client,
    mut policy: v1::Policy,
    args: Create,
) -> Result<(), Failure> {
    let Create {
        name,
        bucket: buckets,
        role: roles,
        access_key_id,
        secret_file,
    } = args;
    check_label("name", &name).map_err(|invalid| Failure::usage(invalid.to_string()))?;
    let id = access_key_id.unwrap_or_else(|| random_string(client, ID_ALPHABET, ID_LENGTH));
    if let Some(other) = policy
        .access_keys
        .iter()
        .find(|other| other.name == name || other.id == id)
    {
        let text = format!(
            "cannot create the access key: access key {} with ID {} already exists",
            other.name, other.id
        );
        return Err(Failure::usage(text).with_hint(format!(
            "choose a different name or ID, or run `pacsvault access key delete {}` first",
            other.name
        )));
    }
    let mut grants = Vec::new();
    for bucket in &buckets {
        grant_roles(&mut grants, bucket, &roles);
    }
    let encrypted_secret = String::new();
    let tenant = client.config().tenant.to_string();
    let index = policy.access_keys.len();
    let gateway_has_access = policy.grants.iter().any(|grant| {
        subject_kind(&grant.subject) == "gateway"
            && [WILDCARD, &tenant].contains(&grant.tenant.as_str())
    });
    if !gateway_has_access {
        eprint_line(format!(
            "warning: this access key cannot be used yet because no gateway has access to tenant \
             {tenant}. To grant access, run `pacsvault access grant 'gateway/*' reader writer \
             curator --unattended --tenant {tenant}`"
        ));
    }
    policy.access_keys.push(v1::AccessKey {
        name,
        id,
        encrypted_secret,
        tenant,
        grants,
    });
    set_secret(context, client, policy, index, secret_file.as_deref()).await
}

/// Sets a new secret for the access key at `index`, applies the policy and prints the credentials.
async fn set_secret(
    context: &Context,
    client: &Client,
    mut policy: v1::Policy,
    index: usize,
    secret_file: Option<&Path>,
) -> Result<(), Failure> {
    let secret = secret_file.map_or_else(
        || Ok(random_string(client, SECRET_ALPHABET, SECRET_LENGTH)),
        read_secret,
    )?;
    let tenant = policy.access_keys[index].tenant.parse();
    let tenant = tenant.map_err(|error| Failure::usage(format!("{error}")))?;
    policy.access_keys[index].encrypted_secret = client
        .buckets()
        .encrypt_secret(&tenant, &policy.access_keys[index].id, &secret)
        .await?;
    let result = apply_policy(context, client, policy.clone()).await;
    // If the outcome is unknown or approval is pending, the secret may be active now or become
    // active later. It must still be printed, because it cannot be displayed afterward.
    if result.as_ref().is_err_and(|failure| {
        failure.exit != ExitStatus::Unknown && failure.code != ErrorCode::ApprovalRequired
    }) {
        return result;
    }
    let key = &policy.access_keys[index];
    let is_generated = secret_file.is_none();
    if !context.out.json {
        print_roles_and_usage(key, is_generated);
    }
    // The text format does not repeat a secret that the operator supplied.
    if context.out.json || is_generated {
        context.out.print(&Credentials {
            key,
            policy: &policy,
            secret: &secret,
        });
    }
    result
}

fn print_roles_and_usage(key: &v1::AccessKey, is_generated: bool) {
    let grants = Vec::from_iter(
        key.grants
            .iter()
            .map(|grant| format!("{} on bucket {}", grant.roles.join(", "), grant.bucket)),
    );
    eprint_line(format!(
        "Access key {} in tenant {} has these roles: {}",
        key.name,
        key.tenant,
        grants.join("; ")
    ));
    if is_generated {
        eprint_line(
            "Save the secret access key now; it cannot be displayed again.\n\
             To test it, run: aws --endpoint-url http://GATEWAY:9000 s3 ls\n",
        );
    }
}

async fn apply_policy(
    context: &Context,
    client: &Client,
    policy: v1::Policy,
) -> Result<(), Failure> {
    let policy = Policy::try_from(policy).map_err(|invalid| Failure::usage(invalid.to_string()))?;
    execute_or_request_approval(
        context,
        client,
        &[GovernanceCommand::SetPolicy(policy).into()],
    )
    .await
}

fn random_string(client: &Client, alphabet: &str, length: usize) -> String {
    let random_char = || {
        alphabet
            .chars()
            .nth(usize::try_from(client.env().random() % alphabet.len() as u64).ok()?)
    };
    std::iter::from_fn(random_char).take(length).collect()
}

fn read_secret(path: &Path) -> Result<String, Failure> {
    let mut text = String::new();
    let read_result = File::open(path)
        .and_then(|file| file.take(SECRET_FILE_BYTES_MAX).read_to_string(&mut text));
    read_result.map_err(|error| Failure::file("read", path, &error))?;
    match text.trim().lines().collect::<Vec<_>>()[..] {
        [secret] if (8..=128).contains(&secret.len()) => Ok(secret.to_owned()),
        _ => Err(Failure::usage(format!(
            "invalid secret file {}: expected a single line of 8 to 128 characters",
            path_text(path)
        ))),
    }
}

fn access_key_index(policy: &v1::Policy, name: &str) -> Result<usize, Failure> {
    policy
        .access_keys
        .iter()
        .position(|access_key| access_key.name == name)
        .ok_or_else(|| {
            Failure::new(
                ErrorCode::NotFound,
                format!("access key {name} does not exist"),
            )
            .with_hint("run `pacsvault access key list` to list access keys")
        })
}

/// Adds `roles` to the grant on `bucket`, and creates that grant if necessary.
fn grant_roles(grants: &mut Vec<v1::BucketGrant>, bucket: &str, roles: &[String]) {
    if !grants.iter().any(|existing| existing.bucket == bucket) {
        grants.push(v1::BucketGrant {
            bucket: bucket.to_owned(),
            roles: Vec::new(),
        });
    }
    for existing in grants
        .iter_mut()
        .filter(|existing| existing.bucket == bucket)
    {
        let is_granted = |role: &String| existing.roles.contains(role) || roles.contains(role);
        existing.roles = ACCESS_KEY_ROLES
            .map(str::to_owned)
            .into_iter()
            .filter(is_granted)
            .collect();
    }
}

/// Revokes `roles` on `bucket`. Fails if a wildcard grant would still provide one of them.
fn revoke_roles(
    grants: &mut Vec<v1::BucketGrant>,
    bucket: &str,
    roles: &[String],
) -> Result<(), Failure> {
    for existing in grants
        .iter_mut()
        .filter(|existing| existing.bucket == bucket)
    {
        existing.roles.retain(|role| !roles.contains(role));
    }
    grants.retain(|existing| !existing.roles.is_empty());
    let still_grants_role = |other: &&v1::BucketGrant| {
        covers_bucket(other, bucket) && other.roles.iter().any(|role| roles.contains(role))
    };
    grants
        .iter()
        .find(still_grants_role)
        .map_or(Ok(()), |other| {
            let text = format!(
                "cannot revoke the roles on bucket {bucket}: the grant on '{}' would still \
                 provide them; no changes were made",
                other.bucket
            );
            Err(Failure::usage(text).with_hint(
                "grant roles on the required buckets by name, then revoke the wildcard grant",
            ))
        })
}

/// An access key with its new secret.
struct Credentials<'a> {
    key: &'a v1::AccessKey,
    policy: &'a v1::Policy,
    secret: &'a str,
}

impl Report for Credentials<'_> {
    fn json(&self) -> Value {
        let mut value = bucket_view::access_key(self.key, self.policy);
        value["secret_access_key"] = json!(self.secret);
        value
    }

    fn text(&self) -> String {
        format!(
            "export AWS_ACCESS_KEY_ID={}\nexport AWS_SECRET_ACCESS_KEY={}",
            self.key.id, self.secret
        )
    }
}
