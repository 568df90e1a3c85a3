//! The `forward` commands.

use pacsvault_cli_args::forward::{Forward, RoutesFile};
use pacsvault_forwarder::{Config, Error, RouteStatus, State};
use pacsvault_model::ids::Uid;
use pacsvault_ports::peer::ErrorCode;
use pacsvault_runtime::wall_now;
use serde_json::{Value, json};

use crate::{
    context::Context,
    failure::Failure,
    output::{Output, Report, count_text, eprint_line, report_done, report_dry_run, seconds_text},
};

/// The events that `exchange forward discard` would remove.
struct Selected {
    count: u64,
}

pub async fn run(context: &Context, command: Forward) -> Result<(), Failure> {
    let out = context.out;
    match command {
        Forward::Run(file) => {
            let config = Config::load(&file.routes)?;
            let client = context.connect()?;
            Ok(Box::pin(pacsvault_forwarder::run(&client, &config)).await?)
        }
        Forward::Status(file) => print_status(out, &file),
        Forward::Discard {
            route,
            study,
            yes,
            file,
        } => {
            let state = open_state(&file)?;
            let study = study.as_ref().map(Uid::as_str);
            if !yes {
                let count = state.count_queued(&route, study)?;
                out.print(&Selected { count });
                return report_dry_run(out);
            }
            let events = count_text(state.discard(&route, study)?, "event");
            report_done(out, format!("Discarded {events} of route {route}."))
        }
        Forward::Seek {
            route,
            cursor,
            yes,
            file,
        } => {
            if !yes {
                eprint_line(format!(
                    "Route {route} would skip unread events before {cursor}, and deliver all \
                     matching events after it, even those from before the route was created."
                ));
                return report_dry_run(out);
            }
            let previous = open_state(&file)?.seek(&route, &cursor, wall_now())?;
            report_done(
                out,
                format!("Moved route {route} from {previous} to {cursor}."),
            )
        }
    }
}

fn open_state(file: &RoutesFile) -> Result<State, Error> {
    State::open(&Config::load(&file.routes)?.state_dir)
}

fn print_status(out: Output, file: &RoutesFile) -> Result<(), Failure> {
    let config = Config::load(&file.routes)?;
    let state = State::open(&config.state_dir)?;
    for route in config.route_names() {
        out.print(&state.status(&route, wall_now())?);
    }
    Ok(())
}

impl Report for Selected {
    fn json(&self) -> Value {
        json!({"queued_count": self.count})
    }

    fn text(&self) -> String {
        format!("{} would be discarded.", count_text(self.count, "event"))
    }
}

impl Report for RouteStatus {
    fn json(&self) -> Value {
        json!(self)
    }

    fn text(&self) -> String {
        let mut lines = vec![format!(
            "{}: lag {}, {} queued ({} failing), {} delivered, {} skipped",
            self.route,
            seconds_text(self.lag_s),
            self.queued_count,
            self.failing_count,
            self.delivered_count,
            self.skipped_count
        )];
        if let Some(error) = &self.feed_error {
            lines.push(format!("  cannot read the change feed: {error}"));
        }
        for delivery in &self.failing {
            lines.push(format!(
                "  study {}: {}, next in {}\n    {}",
                delivery.study,
                count_text(delivery.attempt_count, "attempt"),
                seconds_text(delivery.retry_in_s),
                delivery.error
            ));
        }
        lines.join("\n")
    }
}

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        let code = match &error {
            Error::InvalidConfig { .. } | Error::InvalidDestination { .. } => {
                ErrorCode::InvalidConfig
            }
            Error::NoState(_) | Error::UnknownRoute(_) => ErrorCode::NotFound,
            Error::File { .. }
            | Error::AlreadyRunning(_)
            | Error::UnsupportedState(_)
            | Error::Database(_)
            | Error::InvalidEvent(_) => ErrorCode::FileError,
            Error::Listen { .. } => ErrorCode::SystemError,
        };
        Self::new(code, error.to_string())
    }
}
