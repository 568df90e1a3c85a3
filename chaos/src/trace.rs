//! Renders the events of a run as a space-time diagram.
//!
//! Each row is one event, and time runs downward. Each machine has a column, to the right of the
//! columns for the fault injector, the operator and the clients. A message is an arrow from the
//! sender's column to the receiver's, with a description on the right. A machine's column shows a
//! vertical line while its process is running.
//!
//! # Invariants
//!
//! - Recording [`Event`]s does not affect the run or its trace hash.
//! - Rows that a filter omits are counted in the last line.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    fmt::Write as _,
    time::Duration,
};

use pacsvault_model::{
    catalog::{Command, Outcome, open_pack::OpenPackCommand},
    pack::PackCommand,
    wire::v1,
};
use pacsvault_ports::peer::{
    LookupResult, Reply, Request, RequestError, TransferLeader, VerifyShards,
};

/// The number of rows between repetitions of the column headings.
const HEADING_INTERVAL_ROWS: usize = 45;
/// The width of one column, in characters.
const COLUMN_WIDTH: usize = 6;
/// The maximum length of a row's description, in characters.
const DESCRIPTION_CHARS_MAX: usize = 240;
/// The number of hexadecimal digits shown for an ID.
const ID_DIGITS: usize = 6;
/// The period before the first violation that [`tail`] shows.
const TAIL_DURATION: Duration = Duration::from_secs(1);
const TAIL_ROWS_MAX: usize = 200;
/// Kinds of frequent background events, which are hidden by default.
const BACKGROUND_KINDS: [&str; 8] = [
    "raft",
    "monitoring",
    "heartbeat",
    "read-index",
    "layout",
    "status",
    "log",
    "degraded",
];

/// The description of the trace format in `--help`.
pub const LEGEND: &str = "\
Trace format:
  Time runs downward. The first columns are the fault injector (nemesis), the operators (admin) \
                          and the clients.
  Each node has one further column.

  |      The process is running (a blank means that it is down)
  o--->  A request arrives
  o...>  A response is sent
  o--x   A message is lost
  +      The process starts
  X      The process is killed or loses power
  !      A fault is injected (--skip-fault takes its number), or a check fails
  *      Any other event

Event kinds for --kind:
  Messages  deliver, response, lost, or a request type: put-shard, get-shard, lookup, list, \
                          propose, layout, raft,
            heartbeat, read-index, repair, verify-shards, snapshot-read, join, health, ...
  Clients   call (an operation starts), result (it ends), acked (the shard locations of an \
                          acknowledged write)
  Faults    fault, cut, reconnect, heal (network links), start, kill, wipe, reinstall, replace \
                          volume, node exited, fatal
  Cluster   leader, drain, operator rejected, degraded, log (node log messages)
  Run       phase, violation

Unless you use --kind or --all, these kinds are counted but not shown: raft, heartbeat, \
                          read-index, layout, status,
log, degraded.";

/// One recorded event of a run.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Event {
    /// The virtual time of the event, without clock skew.
    pub time: Duration,
    /// The label of the process in which the event occurred.
    pub process: String,
    /// The event kind. [`LEGEND`] lists the common kinds.
    pub kind: &'static str,
    /// Numeric arguments. For a message, these are the sending and the receiving host.
    pub numbers: Vec<u64>,
    /// A human-readable description.
    pub text: String,
}

/// Selects the rows to show.
#[derive(Debug, Clone, Default)]
pub struct Filter {
    /// If not empty, shows only the events of these machines or clients.
    pub nodes: Vec<String>,
    /// If not empty, shows only events or messages of these kinds.
    pub kinds: Vec<String>,
    /// Shows only this period before the first violation, or before the end of a run without
    /// violations.
    pub last: Option<Duration>,
    /// Shows only events that mention this object key or one of its write IDs, and events that give
    /// context, such as faults and violations.
    pub key: Option<String>,
    /// Also shows background events.
    pub all: bool,
}

/// A column index: 0 is the fault injector, 1 the operator, 2 the clients, and the machines follow.
type Column = usize;

/// Maps the machines and hosts of a run to the columns of the diagram.
struct Columns {
    machines: Vec<String>,
    hosts: BTreeMap<u64, String>,
}

