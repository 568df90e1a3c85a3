//! The `tier` commands, which configure the cold tier and move studies to it.

use std::time::Duration;

use pacsvault_cli_args::tier::{ColdConditions, Tier};
use pacsvault_client::Client;
use pacsvault_model::{
    catalog::{
        command::GovernanceCommand,
        tiering::{TierTransition, state_name},
    },
    ids::{ObjectScope, ProfileName},
    layout::{Layout, Profile, survival::covers},
    policy::cold_rules,
    wire::v1::{self, TierState},
};
use pacsvault_ports::peer::ErrorCode;
use serde_json::{Value, json};

use super::{
    policy,
    shared::retention_status::{fetch_statuses, retention_request},
};
use crate::{
    context::Context,
    failure::Failure,
    output::{
        Listing, Output, Report, Row, eprint_line, report_done, seconds_text, size_text, time_text,
    },
};

/// The interval at which `--wait` polls the tier of a study.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The number of polls after which `--wait` suggests checking whether re-encoding is blocked.
const POLLS_BEFORE_HINT: u32 = 20;

pub async fn run(context: &Context, command: Tier) -> Result<(), Failure> {
    let client = context.connect()?;
    let out = context.out;
    let to_scopes = |studies: Vec<_>| {
        Vec::from_iter(
            studies
                .into_iter()
                .map(|uid| ObjectScope::for_study(&client.config().tenant, uid)),
        )
    };
    match command {
        Tier::Status {
            studies,
            list: false,
        } if studies.is_empty() => print_summary(out, &client).await,
        Tier::Status { studies, list } => {
            let mut statuses = if list {
                list_non_hot_studies(&client).await?
            } else {
                Vec::new()
            };
            for study in to_scopes(studies) {
                statuses.push(fetch_study_status(&client, &study).await?);
            }
            let mut listing = Listing::new(out);
            for status in &statuses {
                listing.push(&StudyTier::new(status));
            }
            if listing.is_empty() && !out.json {
                eprint_line("No entries found.");
            } else {
                listing.finish(&[
                    "STUDY",
                    "STATE",
                    "SINCE",
                    "LAST USED",
                    "COLD PROFILE",
                    "STORED",
                ]);
            }
            Ok(())
        }
        Tier::Enable {
            rule,
            conditions,
            profile,
            yes,
        } => enable(context, &client, new_rule(rule, conditions)?, profile, yes).await,
        Tier::Disable { rule } => disable(context, &client, rule).await,
        Tier::Freeze { studies, wait } => freeze(out, &client, &to_scopes(studies), wait).await,
    }
}

fn tier_record(status: &v1::RetentionStatus) -> v1::TierRecord {
    status.tier.clone().unwrap_or_default()
}

/// Returns the tier of a study as JSON.
pub fn study_tier_json(status: &v1::RetentionStatus) -> Value {
    StudyTier::new(status).json()
}

/// Returns the tier of a study as one line of text.
pub fn study_tier_text(status: &v1::RetentionStatus) -> String {
    let tier = tier_record(status);
    match (tier.state(), status.pinned_profile.as_str()) {
        (TierState::Hot, "") => "Tier: hot".to_owned(),
        (TierState::Hot, profile) => {
            format!("Tier: hot (pinned to profile {profile}, so it does not move to the cold tier)")
        }
        (state, _) => format!(
            "Tier: {} since {} (readable)",
            state_name(state),
            time_text(tier.since_millis)
        ),
    }
}

async fn fetch_study_status(
    client: &Client,
    study: &ObjectScope,
) -> Result<v1::RetentionStatus, Failure> {
    let found = fetch_statuses(client, retention_request(study))
        .await?
        .pop()
        .filter(|status| status.objects + status.trashed > 0);
    found.ok_or_else(|| {
        Failure::new(ErrorCode::NotFound, format!("no objects found in {study}"))
            .with_hint("run `pacsvault ls` to list studies")
    })
}

/// Returns the tier fields of every study of the tenant that is not in the hot state.
async fn list_non_hot_studies(client: &Client) -> Result<Vec<v1::RetentionStatus>, Failure> {
    let mut statuses = Vec::new();
    let collect = |status: v1::RetentionStatus| {
        if tier_record(&status).state() != TierState::Hot {
            statuses.push(v1::RetentionStatus {
                scope: status.scope,
                tier: status.tier,
                pinned_profile: status.pinned_profile,
                ..Default::default()
            });
        }
    };
    client
        .governance()
        .explain_retention(retention_request(&client.config().tenant), collect)
        .await?;
    Ok(statuses)
}

