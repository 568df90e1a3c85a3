//! The `tier` commands, which configure the cold tier and move studies between tiers.

use std::time::Duration;

use pacsvault_cli_args::tier::Tier;
use pacsvault_client::Client;
use pacsvault_model::{
    catalog::{
        command::Govern,
        tiering::{Step, word},
    },
    ids::{Extent, ProfileName},
    layout::{Layout, Profile, survival::covers},
    wire::v1::{self, TierState},
};
use pacsvault_ports::peer::ErrorCode;
use serde_json::{Value, json};

use super::{
    policy,
    shared::retention_status::{about, standings},
};
use crate::{
    context::Context,
    failure::Failure,
    output::{Listing, Out, Report, Row, done, dry_run, remark, size_text, span_text, time_text},
};

/// Pause between two looks at a study that is waited for, and looks after which the reason of waiting is asked for.
const LOOK_EVERY: Duration = Duration::from_millis(500);
const LOOKS_QUIET: u32 = 20;

pub async fn run(context: &Context, command: Tier) -> Result<(), Failure> {
    let (client, out) = (context.connect()?, context.out);
    let named =
        |studies: Vec<_>| Vec::from_iter(studies.into_iter().map(|uid| Extent::of_study(&client.config().tenant, uid)));
    match command {
        Tier::Status { studies, list: false } if studies.is_empty() => summary(out, &client).await,
        Tier::Status { studies, list } => {
            let mut all = if list { not_hot(&client).await? } else { Vec::new() };
            for study in named(studies) {
                all.push(standing(&client, &study).await?);
            }
            let mut listing = Listing::new(out);
            for status in &all {
                listing.push(&StudyTier::new(status));
            }
            if listing.is_empty() && !out.json {
                remark("No entries found.");
            } else {
                listing.finish(&["STUDY", "STATE", "SINCE", "LAST USED", "HOT PROFILE", "STORED", "SAVED"]);
            }
            Ok(())
        }
        Tier::Enable { after, profile, yes } => {
            let after_s = u32::try_from(after.as_secs()).ok().filter(|seconds| *seconds > 0);
            let after_s = after_s.ok_or_else(|| Failure::usage("--after must be between 1 second and 100 years"))?;
            compare(out, &*client.layout().await?, profile.as_ref())?;
            set(context, &client, (Some(after_s), profile), yes).await
        }
        Tier::Disable => set(context, &client, (None, None), true).await,
        Tier::Freeze { studies, wait } => send(out, &client, &named(studies), Step::Freeze, wait).await,
        Tier::Recall { studies, all: false, wait, .. } => send(out, &client, &named(studies), Step::Recall, wait).await,
        Tier::Recall { yes, wait, .. } => {
            let mut all = not_hot(&client).await?;
            all.retain(|one| record(one).state() != TierState::Recalling);
            let more: u64 = all.iter().map(|one| saved(record(one).bytes.unwrap_or_default())).sum();
            out.print(&RecallPlan { studies: all.len(), additional_bytes: more });
            let studies = Vec::from_iter(all.iter().filter_map(|one| one.scope.parse().ok()));
            if yes { send(out, &client, &studies, Step::Recall, wait).await } else { dry_run(out) }
        }
    }
}

fn record(standing: &v1::RetentionStatus) -> v1::TierRecord {
    standing.tier.clone().unwrap_or_default()
}

fn saved(bytes: v1::TierBytes) -> u64 {
    bytes.hot_bytes.saturating_sub(bytes.stored_bytes)
}

/// The tier of a study, as JSON.
pub fn value(standing: &v1::RetentionStatus) -> Value {
    StudyTier::new(standing).json()
}

/// The same in a line.
pub fn words(standing: &v1::RetentionStatus) -> String {
    let it = record(standing);
    match (it.state(), standing.pinned_profile.as_str()) {
        (TierState::Hot, "") => "Tier: hot".to_owned(),
        (TierState::Hot, profile) => {
            format!("Tier: hot (pinned to profile {profile}, so it does not move to the cold tier)")
        }
        (state, _) => format!("Tier: {} since {} (readable)", word(state), time_text(it.since_millis)),
    }
}

async fn standing(client: &Client, study: &Extent) -> Result<v1::RetentionStatus, Failure> {
    let found = standings(client, about(study)).await?.pop().filter(|it| it.objects + it.trashed > 0);
    found.ok_or_else(|| {
        Failure::failed(ErrorCode::NotFound, format!("no objects found in {study}"))
            .hint("run `pacsvault ls` to list studies")
    })
}

