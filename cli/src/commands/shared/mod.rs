//! Code that the handlers of several command groups use.

pub mod assignment;
pub mod destructive;
pub mod drain;
pub mod erasure;
pub mod health;
pub mod health_report;
pub mod jobs;
pub mod keyring;
pub mod overview;
pub mod retention_status;
pub mod study_names;
pub mod version;
pub mod view;
pub mod write_outage;
