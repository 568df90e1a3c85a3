//! Migration of studies from or to another archive, with a signed reconciliation report.
//!
//! A **run** consists of **passes**. Each pass searches the source for studies, and then
//! **reconciles** them, newest first: it lists a study in both archives, copies the missing
//! instances, and lists the destination again.
//!
//! | Module | Responsibility |
//! |---|---|
//! | `engine` | The passes of a run |
//! | `search`, `remote` | Finding studies and instances in an archive that may truncate its results |
//! | `reconcile` | Copying and classifying one study |
//! | `inbound`, `outbound` | The two directions, which implement `archives::Archives` |
//! | `pacing`, `schedule` | The schedule, the rate limit and waiting for outages |
//! | `state` | The database from which an interrupted run resumes |
//! | [`report`] | Writing and verifying the report |
//!
//! # Invariants
//!
//! - An instance counts as migrated only if the destination lists it. A status is never evidence.
//! - An instance that the destination lists is not stored again, and nothing is deleted.
//! - Memory use depends on the largest study and on the number of jobs, but not on the number of
//!   studies.
//! - The database and the report identify studies only by their UIDs and dates.

mod archives;
mod attributes;
mod cluster;
mod engine;
mod error;
mod inbound;
mod migration;
mod outbound;
mod outcome;
mod pacing;
mod progress;
mod reconcile;
mod remote;
pub mod report;
mod schedule;
mod scope;
mod search;
mod state;

pub use error::Error;
pub use inbound::StoreOptions;
pub use migration::{Direction, Options, REPORT_DIR, run};
pub use outcome::{GapKind, SearchGap, StudyCounts};
pub use progress::{Phase, Progress};
pub use schedule::{Schedule, Window};
pub use scope::{DateRange, Scope};
pub use state::{Description, read_progress};
