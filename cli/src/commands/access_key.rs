//! The `access-key` commands, which manage S3 access keys.
//!
//! **Invariants.** A secret is shown only by the command that creates it, because the policy stores it encrypted.

use std::{fs::File, io::Read, path::Path};

use pacsvault_authz::policy::covers_bucket;
use pacsvault_cli_args::access_key::{AccessKey, BucketRoles, Create};
use pacsvault_client::Client;
use pacsvault_model::{
    catalog::command::Govern,
    ids::STUDIES,
    policy::{ALL, Policy, check_label, key_pair::KEY_PAIR_ROLES, kind_of},
    wire::v1,
};
use pacsvault_ports::peer::ErrorCode;
use pacsvault_view::buckets as told;
use serde_json::{Value, json};

use super::{policy::whole, shared::destructive::destroy};
use crate::{
    context::Context,
    failure::{Exit, Failure},
    output::{Out, Report, done, path_text, remark, show},
};

/// IDs and secrets are as long as those of AWS, which some forms insist on. The secret has 238 random bits.
const ID: (&str, usize) = ("ABCDEFGHIJKLMNOPQRSTUVWXYZ234567", 20);
const SECRET: (&str, usize) = ("ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789", 40);
/// Of a file with a secret no more is read: no secret is that long.
const SECRET_FILE_BYTES_MAX: u64 = 4 << 10;

pub async fn run(context: &Context, command: AccessKey) -> Result<(), Failure> {
    let client = context.connect()?;
    let mut policy = whole(&client).await?;
    let is_revocation = matches!(command, AccessKey::Revoke(_));
    match command {
        AccessKey::Create(args) => create(context, &client, policy, args).await,
        AccessKey::List => {
            show_key_pairs(context.out, &policy, &policy.access_keys);
            Ok(())
        }
        AccessKey::Grant(BucketRoles { name, bucket, role })
        | AccessKey::Revoke(BucketRoles { name, bucket, role }) => {
            let (at, old) = (position(&policy, &name)?, policy.clone());
            let grants = &mut policy.access_keys[at].grants;
            for bucket in &bucket {
                if is_revocation { withdraw(grants, bucket, &role)? } else { grant(grants, bucket, &role)? }
            }
            if policy != old {
                put_in_force(context, &client, policy.clone()).await?;
            }
            show_key_pairs(context.out, &policy, &policy.access_keys[at..=at]);
            Ok(())
        }
        AccessKey::Rotate { name, secret_file } => {
            let at = position(&policy, &name)?;
            put_secret(context, &client, (policy, at), secret_file.as_deref()).await
        }
        AccessKey::Delete { name } => {
            policy.access_keys.remove(position(&policy, &name)?);
            put_in_force(context, &client, policy).await?;
            done(context.out, format!("Deleted access key {name}. All gateways will reject it within one minute."))
        }
    }
}

/// A line of JSON for each key pair, or a row for each of their grants.
pub fn show_key_pairs(out: Out, policy: &v1::Policy, pairs: &[v1::AccessKey]) {
    let mut rows = Vec::new();
    for pair in pairs {
        let mut row = told::key_pair(pair, policy);
        if out.json || pair.grants.is_empty() {
            rows.push(row);
            continue;
        }
        for grant in &pair.grants {
            (row["bucket"], row["roles"]) = (json!(grant.bucket), json!(grant.roles));
            rows.push(row.clone());
        }
    }
    show(out, &["name", "access_key_id", "tenant", "bucket", "roles", "blocked"], rows);
}

async fn create(context: &Context, client: &Client, mut policy: v1::Policy, args: Create) -> Result<(), Failure> {
    let Create { name, bucket: buckets, role: roles, studies, access_key_id, secret_file } = args;
    check_label("name", &name).map_err(|invalid| Failure::usage(invalid.to_string()))?;
    let id = access_key_id.unwrap_or_else(|| drawn(client, ID));
    if let Some(other) = policy.access_keys.iter().find(|other| other.name == name || other.id == id) {
        let text =
            format!("cannot create the access key: access key {} with ID {} already exists", other.name, other.id);
        return Err(Failure::usage(text).hint(format!(
            "choose a different name or ID, or run `pacsvault access-key delete {}` first",
            other.name
        )));
    }
    let mut grants = Vec::new();
    for bucket in buckets.iter().map(String::as_str).chain(studies.then_some(STUDIES)) {
        let reader = ["reader".to_owned()];
        grant(&mut grants, bucket, if bucket == STUDIES { &reader } else { &roles })?;
    }
    let encrypted_secret = String::new();
    let tenant = client.config().tenant.to_string();
    let at = policy.access_keys.len();
    if !policy
        .grants
        .iter()
        .any(|grant| kind_of(&grant.subject) == "gateway" && [ALL, &tenant].contains(&grant.tenant.as_str()))
    {
        remark(format!(
            "warning: this access key cannot be used yet because no gateway has access to tenant {tenant}. To grant \
             access, run `pacsvault access grant 'gateway/*' reader writer curator --unattended --tenant {tenant}`"
        ));
    }
    policy.access_keys.push(v1::AccessKey { name, id, encrypted_secret, tenant, grants });
    put_secret(context, client, (policy, at), secret_file.as_deref()).await
}

