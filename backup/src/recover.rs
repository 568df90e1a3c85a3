//! The way from a snapshot back into a cluster: all of it into an empty one ([`Whole`]), or some studies into one that is in use ([`Copier`]).
//!
//! **Invariants.**
//! - Nothing is remembered on this machine. Each step looks at what the cluster has, so after a crash the same call goes on.
//! - The audit log, holds and dates are there before the first content. The old policy comes last, and opens the cluster.
//! - A recovery in which content is missing ends only on the operator's word.

mod bucket;
mod content;

use std::{
    collections::{BTreeMap, BTreeSet},
    io::{self, Read},
    sync::Arc,
    time::Duration,
};

use base64::{Engine, prelude::BASE64_STANDARD};
use bytes::Bytes;
use pacsvault_client::{
    Client,
    audit::{Verifier, parse_record, verification_error},
};
use pacsvault_model::{
    audit::Record,
    catalog::{Command, buckets::RESERVED, command::Govern, recovery::Step, reports::Report},
    ids::{Digest, Extent, VersionNumber},
    layout::NodeState,
    limits::COMMANDS_PER_ENTRY_MAX,
    policy::Policy,
    wire::v1,
};
use pacsvault_ports::peer::{Class, ErrorCode, RequestError, accepted};

pub use self::content::{Copier, Lost, Sums};
use crate::{
    Error,
    contents::{Line, table_of},
    facts::{self, Snapshot},
};

/// Bytes after which a step with lines of the audit log ends: the log's other entries must come between them.
const LOG_BYTES: usize = 1 << 20;
/// Tries of a step while no leader answers, and the pause between two: an election takes seconds.
const TRIES: u32 = 30;
const PAUSE: Duration = Duration::from_secs(1);

/// How far a cluster is with a snapshot.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum State {
    /// Nothing was done yet.
    New,
    /// An earlier run has begun.
    UnderWay,
    /// All is done.
    Ended,
}

/// A whole snapshot and an empty cluster, both of which were looked at.
pub struct Whole {
    /// How far it is.
    pub state: State,
    /// Whose backup it is.
    pub cluster: facts::Cluster,
    /// All its studies and buckets.
    pub extents: Vec<Extent>,
    /// Studies that were erased while the backup ran. They are not among the others.
    pub erased: Vec<Extent>,
    /// Its legal holds.
    pub holds: Vec<facts::Hold>,
    /// Records of its audit log. They are what was signed.
    pub records: u64,
    /// When that was, in milliseconds since 1970.
    pub signed_millis: u64,
    /// Nodes of the old cluster that have no namesake in this one. Their certificates would still be good, so they are revoked.
    pub strangers: Vec<String>,
    /// What the cluster has in the end.
    pub policy: Policy,
    root: Digest,
    /// Records of the old log that the cluster has.
    inherited: u64,
    reports: Vec<v1::JobReportRecord>,
    client: Client,
    snapshot: Arc<dyn Snapshot>,
}

fn refused(text: impl Into<String>) -> Error {
    RequestError::new(Class::Reject, ErrorCode::RecoveryIncomplete, text).into()
}

fn damaged(what: impl ToString) -> Error {
    Error::Damaged(what.to_string())
}

/// Reads in a snapshot, on a thread that may wait.
async fn read<T: Send + 'static>(
    snapshot: &Arc<dyn Snapshot>,
    work: impl FnOnce(&dyn Snapshot) -> io::Result<T> + Send + 'static,
) -> Result<T, Error> {
    let snapshot = snapshot.clone();
    tokio::task::spawn_blocking(move || work(snapshot.as_ref())).await.map_err(damaged)?.map_err(damaged)
}

async fn json<T: serde::de::DeserializeOwned + Send + 'static>(
    snapshot: &Arc<dyn Snapshot>,
    path: impl Into<String>,
) -> Result<T, Error> {
    let path = path.into();
    read(snapshot, move |snapshot| facts::read_json(snapshot, &path)).await
}