async fn print_summary(out: Output, client: &Client) -> Result<(), Failure> {
    let overview = client.governance().overview().await?;
    let tenant = client.config().tenant.as_str();
    let tenant_policy = overview
        .policy
        .unwrap_or_default()
        .tenants
        .into_iter()
        .find(|tenant_policy| tenant_policy.name == tenant)
        .unwrap_or_default();
    let rules = cold_rules::of_tenant(&tenant_policy);
    let profile = tenant_policy
        .cold_profile
        .unwrap_or(client.layout().await?.default_profile.to_string());
    let totals = overview.tier.unwrap_or_default();
    let bytes = totals.bytes.unwrap_or_default();
    out.print(&TierSummary {
        tenant,
        rules: &rules,
        profile: &profile,
        cooling: totals.cooling,
        cold: totals.cold,
        bytes,
    });
    Ok(())
}

/// Prints the storage overhead and the durability target of the cold profile and of the default
/// profile.
fn print_profile_comparison(
    out: Output,
    layout: &Layout,
    cold: Option<&ProfileName>,
) -> Result<(), Failure> {
    let find_profile = |name: &ProfileName| {
        layout.profiles.get(name).ok_or_else(|| {
            Failure::usage(format!("profile {name} does not exist")).with_hint(
                "list profiles with `pacsvault storage profile list`, or create one with `pacsvault \
                 storage profile set`",
            )
        })
    };
    let default = find_profile(&layout.default_profile)?;
    let cold = find_profile(cold.unwrap_or(&layout.default_profile))?;
    let is_cheaper = cold.is_cheaper_than(default.media, default.code);
    out.print(&ProfileComparison {
        default,
        cold,
        is_cheaper,
    });
    if !is_cheaper {
        eprint_line(format!(
            "note: profile {} does not use less space than the default profile, so studies in the \
             default profile will not be re-encoded. Run `pacsvault cluster plan --profile-spec \
             SPEC` to check whether this cluster supports a more efficient erasure code",
            cold.name
        ));
    } else if !covers(
        cold.durability_target.failures(),
        &default.durability_target,
    ) {
        eprint_line(format!(
            "warning: the durability target of cold studies will be \"{}\" instead of \"{}\"",
            cold.durability_target, default.durability_target
        ));
    }
    Ok(())
}

fn new_rule(name: String, conditions: ColdConditions) -> Result<v1::ColdRule, Failure> {
    let to_seconds = |option: &str, period: Option<Duration>| {
        let convert = |period: Duration| {
            let seconds = u32::try_from(period.as_secs()).ok();
            seconds.filter(|seconds| *seconds > 0).ok_or_else(|| {
                Failure::usage(format!("{option} must be between 1 second and 100 years"))
            })
        };
        period.map(convert).transpose()
    };
    let modalities = conditions.modalities.iter();
    Ok(v1::ColdRule {
        name,
        after_s: to_seconds("--after", conditions.after)?,
        older_than_s: to_seconds("--older-than", conditions.older_than)?,
        modalities: modalities.map(|code| code.to_ascii_uppercase()).collect(),
        labels: conditions.labels.iter().map(ToString::to_string).collect(),
    })
}

/// Adds `rule` to the rules of the tenant, or replaces the rule with the same name.
async fn enable(
    context: &Context,
    client: &Client,
    rule: v1::ColdRule,
    profile: Option<ProfileName>,
    yes: bool,
) -> Result<(), Failure> {
    let old = policy::fetch_full_policy(client).await?;
    let mut new = old.clone();
    let tenant = policy::tenant_entry(&mut new, client.config().tenant.as_str());
    let profile = set_rule(tenant, rule, profile);
    // A lagging replica may not know a profile that the previous command has just added.
    let layout = client.coordinator().linearizable_layout().await?;
    print_profile_comparison(context.out, &layout, profile.as_ref())?;
    policy::update(context, client, &old, new, yes).await
}

/// Stores `rule` in `tenant`, and returns the resulting cold profile. All rules share that profile,
/// so omitting `profile` resets it only if there is no other rule.
fn set_rule(
    tenant: &mut v1::TenantPolicy,
    rule: v1::ColdRule,
    profile: Option<ProfileName>,
) -> Option<ProfileName> {
    let mut rules = cold_rules::of_tenant(tenant);
    match rules.iter_mut().find(|other| other.name == rule.name) {
        Some(existing) => *existing = rule,
        None => rules.push(rule),
    }
    let shared_profile = tenant.cold_profile.take().filter(|_| rules.len() > 1);
    let profile = profile.or_else(|| shared_profile?.parse().ok());
    tenant.cold_profile = profile.as_ref().map(ToString::to_string);
    cold_rules::replace(tenant, rules);
    profile
}