impl Columns {
    fn from_events(events: &[Event]) -> Self {
        let hosts = events.iter().filter(|event| event.kind == "host");
        let hosts: BTreeMap<u64, String> = hosts
            .map(|event| (event.numbers[0], event.text.clone()))
            .collect();
        let is_machine = |name: &&String| !name.starts_with("client") && *name != "operator";
        let machines: BTreeSet<String> = hosts.values().filter(is_machine).cloned().collect();
        Self {
            machines: machines.into_iter().collect(),
            hosts,
        }
    }

    fn column_for_name(&self, name: &str) -> Column {
        match name {
            "operator" => 1,
            name if name.starts_with("client") => 2,
            name => self
                .machines
                .iter()
                .position(|machine| machine == name)
                .map_or(0, |index| index + 3),
        }
    }

    fn host_name(&self, number: u64) -> &str {
        self.hosts.get(&number).map_or("?", String::as_str)
    }

    /// Returns the sender and receiver if `event` concerns a message or a link.
    fn endpoints(&self, event: &Event) -> Option<(&str, &str)> {
        let is_message = matches!(
            event.kind,
            "deliver" | "response" | "lost" | "cut" | "reconnect"
        );
        (is_message && event.numbers.len() == 2).then(|| {
            (
                self.host_name(event.numbers[0]),
                self.host_name(event.numbers[1]),
            )
        })
    }

    fn column_for_event(&self, event: &Event) -> Column {
        match event.kind {
            "fault" | "heal" | "violation" => 0,
            "drain" | "operator rejected" | "degraded" | "layout" | "wipe" | "reinstall"
            | "replace volume" => 1,
            "call" | "result" | "acked" => 2,
            "leader" => self.column_for_name(event.text.split(' ').next().unwrap_or_default()),
            _ => self.column_for_name(&event.process),
        }
    }

    fn heading(&self) -> String {
        let mut line = format!("{:>12} ", "seconds");
        for name in ["nemesis", "admin", "clients"]
            .into_iter()
            .chain(self.machines.iter().map(String::as_str))
        {
            let label: String = name.chars().take(COLUMN_WIDTH - 1).collect();
            let _ = write!(line, "{label:<COLUMN_WIDTH$}");
        }
        line.trim_end().to_owned()
    }
}

/// Returns the request type for a message event, and the event kind otherwise.
fn message_kind(event: &Event) -> &str {
    match event.kind {
        "deliver" | "response" => event.text.split([' ', ':']).next().unwrap_or_default(),
        kind => kind,
    }
}

/// A [`Filter`] resolved against the events of one run.
struct Selection<'a> {
    filter: &'a Filter,
    /// The key selected by the filter, and the IDs of all writes to that key.
    search_terms: BTreeSet<String>,
    from: Duration,
    to: Duration,
}

impl<'a> Selection<'a> {
    fn new(filter: &'a Filter, events: &[Event]) -> Self {
        let end = events
            .iter()
            .find(|event| event.kind == "violation")
            .or(events.last());
        let end = end.map_or(Duration::ZERO, |event| event.time);
        let from = filter
            .last
            .map_or(Duration::ZERO, |last| end.saturating_sub(last));
        let to = if filter.last.is_some() {
            end
        } else {
            Duration::MAX
        };
        let mut search_terms: BTreeSet<String> = filter.key.iter().cloned().collect();
        if let Some(key) = &filter.key {
            // Include the IDs of all writes of the key, because many events mention only the write
            // ID.
            for event in events
                .iter()
                .filter(|event| event.kind == "call" && event.text.contains(key.as_str()))
            {
                search_terms.extend(
                    event
                        .text
                        .split_whitespace()
                        .filter(|word| is_id(word))
                        .map(str::to_owned),
                );
            }
        }
        Self {
            filter,
            search_terms,
            from,
            to,
        }
    }