async fn text(snapshot: &Arc<dyn Snapshot>, path: impl Into<String>) -> Result<String, Error> {
    let (path, mut text) = (path.into(), String::new());
    read(snapshot, move |snapshot| match snapshot.open(&path).and_then(|mut file| file.read_to_string(&mut text)) {
        Ok(_) => Ok(text),
        Err(error) => Err(io::Error::other(format!("{path}: {error}"))),
    })
    .await
}

/// Names of the pieces of the audit log, without their extension.
async fn pieces(snapshot: &Arc<dyn Snapshot>) -> Result<Vec<String>, Error> {
    let names = read(snapshot, |snapshot| facts::names(snapshot, facts::AUDIT)).await?;
    let numbered = names.iter().filter(|name| name.starts_with(|c: char| c.is_ascii_digit()));
    Ok(numbered.filter_map(|name| name.strip_suffix(".jsonl")).map(str::to_owned).collect())
}

/// What was signed of the audit log, and the studies of which it says last that they were erased.
async fn verified(snapshot: &Arc<dyn Snapshot>, ca_pem: &str) -> Result<(Signed, BTreeSet<String>), Error> {
    let (mut verifier, mut erased) = (Verifier::default(), BTreeSet::new());
    for piece in pieces(snapshot).await? {
        for line in text(snapshot, format!("{}/{piece}.jsonl", facts::AUDIT)).await?.lines() {
            verifier.push_line(line)?;
            let it = parse_record(line)?;
            match (it.action.as_str(), it.refused) {
                ("erase", false) => erased.insert(it.about),
                ("store" | "correct", false) => erased.remove(&it.about),
                _ => false,
            };
        }
    }
    if verifier.omitted > 0 {
        return Err(verification_error("the audit log in the snapshot omits records").into());
    }
    let signed = verifier.finish(&text(snapshot, facts::CHECKPOINT).await?, ca_pem)?;
    Ok((Signed { size: signed.size, root: signed.root, time_millis: signed.time_millis }, erased))
}

/// What a checkpoint says.
struct Signed {
    size: u64,
    root: String,
    time_millis: u64,
}

/// All studies and buckets, by the tables of contents: a folder that is missing must be missed.
async fn contents(snapshot: &Arc<dyn Snapshot>, cluster: &facts::Cluster) -> Result<Vec<Extent>, Error> {
    let mut all = Vec::new();
    for tenant in &cluster.tenants {
        for line in text(snapshot, table_of(&tenant.parse().map_err(damaged)?)).await?.lines() {
            all.push(serde_json::from_str::<Line>(line).map_err(damaged)?.extent);
        }
    }
    Ok(all)
}

/// Proposes commands that can be repeated, many in one entry.
async fn propose(client: &Client, commands: impl IntoIterator<Item: Into<Command>>) -> Result<(), RequestError> {
    let commands: Vec<Command> = commands.into_iter().map(Into::into).collect();
    for some in commands.chunks(COMMANDS_PER_ENTRY_MAX) {
        for left in (0..TRIES).rev() {
            match client.coordinator().propose(some.to_vec()).await.and_then(|outcomes| accepted(&outcomes)) {
                Ok(()) => break,
                Err(fault) if left > 0 && matches!(fault.class, Class::Retry | Class::Unknown) => {
                    client.env().sleep(PAUSE).await;
                }
                Err(fault) => return Err(fault),
            }
        }
    }
    Ok(())
}

/// The step that keeps the number of a deleted version from being given again.
fn number_of_deleted(record: &Record) -> Option<Step> {
    let (leaf, version) = record.detail.rsplit_once(" v").filter(|_| record.action == "delete" && !record.refused)?;
    let (key, version) = (format!("{}/{leaf}", record.about).parse().ok()?, VersionNumber(version.parse().ok()?));
    // No upload comes back, so nobody gives the names of its parts again.
    (!leaf.starts_with(RESERVED)).then_some(Step::Skip(key, version))
}