async fn not_hot(client: &Client) -> Result<Vec<v1::RetentionStatus>, Failure> {
    let mut all = Vec::new();
    let keep = |one: v1::RetentionStatus| {
        if record(&one).state() != TierState::Hot {
            all.push(v1::RetentionStatus {
                scope: one.scope,
                tier: one.tier,
                pinned_profile: one.pinned_profile,
                ..Default::default()
            });
        }
    };
    client.governance().explain_retention(about(&client.config().tenant), keep).await?;
    Ok(all)
}

async fn summary(out: Out, client: &Client) -> Result<(), Failure> {
    let (overview, tenant) = (client.governance().overview().await?, client.config().tenant.as_str());
    let own =
        overview.policy.unwrap_or_default().tenants.into_iter().find(|own| own.name == tenant).unwrap_or_default();
    let profile = own.cold_profile.unwrap_or(client.layout().await?.default_profile.to_string());
    let sums = overview.tier.unwrap_or_default();
    let bytes = sums.bytes.unwrap_or_default();
    out.print(&TierSummary {
        tenant,
        after_s: own.cold_after_s,
        profile: &profile,
        cooling: sums.cooling,
        cold: sums.cold,
        recalling: sums.recalling,
        bytes,
    });
    Ok(())
}

/// Tells what the cold profile takes and survives, beside the default one.
fn compare(out: Out, layout: &Layout, cold: Option<&ProfileName>) -> Result<(), Failure> {
    let find = |name: &ProfileName| {
        layout.profiles.get(name).ok_or_else(|| {
            Failure::usage(format!("profile {name} does not exist"))
                .hint("list profiles with `pacsvault profile list`, or create one with `pacsvault profile set`")
        })
    };
    let (usual, cold) = (find(&layout.default_profile)?, find(cold.unwrap_or(&layout.default_profile))?);
    let is_cheaper = cold.code.is_cheaper_than(usual.code);
    out.print(&ProfileComparison { default: usual, cold, is_cheaper });
    if !is_cheaper {
        remark(format!(
            "note: profile {} does not use less space than the default profile. Studies in the default profile will \
             only be compressed, if that saves space. Run `pacsvault cluster plan --profile-spec SPEC` to check \
             whether this cluster supports a more efficient erasure code",
            cold.name
        ));
    } else if !covers(cold.durability_target.failures(), &usual.durability_target) {
        remark(format!(
            "warning: the durability target of cold studies will be \"{}\" instead of \"{}\"",
            cold.durability_target, usual.durability_target
        ));
    }
    Ok(())
}

async fn set(
    context: &Context,
    client: &Client,
    (after_s, profile): (Option<u32>, Option<ProfileName>),
    yes: bool,
) -> Result<(), Failure> {
    let (old, name) = (policy::whole(client).await?, client.config().tenant.to_string());
    let mut new = old.clone();
    if after_s.is_some() && new.tenants.iter().all(|own| own.name != name) {
        new.tenants.push(v1::TenantPolicy { name: name.clone(), ..v1::TenantPolicy::default() });
    }
    if let Some(own) = new.tenants.iter_mut().find(|own| own.name == name) {
        (own.cold_after_s, own.cold_profile) = (after_s, profile.map(|name| name.to_string()));
    }
    policy::replace(context, client, (&old, new), yes).await
}

/// Sends studies on their way, and perhaps waits until they are there.
async fn send(out: Out, client: &Client, studies: &[Extent], step: Step, wait: bool) -> Result<(), Failure> {
    let (way, end) = if step == Step::Freeze {
        (TierState::Cooling, TierState::Cold)
    } else {
        (TierState::Recalling, TierState::Hot)
    };
    let bar = out.count_bar(studies.len() as u64);
    for study in studies {
        client.governance().execute(&[Govern::Tier(study.clone(), step.clone()).into()]).await?;
        bar.inc(1);
    }
    if !wait {
        bar.finish_and_clear();
        return done(
            out,
            format!(
                "The studies are {} in the background and remain readable. Run `pacsvault tier status` to follow the \
                 progress.",
                word(way)
            ),
        );
    }
    bar.reset();
    for study in studies {
        for looks in 1.. {
            match record(&standing(client, study).await?).state() {
                state if state == end => break,
                state if state == way => tokio::time::sleep(LOOK_EVERY).await,
                state => {
                    return Err(Failure::failed(
                        ErrorCode::Conflict,
                        format!(
                            "stopped waiting for study {study}: it is now {}, because it was accessed or moved by \
                             another request",
                            word(state)
                        ),
                    ));
                }
            }
            if looks == LOOKS_QUIET {
                bar.suspend(|| {
                    remark(format!(
                        "Study {study} is still {}. Run `pacsvault status` to check whether re-encoding is blocked.",
                        word(way)
                    ))
                });
            }
        }
        bar.inc(1);
    }
    bar.finish_and_clear();
    done(out, format!("The studies are now {}.", word(end)))
}