/// Removes the rule called `name`, or all rules of the tenant and its cold profile.
async fn disable(context: &Context, client: &Client, name: Option<String>) -> Result<(), Failure> {
    let old = policy::fetch_full_policy(client).await?;
    let mut new = old.clone();
    let tenant_name = client.config().tenant.as_str();
    let mut unlisted = v1::TenantPolicy::default();
    let listed = new
        .tenants
        .iter_mut()
        .find(|tenant| tenant.name == tenant_name);
    let tenant = listed.unwrap_or(&mut unlisted);
    let mut rules = cold_rules::of_tenant(tenant);
    if let Some(name) = name {
        let index = rules.iter().position(|rule| rule.name == name);
        rules.remove(index.ok_or_else(|| {
            let message = format!("tenant {tenant_name} has no cold tier rule named {name:?}");
            Failure::new(ErrorCode::NotFound, message)
                .with_hint("run `pacsvault storage tier status` to list the rules")
        })?);
    } else {
        rules.clear();
        tenant.cold_profile = None;
    }
    cold_rules::replace(tenant, rules);
    policy::update(context, client, &old, new, true).await
}

/// Starts to move `studies` to the cold tier. With `wait`, returns only after all of them are cold.
async fn freeze(
    out: Output,
    client: &Client,
    studies: &[ObjectScope],
    wait: bool,
) -> Result<(), Failure> {
    let bar = out.count_bar(studies.len() as u64);
    for study in studies {
        client
            .governance()
            .execute(&[GovernanceCommand::Tier(study.clone(), TierTransition::Freeze).into()])
            .await?;
        bar.inc(1);
    }
    if !wait {
        bar.finish_and_clear();
        return report_done(
            out,
            "The studies are cooling in the background and remain readable. Run `pacsvault storage tier \
             status` to follow the progress.",
        );
    }
    bar.reset();
    for study in studies {
        for poll_count in 1.. {
            match tier_record(&fetch_study_status(client, study).await?).state() {
                TierState::Cold => break,
                TierState::Cooling => tokio::time::sleep(POLL_INTERVAL).await,
                TierState::Hot => {
                    return Err(Failure::new(
                        ErrorCode::Conflict,
                        format!(
                            "stopped waiting for study {study}: it is hot again, because another \
                             request assigned a profile to it"
                        ),
                    ));
                }
            }
            if poll_count == POLLS_BEFORE_HINT {
                bar.suspend(|| {
                    eprint_line(format!(
                        "Study {study} is still cooling. Run `pacsvault status` to check whether \
                         re-encoding is blocked."
                    ))
                });
            }
        }
        bar.inc(1);
    }
    bar.finish_and_clear();
    report_done(out, "The studies are now cold.")
}

/// The tier of one study.
struct StudyTier<'a> {
    study: Option<&'a str>,
    state: TierState,
    since: Option<String>,
    last_used: Option<String>,
    cold_profile: Option<String>,
    pinned_profile: Option<String>,
    bytes: Option<v1::TierBytes>,
}

impl<'a> StudyTier<'a> {
    fn new(status: &'a v1::RetentionStatus) -> Self {
        let record = tier_record(status);
        let time = |millis| (millis > 0).then(|| time_text(millis));
        let name = |name: &str| (!name.is_empty()).then(|| name.to_owned());
        Self {
            study: status.scope.split_once('/').map(|(_, study)| study),
            state: record.state(),
            since: time(record.since_millis),
            last_used: time(record.used_millis),
            cold_profile: name(&record.cold_profile),
            pinned_profile: name(&status.pinned_profile),
            bytes: record.bytes,
        }
    }
}

impl Row for StudyTier<'_> {
    fn json(&self) -> Value {
        json!({
            "study": self.study, "state": state_name(self.state), "since": self.since, "last_used": self.last_used,
            "cold_profile": self.cold_profile, "pinned_profile": self.pinned_profile,
            "content_bytes": self.bytes.map(|bytes| bytes.content_bytes),
            "stored_bytes": self.bytes.map(|bytes| bytes.stored_bytes),
        })
    }

    fn cells(&self) -> Vec<String> {
        vec![
            self.study.unwrap_or_default().to_owned(),
            state_name(self.state).to_owned(),
            self.since.clone().unwrap_or_default(),
            self.last_used.clone().unwrap_or_default(),
            self.cold_profile.clone().unwrap_or_default(),
            self.bytes
                .map(|bytes| size_text(bytes.stored_bytes))
                .unwrap_or_default(),
        ]
    }
}