    fn shows(&self, event: &Event, columns: &Columns) -> bool {
        let filter = self.filter;
        if event.time < self.from || event.time > self.to || event.kind == "host" {
            return false;
        }
        // These events give context, so the key filter does not apply to them.
        if matches!(
            event.kind,
            "violation" | "phase" | "fault" | "kill" | "start" | "leader"
        ) && filter.kinds.is_empty()
        {
            let is_client = event.text.starts_with("client") || event.process.starts_with("client");
            return filter.nodes.is_empty() && !is_client
                || self.involves_selected_node(event, columns);
        }
        let message_type = message_kind(event);
        if filter.kinds.is_empty() {
            if !filter.all
                && (BACKGROUND_KINDS.contains(&message_type)
                    || BACKGROUND_KINDS.contains(&event.kind))
            {
                return false;
            }
        } else if !filter
            .kinds
            .iter()
            .any(|kind| kind == event.kind || kind == message_type)
        {
            return false;
        }
        let matches_key = self.search_terms.is_empty()
            || self
                .search_terms
                .iter()
                .any(|term| event.text.contains(term.as_str()));
        matches_key && (filter.nodes.is_empty() || self.involves_selected_node(event, columns))
    }

    fn involves_selected_node(&self, event: &Event, columns: &Columns) -> bool {
        let endpoints = columns.endpoints(event);
        self.filter.nodes.iter().any(|node| {
            endpoints.is_some_and(|(from, to)| from == node || to == node)
                || event.process == *node
                || event.text.split([' ', ',']).any(|word| word == node)
        })
    }
}

fn is_id(word: &str) -> bool {
    word.len() >= 24 && word.bytes().all(|byte| byte.is_ascii_hexdigit())
}

/// Renders the rows that `filter` selects, and passes each output line to `emit_line`.
pub fn render(events: &[Event], filter: &Filter, mut emit_line: impl FnMut(&str)) {
    let columns = Columns::from_events(events);
    let selection = Selection::new(filter, events);
    let mut running_columns: BTreeSet<Column> = BTreeSet::new();
    let mut omitted: BTreeMap<&str, usize> = BTreeMap::new();
    let mut row_count = 0;
    for event in events {
        let column = columns.column_for_event(event);
        if event.kind == "start" && column > 2 {
            running_columns.insert(column);
        }
        if selection.shows(event, &columns) {
            if row_count % HEADING_INTERVAL_ROWS == 0 {
                emit_line(&columns.heading());
            }
            row_count += 1;
            emit_line(&format_row(event, &columns, &running_columns));
        } else if event.kind != "host" {
            *omitted.entry(message_kind(event)).or_default() += 1;
        }
        if event.kind == "kill" {
            running_columns.remove(&column);
        }
    }
    let omitted_counts: Vec<String> = omitted
        .iter()
        .map(|(kind, count)| format!("{kind} {count}"))
        .collect();
    emit_line(&format!(
        "{row_count} rows; left out: {}",
        if omitted_counts.is_empty() {
            "none".to_owned()
        } else {
            omitted_counts.join(", ")
        }
    ));
}

/// Renders the last second before the first violation, or before the end of the run. Only the final
/// `TAIL_ROWS_MAX` lines and a heading are kept.
pub fn tail(events: &[Event]) -> String {
    let mut heading = None;
    let mut rows = VecDeque::new();
    let filter = Filter {
        last: Some(TAIL_DURATION),
        ..Filter::default()
    };
    render(events, &filter, |line| {
        heading.get_or_insert_with(|| line.to_owned());
        rows.push_back(line.to_owned());
        if rows.len() > TAIL_ROWS_MAX {
            rows.pop_front();
        }
    });
    // Restore the heading if it was dropped.
    let heading = heading.filter(|heading| rows.front() != Some(heading));
    heading
        .into_iter()
        .chain(rows)
        .map(|line| line + "\n")
        .collect()
}

