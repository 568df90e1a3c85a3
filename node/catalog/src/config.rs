//! The cluster configuration and its history.

use pacsvault_model::{
    catalog::{Error, Rejection, View},
    config::{ClusterConfig, ConfigChange},
    wire::{encode_framed, v1},
};

use crate::{
    approval,
    audit::AuditEvent,
    context::{CommandError, not_allowed},
    tables::{Table, read_message, scan_messages},
    txn::Txn,
};

const HISTORY_ENTRIES_MAX: u64 = 100;
const HISTORY_LINES_MAX: usize = 100;

/// Returns the recent changes, oldest first.
pub fn history(view: &dyn View) -> Result<Vec<v1::ConfigHistoryEntry>, Error> {
    scan_messages(view, Table::ConfigHistory.key(&[]), usize::MAX)
}

/// Returns the current configuration.
pub fn load(view: &dyn View) -> Result<ClusterConfig, Error> {
    let stored = read_message::<v1::Configuration>(view, &Table::Config.key(&[]))?;
    Ok(stored.unwrap_or_default().try_into()?)
}

/// Stores and returns the result of `change`. Repeating the last change has no effect.
pub(crate) fn apply(
    txn: &mut Txn<'_, '_>,
    old: &ClusterConfig,
    change: &ConfigChange,
) -> Result<ClusterConfig, CommandError> {
    let mut new = old
        .changed(change, txn.layout)
        .map_err(|error| not_allowed(error.to_string()))?;
    if new.stored == old.stored {
        return Ok(new);
    }
    if change.0.base_version != old.stored.version {
        return Err(Rejection::Changed("the configuration".to_owned()).into());
    }
    approval::check_cluster_change(txn, "changing the configuration")?;
    let version = old.stored.version + 1;
    new.stored.version = version;
    new.stored.changed_millis = txn.context.time.0.max(old.stored.changed_millis + 1);
    txn.overlay
        .put(Table::Config.key(&[]), encode_framed(&new.stored));

    let mut differences = old.differences(&new);
    let detail = format!("version {version}: {}", differences.join("; "));
    txn.record(AuditEvent::new("set-config", None, detail));
    if differences.len() > HISTORY_LINES_MAX {
        differences.truncate(HISTORY_LINES_MAX);
        differences.push("(the audit log has the other differences)".to_owned());
    }
    let entry = v1::ConfigHistoryEntry {
        version,
        changed_millis: new.stored.changed_millis,
        subject: txn.context.origin.authenticated_subject(),
        differences,
    };
    txn.overlay.put(history_key(version), encode_framed(&entry));
    if version > HISTORY_ENTRIES_MAX {
        txn.overlay
            .delete(history_key(version - HISTORY_ENTRIES_MAX));
    }
    Ok(new)
}

fn history_key(version: u64) -> Vec<u8> {
    Table::ConfigHistory.key(&[&version.to_be_bytes()])
}
