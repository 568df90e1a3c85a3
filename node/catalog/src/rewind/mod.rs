//! Carries over into a rewound catalog what must not be lost with the later history: the audit records,
//! the commands for the review list, the withdrawals of access, and the versions that other hosts have seen.
//!
//! The later entries are applied to a scratch copy, which shows which of their commands succeeded. This
//! happens offline on one node, and the others receive the result as a snapshot.
//!
//! # Invariants
//!
//! - The later history is not trusted. Without a review, its commands can only withdraw access.
//! - A later audit record keeps its number and its bytes, so that signed checkpoints stay valid. The
//!   exception is a record that follows a forged audit log, which is renumbered.

mod listing;
mod withdrawals;

use std::{collections::BTreeSet, ops::Range};

use pacsvault_model::{
    catalog::{Error, Rejection, View, jobs::JOB_PREFIX, open_pack::OpenPack},
    ids::{Date, LogIndex, ObjectScope, Term, WallMillis},
    origin::{Origin, Principal},
    wire::{Entry, encode_framed, required, v1},
};

pub use self::listing::RecentShards;
use self::{listing::Listing, withdrawals::Withdrawals};
use crate::{
    access::{self, Access},
    audit::{self, AuditEvent, Reader},
    audit_segments::parse_line,
    config,
    context::{CommandContext, CommandError},
    erasure, jobs, keys,
    machine::Machine,
    objects,
    overlay::Overlay,
    search_terms,
    state::update_state,
    survivors::{self, Survivors},
    tables::{Table, delete_prefix, read_message},
    txn::Txn,
    versions::open_pack_table::OpenPackTable,
};

/// No counter grows this much within a recovery window, unless it was forged to make it overflow.
const ADVANCE_MAX: u64 = 1 << 32;

/// Returns a value of a counter that the abandoned history has not used.
pub fn advance(at_point: u64, highest_seen: u64) -> u64 {
    highest_seen
        .clamp(at_point, at_point.saturating_add(ADVANCE_MAX))
        .saturating_add(1)
}

/// The log entry with which the new history begins.
pub struct Restart<'a> {
    pub index: LogIndex,
    pub term: Term,
    pub now: WallMillis,
    pub origin: &'a Origin,
    pub survivors: &'a Survivors,
}

/// The highest versions in the later history.
#[derive(Default)]
struct SeenVersions {
    layout: u64,
    policy: u64,
    config: u64,
}

/// A rewind in progress. Each `rewound` overlay covers the catalog at the point, and must be written even
/// if a call fails. After a failure, the caller can continue with another segment.
pub struct Rewind {
    rewound: Machine,
    later: Machine,
    listing: Listing,
    withdrawals: Withdrawals,
    seen: SeenVersions,
    first_undone_record: u64,
    /// The studies with an undone erasure or correction. Restores look for those in the audit log.
    retracted: BTreeSet<ObjectScope>,
}

impl Rewind {
    pub fn new(rewound: &dyn View, shards: RecentShards) -> Result<Self, Error> {
        let machine = Machine::load(rewound)?;
        Ok(Self {
            later: Machine::load(rewound)?,
            listing: Listing::new(
                shards,
                required("layout", machine.layout())?,
                machine.time(),
            ),
            withdrawals: Withdrawals::default(),
            seen: SeenVersions::default(),
            first_undone_record: machine.audit.size(),
            retracted: BTreeSet::new(),
            rewound: machine,
        })
    }

    /// Continues the later history from the state `later`.
    pub fn begin_segment(
        &mut self,
        rewound: &mut Overlay<'_>,
        later: &dyn View,
    ) -> Result<(), Error> {
        self.later = Machine::load(later)?;
        self.note_versions();
        self.listing.begin_segment();
        self.withdrawals.begin_segment(&self.later.policy());
        let gap = self.rewound.audit.size()..self.later.audit.size();
        if !gap.is_empty()
            && audit::tree(later, gap.start)?.root() == audit::tree(rewound, gap.start)?.root()
        {
            self.copy_audit_records(rewound, later, gap)?;
        }
        Ok(())
    }

    /// Applies the next entry of the later history to `later`.
    pub fn observe(
        &mut self,
        rewound: &mut Overlay<'_>,
        later: &mut Overlay<'_>,
        index: LogIndex,
        term: Term,
        entry: &Entry,
    ) -> Result<(), Error> {
        let first_record = self.later.audit.size();
        self.later.trace = Some(Vec::new());
        self.listing.begin_entry(later, entry)?;
        let policy = self.later.policy();
        let config = self.later.config();
        self.later.apply(later, index, term, entry)?;
        self.note_versions();
        let trace = self.later.trace.take().unwrap_or_default();
        self.withdrawals.observe(
            &trace,
            [&policy, &self.later.policy()],
            [&config, &self.later.config()],
        );
        for mut executed in trace {
            if matches!(executed.origin.principal, Principal::Node(_))
                && let Some(id) = executed.actor.strip_prefix(JOB_PREFIX)
                && let Some(job) = jobs::get(later, id)?
            {
                executed.actor = job.requested_by;
            }
            self.listing.add(rewound, later, &executed)?;
        }
        self.copy_audit_records(rewound, later, first_record..self.later.audit.size())
    }

