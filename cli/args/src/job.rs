//! Arguments of `pacsvault cluster job`.

use std::time::Duration;

use clap::Subcommand;

use crate::{examples::examples, values::parse_duration};

#[derive(Debug, Subcommand)]
pub enum Job {
    /// List the recent jobs of the tenant, the drains and the latest key rotation
    #[command(after_help = examples(&[("List the jobs", "pacsvault cluster job list")]))]
    List,
    /// Show the progress and the errors of a job
    #[command(after_help = examples(&[("Find out why a job has failed", "pacsvault cluster job show 5f0c2a91d7e4")]))]
    Show {
        /// ID of the job
        id: String,
    },
    /// Wait until a job has ended or is paused
    ///
    /// The exit code is 0 only if all its steps have succeeded.
    #[command(after_help = examples(&[("Wait for up to an hour", "pacsvault cluster job wait 5f0c2a91d7e4 --timeout 1h")]))]
    Wait {
        /// ID of the job
        id: String,
        /// Stop waiting after this time. The job continues
        #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
        timeout: Option<Duration>,
    },
    /// Stop a job until it is resumed
    #[command(after_help = examples(&[("Pause a job", "pacsvault cluster job pause 5f0c2a91d7e4")]))]
    Pause {
        /// ID of the job
        id: String,
    },
    /// Continue a paused job, or retry the steps that have failed
    #[command(after_help = examples(&[("Resume a job", "pacsvault cluster job resume 5f0c2a91d7e4")]))]
    Resume {
        /// ID of the job
        id: String,
    },
    /// Discard the remaining steps of a job
    ///
    /// Completed steps are not undone. Canceling a failed job clears its health warning.
    #[command(after_help = examples(&[("Cancel a job", "pacsvault cluster job cancel 5f0c2a91d7e4")]))]
    Cancel {
        /// ID of the job
        id: String,
    },
}