fn format_row(event: &Event, columns: &Columns, running_columns: &BTreeSet<Column>) -> String {
    let width = (columns.machines.len() + 3) * COLUMN_WIDTH;
    let mut cells: Vec<char> = vec![' '; width];
    for column in running_columns {
        cells[column * COLUMN_WIDTH] = '|';
    }
    let text = match columns.endpoints(event) {
        Some((from, to)) => {
            draw_arrow(
                &mut cells,
                columns.column_for_name(from),
                columns.column_for_name(to),
                event.kind,
            );
            let sign = if event.kind == "response" { "=>" } else { "->" };
            let prefix = if matches!(event.kind, "deliver" | "response") {
                String::new()
            } else {
                format!("{} ", event.kind)
            };
            format!("{prefix}{from} {sign} {to} {}", event.text)
        }
        None => {
            cells[columns.column_for_event(event) * COLUMN_WIDTH] = match event.kind {
                "start" => '+',
                "kill" => 'X',
                "fault" | "violation" => '!',
                _ => '*',
            };
            let numbers = if event.kind == "fault" {
                format!(" #{}", event.numbers[0])
            } else {
                String::new()
            };
            let kind = if event.kind == "violation" {
                "VIOLATION"
            } else {
                event.kind
            };
            let process = if matches!(event.kind, "kill" | "start" | "log") {
                format!(" {}", event.process)
            } else {
                String::new()
            };
            format!("{kind}{numbers}{process} {}", event.text)
        }
    };
    let cells: String = cells.into_iter().collect();
    let text = abbreviate(&text);
    format!(
        "{:>12.6} {cells} {}",
        event.time.as_secs_f64(),
        text.trim_end()
    )
}

fn draw_arrow(cells: &mut [char], from: Column, to: Column, kind: &str) {
    let from_cell = from * COLUMN_WIDTH;
    let to_cell = to * COLUMN_WIDTH;
    let stroke = if kind == "response" { '.' } else { '-' };
    let low = from_cell.min(to_cell);
    let high = from_cell.max(to_cell);
    for (index, cell) in cells.iter_mut().enumerate().take(high).skip(low + 1) {
        // An arrow does not overwrite the vertical lines of the machines that it passes.
        if index % COLUMN_WIDTH != 0 || *cell == ' ' {
            *cell = stroke;
        }
    }
    cells[from_cell] = 'o';
    cells[to_cell] = match (kind, to_cell >= from_cell) {
        ("lost" | "cut", _) => 'x',
        (_, true) => '>',
        (_, false) => '<',
    };
}

/// Converts `text` to a single bounded line and abbreviates long IDs.
fn abbreviate(text: &str) -> String {
    let mut out = String::new();
    let mut hex = String::new();
    for character in text
        .chars()
        .map(|character| if character == '\n' { ' ' } else { character })
        .chain(std::iter::once(' '))
    {
        if character.is_ascii_hexdigit() {
            hex.push(character);
            continue;
        }
        if hex.len() >= 24 {
            // Show the end of the ID, because write IDs start with a timestamp.
            out.push('~');
            out.push_str(&hex[hex.len() - ID_DIGITS..]);
        } else {
            out.push_str(&hex);
        }
        hex.clear();
        out.push(character);
    }
    if out.chars().count() > DESCRIPTION_CHARS_MAX {
        out.chars()
            .take(DESCRIPTION_CHARS_MAX)
            .chain("...".chars())
            .collect()
    } else {
        out
    }
}

/// Describes a request, starting with its kind.
pub fn describe_request(kind: &str, request: &Request) -> String {
    let details = match request {
        Request::PutShard(put) => {
            let repair = if put.repair { " for repair" } else { "" };
            format!("{} to volume {}{repair}", put.header.id, put.volume)
        }
        Request::GetShard(get) => format!("{} of volume {}", get.id, get.volume),
        Request::Lookup(lookup) => {
            format!(
                "{} version {:?} {:?}",
                lookup.key,
                lookup.version.map(|version| version.0),
                lookup.freshness
            )
        }
        Request::List(list) => format!("{:?} {:?}", list.scope, list.freshness),
        Request::Propose(commands) => commands
            .iter()
            .map(describe_command)
            .collect::<Vec<_>>()
            .join("; "),
        Request::SnapshotRead(v1::SnapshotReadRequest {
            id, offset_bytes, ..
        }) => format!("{id} from {offset_bytes}"),
        Request::TransferLeader(TransferLeader { to }) => format!("to node {to}"),
        Request::Repair(task) => format!("{task:?}"),
        Request::DrainPlan(target) => format!("{target:?}"),
        Request::OkToStop(stop) => stop.node.to_string(),
        Request::VerifyShards(VerifyShards { volume, shards }) => {
            let shards: Vec<String> = shards.iter().map(ToString::to_string).collect();
            format!("on volume {volume}: {}", shards.join(" "))
        }
        Request::RunRewriteTask(request) => format!("{:?}", request.task),
        _ => String::new(),
    };
    format!("{kind} {details}")
}