/// The cold tier rules of a tenant and the number of its studies that are cooling (moving to the
/// cold tier) or cold.
struct TierSummary<'a> {
    tenant: &'a str,
    rules: &'a [v1::ColdRule],
    profile: &'a str,
    cooling: u64,
    cold: u64,
    bytes: v1::TierBytes,
}

impl Report for TierSummary<'_> {
    fn json(&self) -> Value {
        let Self {
            tenant,
            rules,
            profile,
            cooling,
            cold,
            bytes,
        } = *self;
        json!({
            "tenant": tenant, "rules": rules, "profile": profile,
            "cooling": cooling, "cold": cold,
            "content_bytes": bytes.content_bytes, "stored_bytes": bytes.stored_bytes,
        })
    }

    fn text(&self) -> String {
        let Self {
            tenant,
            rules,
            profile,
            cooling,
            cold,
            bytes,
        } = *self;
        let summary = if rules.is_empty() {
            "automatic tiering is disabled; enable it with `pacsvault storage tier enable --after 180d`"
                .to_owned()
        } else {
            let heading =
                format!("studies that match a rule move to the cold tier (profile {profile})");
            let lines = Vec::from_iter(rules.iter().map(rule_text));
            format!("{heading}\n  {}", lines.join("\n  "))
        };
        let content = size_text(bytes.content_bytes);
        let stored = size_text(bytes.stored_bytes);
        format!(
            "Tenant {tenant}: {summary}\nStudies: {cold} cold, {cooling} cooling\nCold data: \
             {content} after compression, {stored} including parity"
        )
    }
}

/// Returns the name and the conditions of a rule as one line of text.
fn rule_text(rule: &v1::ColdRule) -> String {
    let period = |prefix: &str, seconds: Option<u32>| {
        seconds.map(|seconds| format!("{prefix} {}", seconds_text(seconds.into())))
    };
    let one_of = |prefix: &str, values: &[String]| {
        (!values.is_empty()).then(|| format!("{prefix} {}", values.join(" or ")))
    };
    let conditions = [
        period("older than", rule.older_than_s),
        period("no read or write for", rule.after_s),
        one_of("modality", &rule.modalities),
        one_of("label", &rule.labels),
    ];
    let conditions = Vec::from_iter(conditions.into_iter().flatten());
    format!("{}: {}", rule.name, conditions.join(", "))
}

struct ProfileComparison<'a> {
    default: &'a Profile,
    cold: &'a Profile,
    is_cheaper: bool,
}

impl Report for ProfileComparison<'_> {
    fn json(&self) -> Value {
        json!({
            "default_storage_overhead": storage_overhead(self.default),
            "cold_storage_overhead": storage_overhead(self.cold), "cheaper": self.is_cheaper,
        })
    }

    fn text(&self) -> String {
        let describe = |profile: &Profile| {
            format!(
                "{} ({}), storage overhead {:.2}x, durability target: {}",
                profile.name,
                profile.code,
                storage_overhead(profile),
                profile.durability_target
            )
        };
        format!(
            "Default profile: {}\nCold profile:    {}\n",
            describe(self.default),
            describe(self.cold)
        )
    }
}

/// Returns the ratio of raw storage to data size, `(k + m) / k`.
fn storage_overhead(profile: &Profile) -> f64 {
    profile.code.total() as f64 / profile.code.data() as f64
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn omitted_cold_profile_is_reset_only_by_the_sole_rule() {
        let mut tenant = v1::TenantPolicy::default();
        for (name, profile, expected) in [
            ("default", Some("archive"), Some("archive")),
            ("default", None, None),
            ("default", Some("archive"), Some("archive")),
            ("second", None, Some("archive")),
            ("default", None, Some("archive")),
        ] {
            let rule = v1::ColdRule {
                name: name.to_owned(),
                after_s: Some(60),
                ..v1::ColdRule::default()
            };
            let profile = profile.map(|name| name.parse().expect("the name is valid"));
            set_rule(&mut tenant, rule, profile);
            assert_eq!(tenant.cold_profile.as_deref(), expected);
        }
        assert_eq!(cold_rules::of_tenant(&tenant).len(), 2);
    }
}