/// Gives one key pair of `policy` a secret, puts that in force, and shows it.
async fn put_secret(
    context: &Context,
    client: &Client,
    (mut policy, at): (v1::Policy, usize),
    secret_file: Option<&Path>,
) -> Result<(), Failure> {
    let secret = secret_file.map_or_else(|| Ok(drawn(client, SECRET)), read_secret)?;
    policy.access_keys[at].encrypted_secret =
        client.buckets().encrypt_secret(&policy.access_keys[at].id, &secret).await?;
    let result = put_in_force(context, client, policy.clone()).await;
    // It may be in force now or later, and then nobody could tell its secret.
    if result
        .as_ref()
        .is_err_and(|failure| failure.exit != Exit::Unknown && failure.code != ErrorCode::ApprovalRequired)
    {
        return result;
    }
    let key = &policy.access_keys[at];
    let is_generated = secret_file.is_none();
    if !context.out.json {
        print_notes(key, is_generated);
    }
    // The text does not repeat a secret that the operator supplied.
    if context.out.json || is_generated {
        context.out.print(&Credentials { key, policy: &policy, secret: &secret });
    }
    result
}

fn print_notes(key: &v1::AccessKey, is_generated: bool) {
    let grants = Vec::from_iter(key.grants.iter().map(|it| format!("{} on bucket {}", it.roles.join(", "), it.bucket)));
    remark(format!("Access key {} in tenant {} has these roles: {}", key.name, key.tenant, grants.join("; ")));
    if is_generated {
        remark(
            "Save the secret access key now; it cannot be displayed again.\n\
             To test it, run: aws --endpoint-url http://GATEWAY:9000 s3 ls\n",
        );
    }
}

async fn put_in_force(context: &Context, client: &Client, policy: v1::Policy) -> Result<(), Failure> {
    let policy = Policy::try_from(policy).map_err(|invalid| Failure::usage(invalid.to_string()))?;
    destroy(context, client, &[Govern::SetPolicy(policy).into()]).await
}

fn drawn(client: &Client, (alphabet, length): (&str, usize)) -> String {
    let letter = || alphabet.chars().nth(usize::try_from(client.env().random() % alphabet.len() as u64).ok()?);
    std::iter::from_fn(letter).take(length).collect()
}

fn read_secret(path: &Path) -> Result<String, Failure> {
    let mut text = String::new();
    let read = File::open(path).and_then(|file| file.take(SECRET_FILE_BYTES_MAX).read_to_string(&mut text));
    read.map_err(|error| Failure::file("read", path, &error))?;
    match text.trim().lines().collect::<Vec<_>>()[..] {
        [secret] if (8..=128).contains(&secret.len()) => Ok(secret.to_owned()),
        _ => Err(Failure::usage(format!(
            "invalid secret file {}: expected a single line of 8 to 128 characters",
            path_text(path)
        ))),
    }
}

fn position(policy: &v1::Policy, name: &str) -> Result<usize, Failure> {
    policy.access_keys.iter().position(|pair| pair.name == name).ok_or_else(|| {
        Failure::failed(ErrorCode::NotFound, format!("access key {name} does not exist"))
            .hint("run `pacsvault access-key list` to list access keys")
    })
}

fn grant(grants: &mut Vec<v1::BucketGrant>, bucket: &str, roles: &[String]) -> Result<(), Failure> {
    if bucket == STUDIES && roles.iter().any(|role| role != "reader") {
        return Err(Failure::usage(format!("cannot grant these roles: the bucket {STUDIES} is read-only"))
            .hint("use --role reader"));
    }
    if !grants.iter().any(|known| known.bucket == bucket) {
        grants.push(v1::BucketGrant { bucket: bucket.to_owned(), roles: Vec::new() });
    }
    for known in grants.iter_mut().filter(|known| known.bucket == bucket) {
        let given = |role: &String| known.roles.contains(role) || roles.contains(role);
        known.roles = KEY_PAIR_ROLES.map(str::to_owned).into_iter().filter(given).collect();
    }
    Ok(())
}

/// Refuses if a wider grant would go on giving one of the roles.
fn withdraw(grants: &mut Vec<v1::BucketGrant>, bucket: &str, roles: &[String]) -> Result<(), Failure> {
    for known in grants.iter_mut().filter(|known| known.bucket == bucket) {
        known.roles.retain(|role| !roles.contains(role));
    }
    grants.retain(|known| !known.roles.is_empty());
    let gives =
        |other: &&v1::BucketGrant| covers_bucket(other, bucket) && other.roles.iter().any(|role| roles.contains(role));
    grants.iter().find(gives).map_or(Ok(()), |other| {
        let text = format!(
            "cannot revoke the roles on bucket {bucket}: the grant on '{}' would still provide them; no changes were \
             made",
            other.bucket
        );
        Err(Failure::usage(text).hint("grant roles on the required buckets by name, then revoke the wildcard grant"))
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
        let mut value = told::key_pair(self.key, self.policy);
        value["secret_access_key"] = json!(self.secret);
        value
    }

    fn text(&self) -> String {
        format!("export AWS_ACCESS_KEY_ID={}\nexport AWS_SECRET_ACCESS_KEY={}", self.key.id, self.secret)
    }
}