fn describe_command(command: &Command) -> String {
    match command {
        Command::Commit(commit) => format!("commit {} as {}", commit.write_id, commit.key),
        Command::OpenPack(command) => match &**command {
            OpenPackCommand::Open(opening) => format!("open pack {}", opening.id),
            OpenPackCommand::Commit { commit, .. } => {
                format!("commit member {} as {}", commit.write_id, commit.key)
            }
            OpenPackCommand::Seal(id) => format!("seal pack {id}"),
            OpenPackCommand::Close(_, id) => format!("close pack {id}"),
        },
        Command::Delete { key, version } => format!(
            "delete {key} version {:?}",
            version.map(|version| version.0)
        ),
        Command::Relocate(relocate) => {
            let moves: Vec<String> = relocate
                .moves
                .iter()
                .map(|(shard, to)| format!("{shard} to {to}"))
                .collect();
            format!(
                "relocate {}/{}: {}",
                relocate.write_id,
                relocate.stripe,
                moves.join(", ")
            )
        }
        Command::ReportCorruption { volume, shards } => {
            let shards: Vec<String> = shards.iter().map(ToString::to_string).collect();
            format!("report-damage on {volume}: {}", shards.join(" "))
        }
        Command::Pack(command) => describe_pack_command(command),
        other => format!("{other:?}"),
    }
}

fn describe_pack_command(command: &PackCommand) -> String {
    let (action, commit, manifest) = match command {
        PackCommand::Prepare { commit, manifest } => ("prepare", commit, manifest),
        PackCommand::Import {
            commit, manifest, ..
        } => ("import", commit, manifest),
        PackCommand::Recover { commit, manifest } => ("recover", commit, manifest),
        PackCommand::Activate { write_id } => return format!("activate pack {write_id}"),
        PackCommand::Discard { write_id } => return format!("discard pack {write_id}"),
    };
    let members: Vec<String> = manifest
        .members
        .iter()
        .map(|member| {
            format!(
                "{} version {} from {:?}",
                member.key, member.version, member.source
            )
        })
        .collect();
    format!("{action} pack {}: {}", commit.write_id, members.join(", "))
}

/// Describes the result of a request.
pub fn describe_response(result: &Result<Reply, RequestError>) -> String {
    match result {
        Ok(Reply::RunRewriteTask(response)) => {
            format!("{:?} {}", response.result(), response.cause)
        }
        Ok(Reply::Lookup(LookupResult {
            committed: Some(committed),
            applied,
        })) => {
            format!(
                "found version {} {} at index {applied}",
                committed.version, committed.commit.write_id
            )
        }
        Ok(Reply::Lookup(LookupResult {
            committed: None,
            applied,
        })) => format!("nothing at index {applied}"),
        Ok(Reply::Propose(outcomes)) => outcomes
            .iter()
            .map(describe_outcome)
            .collect::<Vec<_>>()
            .join("; "),
        Ok(Reply::VerifyShards(results)) => format!("{results:?}"),
        Ok(Reply::Repair(outcome)) => format!("{outcome:?}"),
        Ok(_) => "ok".to_owned(),
        Err(error) => format!("{:?} {} {}", error.class, error.code, error.message),
    }
}