    /// Completes the catalog. `later` is the last state of the later history. Returns the number of
    /// later writes that are unreadable.
    pub fn finish(
        mut self,
        rewound: &mut Overlay<'_>,
        later: &dyn View,
        end: &Restart<'_>,
    ) -> Result<Result<u64, Rejection>, Error> {
        match self.restart(rewound, later, end) {
            Ok(()) => Ok(Ok(self.listing.unreadable_count())),
            Err(CommandError::Rejected(rejection)) => Ok(Err(rejection)),
            Err(CommandError::Fatal(error)) => Err(error),
        }
    }

    fn restart(
        &mut self,
        overlay: &mut Overlay<'_>,
        later: &dyn View,
        end: &Restart<'_>,
    ) -> Result<(), CommandError> {
        let machine = &mut self.rewound;
        let time = end.now.max(machine.time());
        let detail = format!(
            "to {}, undoing the records from {}",
            Date(machine.time()),
            self.first_undone_record
        );
        let layout = machine.cluster.require_layout()?;
        let policy = machine.policy();
        let txn = &mut Txn {
            overlay,
            context: CommandContext::new(end.index, end.term, time, end.origin),
            layout: &layout,
            policy: &policy,
            audit: &mut machine.audit,
        };
        for scope in [None]
            .into_iter()
            .chain(self.retracted.iter().cloned().map(Some))
        {
            txn.record(AuditEvent::new("rewind", scope, detail.as_str()));
        }
        jobs::pause_all(txn.overlay)?;
        delete_prefix(txn.overlay, Table::ApprovalRequest.key(&[]))?;
        survivors::apply(
            txn,
            &mut machine.cluster,
            &mut machine.access,
            later,
            end.survivors,
        )?;
        self.withdrawals.apply(txn, later, &end.survivors.blocked)?;
        machine.access = Access::load(overlay)?;
        carry_over_open_packs(machine, overlay, later)?;
        machine.apply(
            overlay,
            end.index,
            end.term,
            &Entry {
                time,
                proposals: Vec::new(),
            },
        )?;
        Ok(self.advance_versions(overlay, time)?)
    }

    fn note_versions(&mut self) {
        let seen = &mut self.seen;
        seen.layout = seen.layout.max(self.later.cluster.meta().layout_version);
        seen.policy = seen.policy.max(self.later.policy().message().version);
        seen.config = seen.config.max(self.later.config().stored.version);
    }

    /// Makes the hosts that have cached a later layout, policy or configuration replace it.
    fn advance_versions(&self, overlay: &mut Overlay<'_>, now: WallMillis) -> Result<(), Error> {
        let mut meta: v1::Meta = required("meta", read_message(overlay, &keys::meta())?)?;
        meta.layout_version = advance(meta.layout_version, self.seen.layout);
        overlay.put_outside_digest(keys::meta(), encode_framed(&meta));

        let mut policy = access::policy(overlay)?.message().clone();
        // Version 0 means that no policy has been set.
        if policy.version > 0 {
            policy.version = advance(policy.version, self.seen.policy);
            overlay.put(Table::Policy.key(&[]), encode_framed(&policy));
            update_state(overlay, |state| state.policy_version = policy.version)?;
        }

        let mut config = config::load(overlay)?.stored;
        if self.seen.config > config.version {
            config.version = advance(config.version, self.seen.config);
            config.changed_millis = now.0;
            overlay.put(Table::Config.key(&[]), encode_framed(&config));
        }
        Ok(())
    }

    fn copy_audit_records(
        &mut self,
        rewound: &mut Overlay<'_>,
        later: &dyn View,
        numbers: Range<u64>,
    ) -> Result<(), Error> {
        let mut reader = Reader::new(later);
        for number in numbers {
            let mut line = reader.line(number)?;
            let mut record = parse_line(&line)?;
            let reason = audit::reason(later, &record)?.unwrap_or_default();
            if let Some((scope, terms)) = record.scope().zip(search_terms::find(later, &record)?) {
                // The record may list only some of the results, so any erasure in the tenant removes the terms.
                search_terms::store(rewound, &scope.tenant, &[], &terms, self.rewound.time())?;
            }
            if !record.denied && matches!(record.action.as_str(), "erase" | "correct")
                && let Some(study) = record.scope()
                // An erasure before the point remains valid.
                && (erasure::of_study(rewound, &study)?.is_none() || objects::object_count(rewound, &study)? > 0)
            {
                self.retracted.insert(study);
            }
            let log = &mut self.rewound.audit;
            if record.number != log.size() {
                record.number = log.size();
                line =
                    serde_json::to_string(&record).expect("strings and numbers always serialize");
            }
            log.push(rewound, &record, &line, &reason);
        }
        Ok(())
    }
}

/// Replaces the packs that were open at the point with those that are open in `later`. No command names
/// their last members, so the leader must recover them before they can enter the review list.
fn carry_over_open_packs(
    machine: &mut Machine,
    overlay: &mut Overlay<'_>,
    later: &dyn View,
) -> Result<(), Error> {
    for pack in machine.open_packs().values() {
        machine.versions.open_packs.remove(overlay, pack);
    }
    for pack in OpenPackTable::load(later)?.all().values() {
        let sealed = OpenPack {
            is_sealed: true,
            rewound_to: Some(machine.time()),
            ..OpenPack::clone(pack)
        };
        machine.versions.open_packs.put(overlay, sealed);
    }
    Ok(())
}