/// The tier of one study.
struct StudyTier<'a> {
    study: Option<&'a str>,
    state: TierState,
    since: Option<String>,
    last_used: Option<String>,
    hot_profile: Option<String>,
    pinned_profile: Option<String>,
    bytes: Option<v1::TierBytes>,
}

impl<'a> StudyTier<'a> {
    fn new(status: &'a v1::RetentionStatus) -> Self {
        let record = record(status);
        let time = |millis| (millis > 0).then(|| time_text(millis));
        let name = |name: &str| (!name.is_empty()).then(|| name.to_owned());
        Self {
            study: status.scope.split_once('/').map(|(_, study)| study),
            state: record.state(),
            since: time(record.since_millis),
            last_used: time(record.used_millis),
            hot_profile: name(&record.hot_profile),
            pinned_profile: name(&status.pinned_profile),
            bytes: record.bytes,
        }
    }
}

impl Row for StudyTier<'_> {
    fn json(&self) -> Value {
        json!({
            "study": self.study, "state": word(self.state), "since": self.since, "last_used": self.last_used,
            "hot_profile": self.hot_profile, "pinned_profile": self.pinned_profile,
            "content_bytes": self.bytes.map(|bytes| bytes.content_bytes),
            "stored_bytes": self.bytes.map(|bytes| bytes.stored_bytes), "saved_bytes": self.bytes.map(saved),
        })
    }

    fn cells(&self) -> Vec<String> {
        vec![
            self.study.unwrap_or_default().to_owned(),
            word(self.state).to_owned(),
            self.since.clone().unwrap_or_default(),
            self.last_used.clone().unwrap_or_default(),
            self.hot_profile.clone().unwrap_or_default(),
            self.bytes.map(|bytes| size_text(bytes.stored_bytes)).unwrap_or_default(),
            self.bytes.map(|bytes| size_text(saved(bytes))).unwrap_or_default(),
        ]
    }
}

/// The tiering rule of a tenant and the number of studies in each state.
struct TierSummary<'a> {
    tenant: &'a str,
    after_s: Option<u32>,
    profile: &'a str,
    cooling: u64,
    cold: u64,
    recalling: u64,
    bytes: v1::TierBytes,
}

impl Report for TierSummary<'_> {
    fn json(&self) -> Value {
        let Self { tenant, after_s, profile, cooling, cold, recalling, bytes } = *self;
        json!({
            "tenant": tenant, "after_s": after_s, "profile": profile,
            "cooling": cooling, "cold": cold, "recalling": recalling,
            "content_bytes": bytes.content_bytes, "stored_bytes": bytes.stored_bytes, "saved_bytes": saved(bytes),
        })
    }

    fn text(&self) -> String {
        let Self { tenant, after_s, profile, cooling, cold, recalling, bytes } = *self;
        let rule = match after_s {
            Some(after_s) => format!(
                "studies move to the cold tier after {} without a read or write (profile {profile})",
                span_text(after_s.into())
            ),
            None => "automatic tiering is disabled; enable it with `pacsvault tier enable --after 180d`".to_owned(),
        };
        let [content, stored, hot, saved] =
            [bytes.content_bytes, bytes.stored_bytes, bytes.hot_bytes, saved(bytes)].map(size_text);
        format!(
            "Tenant {tenant}: {rule}\nStudies: {cold} cold, {cooling} cooling, {recalling} recalling\n\
             Cold data: {content}, using {stored} of disk space instead of {hot} ({saved} saved)"
        )
    }
}

struct RecallPlan {
    studies: usize,
    additional_bytes: u64,
}

impl Report for RecallPlan {
    fn json(&self) -> Value {
        json!({"studies": self.studies, "additional_bytes": self.additional_bytes})
    }

    fn text(&self) -> String {
        format!(
            "Studies to recall: {}. Additional disk space required: {}.",
            self.studies,
            size_text(self.additional_bytes)
        )
    }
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
        let line = |it: &Profile| {
            format!(
                "{} ({}), storage overhead {:.2}x, durability target: {}",
                it.name,
                it.code,
                storage_overhead(it),
                it.durability_target
            )
        };
        format!("Default profile: {}\nCold profile:    {}\n", line(self.default), line(self.cold))
    }
}

fn storage_overhead(profile: &Profile) -> f64 {
    profile.code.total() as f64 / profile.code.data() as f64
}
