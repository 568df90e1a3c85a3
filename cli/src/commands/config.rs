//! The `config` commands, which show and change the cluster configuration.

use std::{collections::BTreeSet, fs, path::Path};

use pacsvault_cli_args::config::Config;
use pacsvault_client::{
    Client,
    cluster_config::{self, Plan},
    gateway_tasks,
};
use pacsvault_model::{
    config::{ClusterConfig, Draft, Peer, affects_access},
    policy::{WILDCARD, subject_kind},
    text::list_text,
    wire::{InvalidField, v1},
};
use pacsvault_ports::peer::{ErrorCode, RequestError};
use serde_json::{Value, json};

use super::policy::{Change, fetch_full_policy};
use crate::{
    context::Context,
    failure::{ExitStatus, Failure},
    output::{Output, Report, eprint_line, path_text, print_records, report_done, time_text},
};

pub async fn run(context: &Context, command: Config) -> Result<(), Failure> {
    let client = context.connect()?;
    let out = context.out;
    match command {
        Config::Get {
            key: None,
            all: false,
        } => out.print(&cluster_config::get(&client).await?),
        Config::Get { key, .. } => {
            print_settings(out, cluster_config::get(&client).await?, key.as_deref())?
        }
        Config::Set { assignments } => {
            let values = parse_assignments(&assignments)?;
            update(out, &client, |draft| {
                values
                    .iter()
                    .try_for_each(|(key, value)| draft.set(key, &json!(value)).map(drop))
            })
            .await?;
        }
        Config::Unset { keys } => {
            update(out, &client, |draft| {
                let known = draft.base.clone().describe();
                for key in &keys {
                    if known.iter().all(|(known, ..)| known != key) {
                        return Err(InvalidField::new(key, "unknown setting"));
                    }
                    draft.unset(key);
                }
                Ok(())
            })
            .await?;
        }
        Config::Diff { file } => {
            let (document, manager) = read_document(&file)?;
            let plan = cluster_config::plan(&client, |draft| draft.apply(&document, &manager))
                .await
                .map_err(to_failure)?;
            note_other_peers(&plan, &document);
            if print_differences(out, &plan) {
                return Err(Failure::new(
                    ErrorCode::Conflict,
                    "the configuration differs from the file",
                )
                .with_hint(format!(
                    "apply the file with `pacsvault cluster config apply {}`",
                    path_text(&file)
                )));
            }
        }
        Config::Apply { file, yes } => apply(out, &client, &file, yes).await?,
        Config::History => {
            let history = client
                .call(v1::GetConfigRequest { history: true })
                .await?
                .history;
            if history.is_empty() {
                eprint_line("The configuration has never been changed.");
            }
            history.iter().for_each(|entry| out.print(entry));
        }
    }
    Ok(())
}

async fn apply(out: Output, client: &Client, file: &Path, yes: bool) -> Result<(), Failure> {
    let (document, manager) = read_document(file)?;
    let preview = cluster_config::plan(client, |draft| draft.apply(&document, &manager))
        .await
        .map_err(to_failure)?;
    let disruptions = preview.old.disruptions(&preview.new);
    if !yes && !disruptions.is_empty() {
        print_differences(out, &preview);
        let message = format!("{} would {}", path_text(file), list_text(disruptions, 10));
        return Err(Failure::usage(message).with_hint(
            "nothing was changed; `pacsvault gateway peer list` shows which peers are in use. If \
             the file is current, add --yes",
        ));
    }
    let plan = update(out, client, |draft| {
        if !yes && draft.base.stored.version != preview.old.stored.version {
            let problem = "someone else has just changed it; run the command again";
            return Err(InvalidField::new("configuration", problem));
        }
        draft.apply(&document, &manager)
    });
    note_other_peers(&plan.await?, &document);
    Ok(())
}

