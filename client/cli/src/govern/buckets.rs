//! `bucket` and `key-pair`: what S3 reaches, and who reaches it.
//!
//! **Invariants.** A secret is shown by the command that makes it, and never again: the policy has it encrypted.

use std::{fs::File, io::Read, path::Path};

use pacsvault_client::Client;
use pacsvault_model::{
    catalog::govern::{Govern, bucket::STUDIES},
    policy::{
        ALL, Policy, check_label,
        key_pair::{KEY_PAIR_ROLES, reaches},
        kind_of,
    },
    wire::v1,
};
use pacsvault_ports::peer::Scope;
use pacsvault_view::buckets as told;
use serde_json::json;

use super::{access::whole, destroy, done, show};
use crate::{
    Context,
    args::buckets::{Bucket, Create, KeyPair},
    failure::{Exit, Failure},
    inspect::everything,
    output::{Out, remark, shown, size_text},
};

/// IDs and secrets are as long as those of AWS, which some forms insist on. The secret has 238 random bits.
const ID: (&str, usize) = ("ABCDEFGHIJKLMNOPQRSTUVWXYZ234567", 20);
const SECRET: (&str, usize) = ("ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789", 40);
/// Of a file with a secret no more is read: no secret is that long.
const SECRET_FILE_BYTES_MAX: u64 = 4 << 10;

pub(super) async fn bucket(context: &Context, Bucket::List: Bucket) -> Result<(), Failure> {
    let client = context.connect()?;
    let records = client.buckets(&client.config().tenant).await?;
    let mut rows = told::buckets(&records, &everything(&client, &Scope::Buckets).await?.collections);
    for row in rows.iter_mut().filter(|_| !context.out.json) {
        row["size"] = json!(size_text(row["size_bytes"].as_u64().unwrap_or(0)));
    }
    show(context.out, &["bucket", "versioning", "lock", "objects", "size", "settings"], rows);
    Ok(())
}

pub(super) async fn key_pair(context: &Context, command: KeyPair) -> Result<(), Failure> {
    let client = context.connect()?;
    let mut policy = whole(&client).await?;
    match command {
        KeyPair::Create(args) => create(context, &client, policy, args).await,
        KeyPair::List => {
            show_key_pairs(context.out, &policy, &policy.key_pairs);
            Ok(())
        }
        KeyPair::Grant { name, bucket, role, undo } => {
            let (at, old) = (position(&policy, &name)?, policy.clone());
            let grants = &mut policy.key_pairs[at].grants;
            for bucket in &bucket {
                if undo { withdraw(grants, bucket, &role)? } else { grant(grants, bucket, &role)? }
            }
            if policy != old {
                put_in_force(context, &client, policy.clone()).await?;
            }
            show_key_pairs(context.out, &policy, &policy.key_pairs[at..=at]);
            Ok(())
        }
        KeyPair::Rekey { name, secret_file } => {
            let at = position(&policy, &name)?;
            put_secret(context, &client, (policy, at), secret_file.as_deref()).await
        }
        KeyPair::Revoke { name } => {
            policy.key_pairs.remove(position(&policy, &name)?);
            put_in_force(context, &client, policy).await?;
            done(context.out, format!("key pair {name} is revoked: within a minute every gateway refuses it"))
        }
    }
}

/// A line of JSON for each key pair, or a row for each of their grants.
pub(super) fn show_key_pairs(out: Out, policy: &v1::Policy, pairs: &[v1::KeyPair]) {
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
    show(out, &["name", "access_key_id", "tenant", "bucket", "roles", "revoked"], rows);
}

async fn create(context: &Context, client: &Client, mut policy: v1::Policy, args: Create) -> Result<(), Failure> {
    let Create { name, bucket: buckets, role: roles, studies, access_key_id, secret_file } = args;
    check_label("name", &name).map_err(|invalid| Failure::usage(invalid.to_string()))?;
    let id = access_key_id.unwrap_or_else(|| drawn(client, ID));
    if let Some(other) = policy.key_pairs.iter().find(|other| other.name == name || other.id == id) {
        let text = format!("there is a key pair {} with the ID {} already", other.name, other.id);
        return Err(Failure::usage(text).hint(format!("take another, or `pacsvault key-pair revoke {}`", other.name)));
    }
    let mut grants = Vec::new();
    for bucket in buckets.iter().map(String::as_str).chain(studies.then_some(STUDIES)) {
        let reader = ["reader".to_owned()];
        grant(&mut grants, bucket, if bucket == STUDIES { &reader } else { &roles })?;
    }
    let (sealed_secret, tenant, at) = (String::new(), client.config().tenant.to_string(), policy.key_pairs.len());
    if !policy
        .grants
        .iter()
        .any(|grant| kind_of(&grant.to) == "gateway" && [ALL, &tenant].contains(&grant.tenant.as_str()))
    {
        remark(format!(
            "no gateway serves tenant {tenant}, so none takes this key pair yet: \
             `pacsvault access grant 'gateway/*' reader writer curator --unattended --tenant {tenant}`"
        ));
    }
    policy.key_pairs.push(v1::KeyPair { name, id, sealed_secret, tenant, grants });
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
    policy.key_pairs[at].sealed_secret = client.seal_secret(&policy.key_pairs[at].id, &secret).await?;
    let pair = policy.key_pairs[at].clone();
    let mut value = told::key_pair(&pair, &policy);
    let result = put_in_force(context, client, policy).await;
    // It may be in force now or later, and then nobody could tell its secret.
    if result.as_ref().is_err_and(|failure| failure.exit != Exit::Unknown && failure.code != "PV-APPROVAL") {
        return result;
    }
    if context.out.json {
        value["secret_access_key"] = json!(secret);
        context.out.value(&value);
        return result;
    }
    let grants = Vec::from_iter(pair.grants.iter().map(|it| format!("{} in {}", it.roles.join(", "), it.bucket)));
    remark(format!("key pair {} of tenant {}: {}", pair.name, pair.tenant, grants.join("; ")));
    if secret_file.is_none() {
        remark("Its secret is shown only now. Try it: aws --endpoint-url http://GATEWAY:9000 s3 ls\n");
        context.out.say(format!("export AWS_ACCESS_KEY_ID={}\nexport AWS_SECRET_ACCESS_KEY={secret}", pair.id));
    }
    result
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
        _ => Err(Failure::usage(format!("{} must have one line: a secret of 8 to 128 characters", shown(path)))),
    }
}

fn position(policy: &v1::Policy, name: &str) -> Result<usize, Failure> {
    policy.key_pairs.iter().position(|pair| pair.name == name).ok_or_else(|| {
        Failure::failed("PV-NOT-FOUND", format!("there is no key pair {name}"))
            .hint("`pacsvault key-pair list` shows their names")
    })
}

fn grant(grants: &mut Vec<v1::BucketGrant>, bucket: &str, roles: &[String]) -> Result<(), Failure> {
    if bucket == STUDIES && roles.iter().any(|role| role != "reader") {
        return Err(Failure::usage(format!("the bucket {STUDIES} can only be read")).hint("give --role reader"));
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
        |other: &&v1::BucketGrant| reaches(other, bucket) && other.roles.iter().any(|role| roles.contains(role));
    grants.iter().find(gives).map_or(Ok(()), |other| {
        let text = format!("nothing was changed: the grant in '{}' would still give that in {bucket}", other.bucket);
        Err(Failure::usage(text).hint("grant the buckets that it needs by name, then undo that one"))
    })
}
