//! `apply(Govern)`: the policy, the audit log, and all that keeps content from being deleted.
//!
//! **Invariants.** These rules hold for every origin, a node included. Roles are not checked here: tokens do not enter the log.
//!
//! [`log`] has the audit log, [`keep`] holds and retention, [`trash`] the two steps of deleting and erasure, [`approval`] the second
//! person, [`access`] the policy and emergencies, [`past`] what was and the way back, [`report`] backups and drills, [`share`] links for
//! people outside, [`tier`] hot and cold studies, [`recovery`] the filling of an empty cluster from a backup, [`bucket`] buckets as S3 has them,
//! [`lock`] their Object Lock, [`listing`] their listings, `rows` where it all is stored.

pub mod access;
pub mod approval;
pub mod bucket;
pub mod keep;
pub mod listing;
pub mod lock;
pub mod log;
pub mod past;
pub mod recovery;
pub mod report;
mod rows;
pub mod share;
pub mod tier;
pub mod trash;

use std::sync::Arc;

use bytes::Bytes;

use super::machine::{At, Machine, Stop};
use super::{Command, Error, Outcome, Overlay, View};
use crate::audit::Tree;
use crate::ids::{Digest, Extent, LogIndex, ObjectKey, Tenant, WallMillis};
use crate::policy::{Policy, Settings};
use crate::wire::{frame, v1};
use rows::{Table, read};

/// The version of commands from which there are a policy and an audit log.
pub const GOVERNANCE_VERSION: u32 = 3;
/// The version of commands from which the past is kept, and there are backups, shares and a cold tier.
pub const HISTORY_VERSION: u32 = 4;
/// The version of commands from which there are settings of buckets, Object Lock and key pairs.
pub const BUCKETS_VERSION: u32 = 5;

/// Names a patient to whoever has keys.
pub type Pseudonym = [u8; 16];
/// So many bytes of it follow from the ID alone. The others follow from its issuer, too.
pub const PSEUDONYM_ID_BYTES: usize = 12;

/// A change of access, audit or retention.
#[derive(Debug, Clone, PartialEq)]
pub enum Govern {
    /// Replaces the policy whose version it has.
    SetPolicy(Policy),
    /// Somebody is shown something, or was refused.
    Record(Accessed),
    /// What the rules say of a study.
    Retain {
        /// Which study.
        extent: Extent,
        /// As it was after this entry.
        seen: LogIndex,
        /// By which policy.
        policy_version: u64,
        /// Its patients and dates.
        found: v1::Retention,
    },
    /// Places the hold of this name, with an encrypted reason.
    Hold(Extent, String, Bytes),
    /// Ends the hold of this name.
    Release(Extent, String),
    /// Takes up to [`trash::VERSIONS_AT_ONCE`] versions out of the trash.
    Restore(Extent),
    /// Gives up as many now.
    Purge(Extent),
    /// Makes an earlier version the current one.
    Revert(ObjectKey, past::Point),
    /// Destroys the keys of a study that is deleted.
    Erase(Extent),
    /// Moves a study towards the cold tier, or back.
    Tier(Extent, tier::Step),
    /// Lets a tenant delete again after a burst.
    Resume(Tenant),
    /// Lets the origin read this patient's studies, for an encrypted reason.
    Emergency(Tenant, Pseudonym, Bytes),
    /// Makes a share.
    Share(Box<share::Share>),
    /// Ends the share of this study with this id.
    Unshare(Extent, String),
    /// A step of a recovery from a backup.
    Recover(recovery::Step),
    /// How a backup, a verification, a drill or a medium has turned out.
    Report(report::Report),
    /// Asks for a second person's approval.
    Request(Vec<Command>),
    /// Carries out the request with this digest.
    Approve(Digest),
    /// Forgets it.
    Decline(Digest),
    /// So many milliseconds have passed since the retention clock showed this. Does what is due.
    Tick(WallMillis, u64),
}

impl Eq for Govern {}

impl Govern {
    /// The version of commands that has brought it.
    pub fn version(&self) -> u32 {
        match self {
            Self::SetPolicy(policy) => policy.commands_version(),
            Self::Recover(step) => step.version(),
            Self::Revert(..) | Self::Report(_) | Self::Share(_) | Self::Unshare(..) | Self::Tier(..) => HISTORY_VERSION,
            Self::Request(commands) => commands.iter().map(Command::version).fold(GOVERNANCE_VERSION, u32::max),
            Self::Record(_)
            | Self::Retain { .. }
            | Self::Hold(..)
            | Self::Release(..)
            | Self::Restore(_)
            | Self::Purge(_)
            | Self::Erase(_)
            | Self::Resume(_)
            | Self::Emergency(..)
            | Self::Approve(_)
            | Self::Decline(_)
            | Self::Tick(..) => GOVERNANCE_VERSION,
        }
    }
}

