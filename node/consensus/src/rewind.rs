//! Returns the catalog to an earlier point of its [`History`], while all nodes are stopped.
//!
//! Every trusted node calls [`find`]. One node then calls [`rewind`] and becomes the sole member of a
//! new Raft history. The others start with empty stores and receive a snapshot. Both functions block.
//!
//! # Invariants
//!
//! - The point precedes the first entry that is later than the requested time, in the order in which
//!   this node applied them. Nothing that a leader sends afterward can move it.
//! - Nodes compare the content of their catalogs. The rolling digest is only a stored value, which a
//!   forged snapshot can copy.
//! - The history is not modified, so a rewind can be repeated with another time.

use std::{collections::BTreeSet, sync::Arc};

use openraft::EntryPayload;
use pacsvault_catalog::{
    Overlay, Survivors,
    digest::content_digest,
    rewind::{RecentShards, Restart, Rewind, advance},
};
use pacsvault_model::{
    catalog,
    ids::{Digest, LogIndex, NodeName, SiteName, Term, WallMillis},
    layout::{Layout, NodeState},
    origin::{Origin, Principal, RequestId},
    wire,
};
use pacsvault_ports::{
    crash,
    kv::{Batch, Durability, Kv, KvDirectory, KvView},
};

use crate::{
    error::Error,
    history::{History, SCRATCH_PREFIX, Segment},
    identity::Identity,
    log_store::{PURGED, read_entries_after},
    options::Options,
    rescue::Survivor,
    rows::{LogIdRow, encode_row},
    state::{APPLIED, State, error_chain, install_checkpoint},
    types::{Entry, LogId, log_id},
};

/// The state that one node's history has at the time of a rewind.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RewindPoint {
    pub time: WallMillis,
    pub digest: Digest,
    pub later_entries: u64,
}

pub struct Request {
    pub to: WallMillis,
    /// The results of [`find`], including that of this node.
    pub points: Vec<(NodeName, SiteName, RewindPoint)>,
    pub survivors: Survivors,
    pub shards: RecentShards,
}

#[derive(Debug)]
pub struct Report {
    /// The later writes that are not listed, because too few of their shards were found.
    pub unreadable_writes: u64,
    /// Describes the parts of the later history whose changes are missing from the review list.
    pub gaps: Vec<String>,
}

/// Returns the point for the time `to`, or `None` if this node did not apply the entry that follows it.
pub fn find(history: &History, to: WallMillis) -> Result<Option<RewindPoint>, Error> {
    Ok(Target::restore(history, to)?.map(|target| target.point))
}

/// Writes the rewound replica to the empty stores `log` and `state`.
///
/// # Errors
///
/// Returns [`Error::Rewind`], and leaves the stores empty, if the request is rejected.
pub fn rewind(
    history: &History,
    options: Options,
    request: Request,
    log: Arc<dyn Kv>,
    state: Arc<dyn Kv>,
) -> Result<Report, Error> {
    let target = Target::restore(history, request.to)?.ok_or_else(|| {
        let reason =
            "the history of this node does not include that time; use another node or another time";
        Error::Rewind(reason.to_owned())
    })?;
    target.check_agreement(&request.points)?;
    let rewound = &target.catalog.view;
    let mut replay = Replay {
        history,
        target: &target,
        carry_over: Rewind::new(rewound, request.shards).map_err(catalog_failed)?,
        later: None,
        progress: Progress::at(&target.segments[0], target.id),
        index: advance(target.id.index, target.id.index),
        gaps: Vec::new(),
    };
    for segment in &target.segments {
        match replay.read_segment(segment) {
            Ok(()) => {}
            Err(Error::Store(error)) if !error.is_corruption => return Err(error.into()),
            // A forged snapshot or entry must not prevent the rewind.
            Err(error) => replay.gaps.push(format!(
                "skipped the rest of history segment {}: {}",
                segment.number,
                error_chain(&error)
            )),
        }
    }
    let last_id = replay.progress.last.unwrap_or(target.id);
    let request_id = RequestId::new(history.env.random());
    let restart = Restart {
        index: LogIndex(replay.index),
        term: Term(advance(target.id.leader_id.term, last_id.leader_id.term)),
        now: history.env.wall(),
        origin: &Origin::new(Principal::Node(options.name.clone()), request_id.clone()),
        survivors: &request.survivors,
    };
    let later = replay.later.as_ref().map_or(rewound, |later| &later.view);
    let mut overlay = Overlay::new(rewound);
    let unreadable_writes = replay
        .carry_over
        .finish(&mut overlay, later, &restart)
        .map_err(catalog_failed)?
        .map_err(|rejection| Error::Rewind(rejection.to_string()))?;
    target.catalog.write(overlay)?;
    let id = log_id(restart.term.0, restart.index.0);
    let log_rows = begin_raft_history(history, options, &target.catalog, id)?;
    install_checkpoint(
        rewound.0.checkpoint()?.as_ref(),
        state.begin_install(&request_id.to_string())?,
    )?;
    // CRASH(rewind.1): a replica with a catalog but no log does not start. The operator repeats the rewind.
    crash::point("rewind.1");
    log.write(log_rows, Durability::Synced)?;
    Ok(Report {
        unreadable_writes,
        gaps: replay.gaps,
    })
}