fn describe_outcome(outcome: &Outcome) -> String {
    match outcome {
        Outcome::Committed {
            version: committed,
            created,
        } => {
            let suffix = if *created { "" } else { ", as before" };
            format!(
                "committed version {} {} at index {}{suffix}",
                committed.version, committed.commit.write_id, committed.index
            )
        }
        Outcome::Deleted { versions, index } => {
            let versions: Vec<u32> = versions.iter().map(|version| version.0).collect();
            format!("deleted versions {versions:?} at index {index}")
        }
        other => format!("{other:?}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn event(millis: u64, process: &str, kind: &'static str, numbers: &[u64], text: &str) -> Event {
        let time = Duration::from_millis(millis);
        Event {
            time,
            process: process.to_owned(),
            kind,
            numbers: numbers.to_vec(),
            text: text.to_owned(),
        }
    }

    const ID: &str = "00112233445566778899aabbccddeeff";

    fn sample_events() -> Vec<Event> {
        vec![
            event(0, "harness", "host", &[0], "a-0"),
            event(0, "harness", "host", &[1], "b-0"),
            event(0, "harness", "host", &[2], "client-1"),
            event(0, "a-0", "start", &[1], ""),
            event(0, "b-0", "start", &[2], ""),
            event(
                1,
                "harness",
                "call",
                &[1],
                &format!("client-1 put main/1.2/1.3/1.4 {ID} 5 bytes"),
            ),
            event(
                2,
                "client-1",
                "deliver",
                &[2, 1],
                &format!("put-shard {ID}/0/0 to volume 7"),
            ),
            event(3, "a-0", "deliver", &[0, 1], "raft "),
            event(
                4,
                "b-0",
                "response",
                &[1, 2],
                &format!("put-shard {ID}/0/0 to volume 7: ok"),
            ),
            event(5, "b-0", "kill", &[2, 9], ""),
            event(
                9_000,
                "harness",
                "violation",
                &[],
                "version 1 of key 3 is gone",
            ),
        ]
    }

    fn lines(filter: &Filter) -> Vec<String> {
        let mut lines = Vec::new();
        render(&sample_events(), filter, |line| lines.push(line.to_owned()));
        lines
    }

    #[test]
    fn messages_render_as_arrows_between_columns() {
        let lines = lines(&Filter::default());
        assert!(lines[0].ends_with("clien a-0   b-0"));
        assert!(lines[4].contains("o-----|----->"), "{}", lines[4]);
        assert!(
            lines[4].ends_with("client-1 -> b-0 put-shard ~ddeeff/0/0 to volume 7"),
            "{}",
            lines[4]
        );
        assert!(lines[5].contains("<.....|.....o"), "{}", lines[5]);
        assert!(
            lines
                .iter()
                .any(|line| line.ends_with("VIOLATION version 1 of key 3 is gone"))
        );
        assert!(
            lines
                .last()
                .is_some_and(|line| line.ends_with("left out: raft 1"))
        );
    }

    #[test]
    fn kind_filter_shows_background_events() {
        let kinds = Filter {
            kinds: vec!["raft".to_owned()],
            ..Filter::default()
        };
        assert!(lines(&kinds)[1].contains("a-0 -> b-0 raft"));
    }

    #[test]
    fn key_filter_matches_write_ids_of_the_key() {
        let key = Filter {
            key: Some("main/1.2/1.3/1.4".to_owned()),
            ..Filter::default()
        };
        assert!(lines(&key).iter().any(|line| line.contains("put-shard")));
    }

    #[test]
    fn time_filter_shows_the_period_before_the_violation() {
        let last = Filter {
            last: Some(Duration::from_secs(1)),
            ..Filter::default()
        };
        assert_eq!(
            lines(&last).len(),
            3,
            "a heading, the violation, and the count"
        );
    }

    #[test]
    fn node_filter_hides_messages_of_other_nodes() {
        let node = Filter {
            nodes: vec!["a-0".to_owned()],
            all: true,
            ..Filter::default()
        };
        assert!(
            lines(&node)
                .iter()
                .all(|line| !line.contains("put-shard ~ddeeff/0/0 to volume 7: ok"))
        );
    }

    #[test]
    fn truncated_tail_keeps_its_heading() {
        let short = tail(&sample_events());
        assert_eq!(
            short.lines().count(),
            3,
            "a heading, the violation, and the count"
        );
        let calls = (0..1_000).map(|_| event(8_500, "harness", "call", &[1], "client-1 get"));
        let mut long = sample_events();
        let violation = long.pop();
        long.extend(calls.chain(violation));
        let long = tail(&long);
        assert_eq!(long.lines().count(), TAIL_ROWS_MAX + 1);
        assert!(
            long.starts_with(short.lines().next().unwrap_or_default())
                && long.contains("VIOLATION")
        );
    }
}