impl Whole {
    /// Reads the snapshot's catalog, verifies its audit log, and asks the cluster. Changes nothing. `ca_pem` must not come from the
    /// snapshot: whoever can write one can put their own there.
    ///
    /// # Errors
    /// The snapshot is damaged, or the cluster cannot become what it holds.
    pub async fn plan(client: &Client, snapshot: Arc<dyn Snapshot>, ca_pem: &str) -> Result<Self, Error> {
        let cluster: facts::Cluster = json(&snapshot, facts::CLUSTER).await?;
        facts::check_format(facts::CLUSTER, cluster.format).map_err(damaged)?;
        let (signed, erased) = verified(&snapshot, ca_pem).await?;
        let (erased, extents) =
            contents(&snapshot, &cluster).await?.into_iter().partition(|it| erased.contains(&it.to_string()));
        for number in 1.. {
            if json::<Vec<facts::Dates>>(&snapshot, facts::retention_file(number)).await?.is_empty() {
                break;
            }
        }
        let root: Digest = signed.root.parse().map_err(verification_error)?;
        let (state, inherited) = Self::state(client, root).await?;
        let mut policy: v1::Policy = json(&snapshot, facts::POLICY).await?;
        let strangers = Self::strangers(client, &cluster, &policy).await?;
        policy.blocked.extend(strangers.iter().map(|name| format!("node/{name}")));
        let policy = Policy::try_from(policy).map_err(|why| damaged(format!("{}: {why}", facts::POLICY)))?;
        let own = client.credentials().identity().principal().map(|it| it.to_string()).unwrap_or_default();
        if policy.is_revoked(&own) {
            return Err(refused(format!(
                "cannot recover as {own}: the policy in the backup blocks this identity; issue a certificate with \
                 another name"
            )));
        }
        Ok(Self {
            extents,
            erased,
            holds: json(&snapshot, facts::HOLDS).await?,
            reports: json(&snapshot, facts::REPORTS).await?,
            records: signed.size,
            signed_millis: signed.time_millis,
            client: client.clone(),
            state,
            cluster,
            strangers,
            policy,
            root,
            inherited,
            snapshot,
        })
    }

    async fn state(client: &Client, root: Digest) -> Result<(State, u64), Error> {
        let asked = v1::GetOverviewRequest { tenant: client.config().tenant.to_string(), full_policy: true };
        let overview = client.call(asked).await?;
        match overview.recovery {
            Some(it) if it.root == root.0[..] => {
                Ok((if it.ended { State::Ended } else { State::UnderWay }, it.inherited))
            }
            Some(it) if !it.ended => Err(refused(format!(
                "this cluster is already being recovered from another snapshot, whose audit log has {} records; \
                 resume with that snapshot, or wipe the nodes and start again",
                it.records
            ))),
            None if overview.tenants.is_empty() => Ok((State::New, 0)),
            _ => Err(refused(
                "cannot run a disaster recovery: this cluster has already stored data; select studies with --study or \
                 buckets with --bucket, or initialize an empty cluster",
            )),
        }
    }

    async fn strangers(client: &Client, old: &facts::Cluster, policy: &v1::Policy) -> Result<Vec<String>, Error> {
        let layout = client.coordinator().true_layout().await?;
        let members = layout.nodes.values().filter(|node| node.state != NodeState::Removed);
        let members: BTreeSet<&str> = members.map(|node| node.name.as_str()).collect();
        let is_revoked = |name: &str| policy.blocked.contains(&format!("node/{name}"));
        if let Some(name) = members.iter().find(|name| is_revoked(name)) {
            return Err(refused(format!(
                "cannot recover: the policy in the backup blocks node/{name}; give that node another name"
            )));
        }
        let gone = old.nodes.iter().filter(|name| !members.contains(name.as_str()) && !is_revoked(name));
        Ok(gone.cloned().collect::<BTreeSet<_>>().into_iter().collect())
    }

    async fn take(&self, steps: impl IntoIterator<Item = Step>) -> Result<(), RequestError> {
        propose(&self.client, steps.into_iter().map(Govern::Recover)).await
    }