/// Makes `id` the last entry of `catalog`, and returns the rows of a log that begins after it.
fn begin_raft_history(
    history: &History,
    options: Options,
    catalog: &Scratch,
    id: LogId,
) -> Result<Batch, Error> {
    let env = &history.env;
    let files = ScratchFiles::new(history, "log");
    let log = history.directory.open(&files.name)?;
    // An identity is created only for an empty state store, which the new log stands in for.
    Identity::open(&options, env.as_ref(), log.clone(), log.as_ref())?;
    for (store, key) in [(&catalog.view.0, APPLIED), (&log, PURGED)] {
        let mut batch = Batch::default();
        batch.put(key, encode_row(&LogIdRow::from(&id)));
        store.write(batch, Durability::Buffered)?;
    }
    Survivor::open(options, env.clone(), log.clone(), catalog.view.0.clone())?
        .become_sole_member(&[], env.random())?;
    let mut rows = Batch::default();
    for (key, value) in log.scan(&[], &[u8::MAX], usize::MAX)? {
        rows.put(key, value);
    }
    Ok(rows)
}

/// The catalog at the point.
struct Target {
    point: RewindPoint,
    id: LogId,
    layout: Arc<Layout>,
    catalog: Scratch,
    /// The segment that contains the point, and all later ones.
    segments: Vec<Segment>,
}

impl Target {
    fn restore(history: &History, to: WallMillis) -> Result<Option<Self>, Error> {
        let Some((position, id)) = locate(history, to)? else {
            return Ok(None);
        };
        let segments = history.segments().split_off(position);
        let catalog = Scratch::restore(history, &segments[0], Some(id), "rewound")?;
        let published = State::open(catalog.view.0.clone(), history.env.clone())?.published();
        let Some(layout) = published.layout else {
            return Ok(None);
        };
        let mut progress = Progress::at(&segments[0], id);
        let mut later_entries = 0;
        for segment in &segments {
            progress.enter(segment);
            let journal = history.directory.open(&segment.journal_name())?;
            for entry in
                read_entries_after(journal.as_ref(), segment.applied()).map_while(Result::ok)
            {
                later_entries += u64::from(progress.advance(&entry).is_some());
            }
        }
        let point = RewindPoint {
            time: published.time,
            digest: content_digest(&catalog.view).map_err(catalog_failed)?,
            later_entries,
        };
        Ok(Some(Self {
            point,
            id,
            layout,
            catalog,
            segments,
        }))
    }

    fn check_agreement(&self, points: &[(NodeName, SiteName, RewindPoint)]) -> Result<(), Error> {
        for (name, _, point) in points {
            if point.digest != self.point.digest {
                return Err(Error::Rewind(format!(
                    "{name} and this node have different catalogs at that time; choose an earlier \
                     time, or exclude the node that is compromised"
                )));
            }
        }
        let confirming_sites: BTreeSet<_> = points.iter().map(|(_, site, _)| site).collect();
        let storage_sites: BTreeSet<_> = self
            .layout
            .nodes
            .values()
            .filter(|node| node.roles.stores_shards() && node.state != NodeState::Removed)
            .map(|node| &node.site)
            .collect();
        if confirming_sites.len() < storage_sites.len().min(2) {
            let reason = "nodes in two sites must have the catalog at that time; add an inventory \
                          from another site, or choose another time";
            return Err(Error::Rewind(reason.to_owned()));
        }
        match points
            .iter()
            .max_by_key(|(_, _, point)| point.later_entries)
        {
            Some((name, _, point)) if point.later_entries > self.point.later_entries => {
                Err(Error::Rewind(format!(
                    "this node has missed later changes; run this step on {name}"
                )))
            }
            _ => Ok(()),
        }
    }
}

/// Returns the position of the segment that contains the point, and the last entry to keep.
fn locate(history: &History, to: WallMillis) -> Result<Option<(usize, LogId)>, Error> {
    let segments = history.segments();
    let timelines = segments.iter().map(|segment| segment.clock.timeline);
    let timeline = timelines.filter(|began_at| *began_at <= to.0).max();
    for (position, segment) in segments.iter().enumerate() {
        if Some(segment.clock.timeline) != timeline {
            continue;
        }
        if segment.catalog_millis > to.0 {
            break;
        }
        let journal = history.directory.open(&segment.journal_name())?;
        let mut previous = segment.applied();
        for entry in read_entries_after(journal.as_ref(), previous) {
            let entry = entry?;
            if let EntryPayload::Normal(data) = &entry.payload
                && !wire::Entry::decode(&data.0).is_ok_and(|entry| entry.time <= to)
            {
                return Ok(previous.map(|id| (position, id)));
            }
            previous = Some(entry.log_id);
        }
    }
    Ok(None)
}