/// Commits an edit, prints its effect, and waits until the gateways use it.
pub async fn update(
    out: Output,
    client: &Client,
    edit: impl Fn(&mut Draft<'_>) -> Result<(), InvalidField>,
) -> Result<Plan, Failure> {
    let plan = cluster_config::update(client, edit)
        .await
        .map_err(to_failure)?;
    if !print_differences(out, &plan) {
        report_done(out, "The configuration is unchanged.")?;
        return Ok(plan);
    }
    if changes_issuer(&plan) {
        eprint_line(
            "warning: stored instances keep their issuer, so a returning patient becomes a second \
             patient, to whom existing legal holds do not apply; see docs/pacs/hl7.md",
        );
    }
    if plan.change.keys().any(affects_access) {
        warn_about_unserved_tenants(client, &plan).await;
        let task = v1::GatewayTask {
            kind: v1::GatewayTaskKind::Confirm.into(),
            ..Default::default()
        };
        match gateway_tasks::run(client, task).await {
            Ok(status) => warn_about_silent_gateways(&status),
            Err(error) => eprint_line(format!(
                "warning: cannot confirm the change with the gateways: {error}"
            )),
        }
    }
    report_done(
        out,
        format!(
            "Applied configuration version {}.",
            plan.old.stored.version + 1
        ),
    )?;
    Ok(plan)
}

pub fn warn_about_silent_gateways(status: &v1::GatewayTaskStatus) {
    for gateway in &status.silent_gateways {
        eprint_line(format!(
            "warning: gateway {gateway} has not responded; see `pacsvault gateway list`"
        ));
    }
}

/// Formats a value as `cluster config set` accepts it.
pub fn value_text(value: &Value) -> String {
    match value {
        Value::Null => String::new(),
        Value::String(text) => text.clone(),
        Value::Array(items) => Vec::from_iter(items.iter().map(value_text)).join(","),
        other => other.to_string(),
    }
}

fn to_failure(error: RequestError) -> Failure {
    if error.code != ErrorCode::InvalidConfig {
        return error.into();
    }
    let failure = Failure {
        exit: ExitStatus::Usage,
        ..Failure::new(error.code, error.message)
    };
    failure.with_hint("nothing was changed; see docs/reference/cluster-configuration.md")
}

/// Tenants are not declared anywhere, so only the gateways' grants can reveal a misspelled name.
async fn warn_about_unserved_tenants(client: &Client, plan: &Plan) {
    let tenants = |config: &ClusterConfig| {
        let of_peers = config.peers.values().map(|peer| &peer.tenant);
        BTreeSet::from_iter(
            config
                .tenants
                .keys()
                .chain(of_peers)
                .map(ToString::to_string),
        )
    };
    let Ok(policy) = fetch_full_policy(client).await else {
        return;
    };
    for tenant in &tenants(&plan.new) - &tenants(&plan.old) {
        let is_served = policy.grants.iter().any(|grant| {
            subject_kind(&grant.subject) == "gateway"
                && (grant.tenant == tenant || grant.tenant == WILDCARD)
        });
        if !is_served {
            eprint_line(format!(
                "warning: no gateway serves the tenant {tenant}; check the name, or see \
                 docs/operations/gateway.md#add-a-tenant"
            ));
        }
    }
}

fn changes_issuer(plan: &Plan) -> bool {
    plan.old.peers.iter().any(|(name, old)| {
        plan.new
            .peers
            .get(name)
            .is_some_and(|new| new.default_issuer() != old.default_issuer())
    }) || plan
        .old
        .tenants
        .iter()
        .any(|(name, old)| plan.new.tenants.get(name) != Some(old))
}

fn parse_assignments(arguments: &[String]) -> Result<Vec<(&str, &str)>, Failure> {
    if let [key, value] = arguments
        && !key.contains('=')
    {
        return Ok(vec![(key, value)]);
    }
    arguments
        .iter()
        .map(|argument| {
            argument
                .split_once('=')
                .ok_or_else(|| Failure::usage(format!("{argument:?} must have the form KEY=VALUE")))
        })
        .collect()
}

/// Returns the contents of a file, and its name, which identifies the settings that it manages.
fn read_document(file: &Path) -> Result<(Value, String), Failure> {
    let invalid =
        |cause: String| Failure::usage(format!("cannot read {}: {cause}", path_text(file)));
    let text = fs::read_to_string(file).map_err(|error| invalid(error.to_string()))?;
    let document: Value = toml::from_str(&text).map_err(|error| invalid(error.to_string()))?;
    // A failed `cluster config get > FILE` leaves such a file, which would remove everything that it managed.
    if text.trim().is_empty() {
        return Err(invalid("the file is empty".to_owned()));
    }
    Ok((
        document,
        file.file_name()
            .unwrap_or_default()
            .to_string_lossy()
            .into_owned(),
    ))
}

/// Returns whether there is a difference.
fn print_differences(out: Output, plan: &Plan) -> bool {
    let lines = plan.old.differences(&plan.new);
    for line in &lines {
        out.print(&Change(line));
    }
    !lines.is_empty()
}

fn note_other_peers(plan: &Plan, document: &Value) {
    let others = Vec::from_iter(
        plan.new
            .peers
            .keys()
            .filter(|name| document["peers"][name].is_null()),
    );
    if !others.is_empty() {
        eprint_line(format!(
            "note: these peers are not in the file, and are kept: {}",
            list_text(others, 10)
        ));
    }
}

/// Prints the effective values of one setting, of one table or of everything.
fn print_settings(
    out: Output,
    mut config: ClusterConfig,
    selection: Option<&str>,
) -> Result<(), Failure> {
    let stored = std::mem::take(&mut config.stored.settings);
    config.tenants.entry(Peer::default().tenant).or_default();
    let mut rows = Vec::new();
    for (key, field, value) in config.describe() {
        if selection == Some(&key) && !out.json {
            out.print_line(value_text(&value));
            return Ok(());
        }
        if selection
            .is_some_and(|selection| !format!("{key}.").starts_with(&format!("{selection}.")))
        {
            continue;
        }
        let source = match stored.binary_search_by_key(&&key, |setting| &setting.key) {
            Ok(index) if stored[index].manager.is_empty() => "command",
            Ok(index) => &stored[index].manager,
            Err(_) => "default",
        };
        let value = if out.json {
            value
        } else {
            value_text(&value).lines().next().into()
        };
        rows.push(
            json!({"key": key, "value": value, "source": source, "description": field.description}),
        );
    }
    if rows.is_empty() {
        return Err(Failure::usage(format!(
            "there is no setting {}",
            selection.unwrap_or_default()
        ))
        .with_hint("list the settings with `pacsvault cluster config get --all`"));
    }
    print_records(out, &["key", "value", "source"], rows);
    Ok(())
}

impl Report for ClusterConfig {
    fn json(&self) -> Value {
        self.document()
    }

    fn text(&self) -> String {
        let tables = toml::to_string(&self.document()).expect("TOML can represent every setting");
        format!(
            "# Version {}. `pacsvault cluster config get --all` also lists the defaults.\n{}",
            self.stored.version,
            tables.trim_end()
        )
    }
}

impl Report for v1::ConfigHistoryEntry {
    fn json(&self) -> Value {
        json!({
            "version": self.version,
            "time": time_text(self.changed_millis),
            "subject": self.subject,
            "changes": self.differences,
        })
    }

    fn text(&self) -> String {
        let heading = format!(
            "Version {}, {}, by {}",
            self.version,
            time_text(self.changed_millis),
            self.subject
        );
        [&[heading], &self.differences[..]].concat().join("\n  ")
    }
}
