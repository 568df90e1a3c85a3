//! End-to-end tests, which run the node, the gateway and the CLI as real processes.

mod backup;
mod bad_input;
mod bare_restore;
mod bare_restore_buckets;
mod canary;
mod cold_tier;
mod command_line;
mod dicom;
mod disasters;
mod full_disks;
mod governance;
mod healing;
mod kill_loop;
mod media;
mod metrics;
mod recode;
mod recover_catalog;
mod refused_nodes;
mod rolling_upgrade;
mod runbooks;
mod s3;
mod share;
mod stopping;
mod surroundings;
mod time_travel;
mod tools_of_others;