/// A position in the later history. Segments overlap if the replica was restarted or reset.
struct Progress {
    timeline: u64,
    last: Option<LogId>,
}

impl Progress {
    fn at(segment: &Segment, id: LogId) -> Self {
        Self {
            timeline: segment.clock.timeline,
            last: Some(id),
        }
    }

    /// Moves to `segment`, and returns whether entries are missing before it.
    fn enter(&mut self, segment: &Segment) -> bool {
        if self.timeline != segment.clock.timeline {
            self.timeline = segment.clock.timeline;
            self.last = segment.applied();
        }
        let has_gap = segment.applied() > self.last;
        self.last = self.last.max(segment.applied());
        has_gap
    }

    /// Moves past `entry`, and returns its encoded commands unless an earlier segment had them.
    fn advance<'a>(&mut self, entry: &'a Entry) -> Option<&'a [u8]> {
        let is_new = Some(entry.log_id) > self.last;
        self.last = self.last.max(Some(entry.log_id));
        match &entry.payload {
            EntryPayload::Normal(data) if is_new => Some(&data.0),
            _ => None,
        }
    }
}

/// Passes the history after the point to the catalog's [`Rewind`].
struct Replay<'a> {
    history: &'a History,
    target: &'a Target,
    carry_over: Rewind,
    /// The catalog at `progress`.
    later: Option<Scratch>,
    progress: Progress,
    /// An index after all that clients have seen.
    index: u64,
    gaps: Vec<String>,
}

impl Replay<'_> {
    fn read_segment(&mut self, segment: &Segment) -> Result<(), Error> {
        let last_index = self.progress.last.map_or(0, |id| id.index);
        if self.progress.enter(segment) {
            self.gaps.push(format!(
                "this node has a snapshot instead of the changes that followed log entry {last_index}"
            ));
        }
        let rewound = &self.target.catalog;
        let later = Scratch::restore(self.history, segment, self.progress.last, "later")?;
        let mut overlay = Overlay::new(&rewound.view);
        let result = self.carry_over.begin_segment(&mut overlay, &later.view);
        rewound.write(overlay)?;
        result.map_err(catalog_failed)?;
        let later = &*self.later.insert(later);
        let journal = self.history.directory.open(&segment.journal_name())?;
        for entry in read_entries_after(journal.as_ref(), segment.applied()) {
            let entry = entry?;
            let id = entry.log_id;
            self.index = self.index.max(advance(self.target.id.index, id.index));
            let Some(data) = self.progress.advance(&entry) else {
                continue;
            };
            let commands = wire::Entry::decode(data).map_err(catalog_failed)?;
            let mut overlay = Overlay::new(&rewound.view);
            let mut later_overlay = Overlay::new(&later.view);
            let result = self.carry_over.observe(
                &mut overlay,
                &mut later_overlay,
                LogIndex(id.index),
                Term(id.leader_id.term),
                &commands,
            );
            rewound.write(overlay)?;
            result.map_err(catalog_failed)?;
            later.write(later_overlay)?;
        }
        Ok(())
    }
}

/// A working copy of the catalog.
struct Scratch {
    // Declared first, so that the store is closed before its files are removed.
    view: KvView,
    _files: ScratchFiles,
}

impl Scratch {
    /// Copies the checkpoint of `segment`, and applies its entries up to `through`.
    fn restore(
        history: &History,
        segment: &Segment,
        through: Option<LogId>,
        purpose: &str,
    ) -> Result<Self, Error> {
        let directory = &history.directory;
        let files = ScratchFiles::new(history, &format!("{purpose}-{}", segment.number));
        directory.copy(
            directory.open_copy(&segment.catalog_name())?.as_ref(),
            &files.name,
        )?;
        let store = directory.open_copy(&files.name)?;
        let state = State::open(store.clone(), history.env.clone())?;
        let journal = directory.open(&segment.journal_name())?;
        for entry in read_entries_after(journal.as_ref(), segment.applied()) {
            let entry = entry?;
            if Some(entry.log_id) > through {
                break;
            }
            state.apply_batch(&[entry]).map_err(Error::Rewind)?;
        }
        Ok(Self {
            view: KvView(store),
            _files: files,
        })
    }

    fn write(&self, overlay: Overlay<'_>) -> Result<(), Error> {
        Ok(self
            .view
            .0
            .write(overlay.into_batch(), Durability::Buffered)?)
    }
}

/// Removes a store when it is dropped.
struct ScratchFiles {
    directory: Arc<dyn KvDirectory>,
    name: String,
}

impl ScratchFiles {
    fn new(history: &History, name: &str) -> Self {
        Self {
            directory: history.directory.clone(),
            name: format!("{SCRATCH_PREFIX}{name}"),
        }
    }
}

impl Drop for ScratchFiles {
    fn drop(&mut self) {
        // After a failure, the next `History::open` removes the store.
        let _ = self.directory.remove(&self.name);
    }
}

fn catalog_failed(error: catalog::Error) -> Error {
    Error::Rewind(error_chain(&error))
}
