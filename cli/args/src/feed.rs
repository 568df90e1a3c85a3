//! Arguments of `pacsvault exchange feed`.

use clap::Subcommand;

use crate::examples::examples;

#[derive(Debug, Subcommand)]
pub enum Feed {
    /// Show the changes to the tenant's studies, oldest first
    ///
    /// Each line starts with the cursor that continues after its event. The command requires the
    /// `reader`, `curator` or `backup` role.
    #[command(after_help = examples(&[
        ("Show all retained events", "pacsvault exchange feed show"),
        ("Show new events as they occur", "pacsvault exchange feed show --from-cursor latest --follow"),
        ("Continue after an event", "pacsvault exchange feed show --from-cursor 42-8c1f0e5a7b3d9264 --json"),
    ]))]
    Show {
        /// Where to start: `oldest`, `latest`, or the cursor of the last event that you have seen
        #[arg(long, value_name = "CURSOR", default_value = "oldest")]
        from_cursor: String,
        /// Keep waiting for new events, and retry while the cluster is unavailable
        #[arg(long)]
        follow: bool,
    },
}