    /// Closes the cluster, and gives it all that must be there before content. `watch` is told how many records of the log it has.
    /// Answers why profiles were left out.
    ///
    /// # Errors
    /// The snapshot is damaged, or the cluster refuses.
    pub async fn begin(&self, watch: impl Fn(u64)) -> Result<Vec<String>, Error> {
        let revoked = self.policy.message().blocked.clone();
        self.take([Step::Begin { records: self.records, root: self.root, revoked }]).await?;
        for piece in pieces(&self.snapshot).await? {
            self.inherit(&piece, &watch).await?;
        }
        let hold =
            |it: facts::Hold| Step::Hold { extent: it.on, name: it.name, by: it.by, since: facts::millis(it.since) };
        self.take(self.holds.iter().cloned().map(hold)).await?;
        for number in 1.. {
            let all: Vec<facts::Dates> = json(&self.snapshot, facts::retention_file(number)).await?;
            if all.is_empty() {
                break;
            }
            let date = |it: facts::Until| v1::RetentionDate {
                rule: it.rule,
                until_millis: facts::millis(it.until).0,
                if_latest: it.if_latest,
            };
            self.take(all.into_iter().map(|it| Step::Dates(it.study, it.dates.into_iter().map(date).collect())))
                .await?;
        }
        let report =
            |it: &v1::JobReportRecord| Some(Step::Report(Report::try_from(it.last.clone()?).ok()?, it.clone()));
        self.take(self.reports.iter().filter_map(report)).await?;
        self.set_profiles().await
    }

    async fn inherit(&self, piece: &str, watch: &impl Fn(u64)) -> Result<(), Error> {
        let lines = text(&self.snapshot, format!("{}/{piece}.jsonl", facts::AUDIT)).await?;
        let reasons: BTreeMap<u64, String> = json(&self.snapshot, format!("{}/{piece}.json", facts::REASONS)).await?;
        let (mut some, mut bytes, mut lines) = (Vec::new(), 0, lines.lines().peekable());
        while let Some(line) = lines.next() {
            let number = parse_record(line)?.number;
            if number < self.inherited {
                continue;
            }
            let reason = reasons.get(&number).map(|text| BASE64_STANDARD.decode(text)).transpose().map_err(damaged)?;
            let reason = Bytes::from(reason.unwrap_or_default());
            bytes += line.len() + reason.len();
            some.push((line.to_owned(), reason));
            if bytes >= LOG_BYTES || lines.peek().is_none() {
                self.take([Step::Log(std::mem::take(&mut some))]).await?;
                bytes = 0;
                watch(number + 1);
            }
        }
        Ok(())
    }

    /// Those that the cluster was founded with suit its sites, and stay.
    async fn set_profiles(&self) -> Result<Vec<String>, Error> {
        let (layout, mut left_out) = (self.client.coordinator().true_layout().await?, Vec::new());
        for old in &self.cluster.profiles {
            let is_default = old.name.as_str() == self.cluster.default_profile;
            let profile = match layout.profiles.get(&old.name) {
                Some(own) => (is_default && layout.default_profile != old.name).then(|| own.clone()),
                None => old.to_layout(),
            };
            let Some(profile) = profile else { continue };
            match self.client.admin().set_profile(profile, is_default).await {
                Err(fault) if fault.code == ErrorCode::TargetUnachievable => {
                    left_out.push(format!("{}: {fault}", old.name))
                }
                set => set?,
            }
        }
        Ok(left_out)
    }

    /// Keeps the numbers of deleted versions from being given again, sets the buckets up, and opens the cluster with the old policy.
    ///
    /// # Errors
    /// The snapshot is damaged, or the cluster refuses.
    pub async fn end(&self) -> Result<(), Error> {
        for piece in pieces(&self.snapshot).await? {
            let lines = text(&self.snapshot, format!("{}/{piece}.jsonl", facts::AUDIT)).await?;
            self.take(lines.lines().filter_map(|line| number_of_deleted(&parse_record(line).ok()?))).await?;
        }
        // Only now: else what comes back would get the retention that new versions get. Each may have 512 KiB of settings.
        for some in self.cluster.buckets.chunks(8) {
            self.take(some.iter().map(|it| Step::Bucket(it.extent.clone(), it.to_record()))).await?;
        }
        Ok(self.take([Step::End(self.policy.clone())]).await?)
    }
}