impl From<Govern> for Command {
    fn from(govern: Govern) -> Self {
        Self::Govern(Box::new(govern))
    }
}

/// An access, for the audit log. Fields are those of [`crate::audit::Record`].
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Accessed {
    /// What.
    pub action: String,
    /// One record for each; none: one about the cluster.
    pub extents: Vec<Extent>,
    /// It was refused.
    pub refused: bool,
    /// Why.
    pub purpose: String,
    /// Whom it is sent to, if not to who asked.
    pub recipient: String,
}

/// What the machine keeps in memory of it.
pub(super) struct Governed {
    pub policy: Arc<Policy>,
    tree: Tree,
}

impl Default for Governed {
    fn default() -> Self {
        Self { policy: Policy::of_upgraded().into(), tree: Tree::default() }
    }
}

impl Governed {
    pub fn load(view: &dyn View) -> Result<Self, Error> {
        Ok(Self { policy: access::policy(view)?.into(), tree: log::tree(view, log::size(view)?)? })
    }
}

/// Where things stand.
///
/// # Errors
/// The state is unreadable. So it is with every query of this module.
pub fn state(view: &dyn View) -> Result<v1::GovernanceRecord, Error> {
    Ok(read(view, &Table::State.key(&[]))?.unwrap_or_default())
}

fn change_state(overlay: &mut Overlay<'_>, change: impl FnOnce(&mut v1::GovernanceRecord)) -> Result<(), Error> {
    let mut state = state(overlay)?;
    change(&mut state);
    overlay.put(Table::State.key(&[]), frame(&state));
    Ok(())
}

impl Machine {
    /// Whether [`GOVERNANCE_VERSION`] is in force.
    pub(super) fn is_governed(&self) -> bool {
        self.layout.as_ref().is_some_and(|layout| layout.format >= GOVERNANCE_VERSION)
    }

    /// Whether [`HISTORY_VERSION`] is in force.
    pub(super) fn has_history(&self) -> bool {
        self.layout.as_ref().is_some_and(|layout| layout.format >= HISTORY_VERSION)
    }

    /// Whether [`BUCKETS_VERSION`] is in force.
    pub(super) fn has_buckets(&self) -> bool {
        self.layout.as_ref().is_some_and(|layout| layout.format >= BUCKETS_VERSION)
    }

    /// What `tenant` wants, with the defaults of the version in force.
    fn settings(&self, tenant: &str) -> Settings<'_> {
        self.governed.policy.settings_in(self.layout.as_ref().map_or(0, |layout| layout.format), tenant)
    }

    pub(super) fn govern(&mut self, overlay: &mut Overlay<'_>, at: At<'_>, govern: &Govern) -> Result<Outcome, Stop> {
        self.initialised()?;
        match govern {
            Govern::SetPolicy(policy) => {
                recovery::under_way(overlay)?.map_or(Ok(()), |why| Err(super::Rejection::NotAllowed(why)))?;
                self.set_policy(overlay, at, policy)?;
            }
            Govern::Recover(step) => self.recover(overlay, at, step)?,
            Govern::Record(accessed) => {
                self.record_access(overlay, at, accessed)?;
                self.note_read(overlay, at, accessed)?;
            }
            Govern::Retain { extent, seen, policy_version, found } => {
                self.retain(overlay, at, extent, (*seen, *policy_version), found)?;
            }
            Govern::Hold(extent, name, reason) => self.hold(overlay, at, extent, name, reason)?,
            Govern::Release(extent, name) => self.release_hold(overlay, at, extent, name)?,
            Govern::Restore(extent) => self.restore(overlay, at, extent)?,
            Govern::Purge(extent) => self.purge(overlay, at, extent)?,
            Govern::Revert(key, to) => self.revert(overlay, at, key, *to)?,
            Govern::Erase(extent) => self.erase(overlay, at, extent)?,
            Govern::Tier(study, step) => self.tier(overlay, at, study, step)?,
            Govern::Resume(tenant) => self.resume(overlay, at, tenant)?,
            Govern::Emergency(tenant, patient, reason) => self.emergency(overlay, at, tenant, patient, reason)?,
            Govern::Share(share) => self.share(overlay, at, share)?,
            Govern::Unshare(study, id) => self.unshare(overlay, at, study, id)?,
            Govern::Report(report) => self.report(overlay, at, report)?,
            Govern::Request(commands) => self.request(overlay, at, commands)?,
            Govern::Approve(digest) => self.approve(overlay, at, *digest)?,
            Govern::Decline(digest) => self.decline(overlay, at, *digest)?,
            Govern::Tick(showed, elapsed_ms) => {
                keep::tick(overlay, at, *showed, *elapsed_ms)?;
                lock::forget_expired(overlay)?;
                self.purge_ripe(overlay, at)?;
            }
        }
        Ok(Outcome::Done)
    }
}
