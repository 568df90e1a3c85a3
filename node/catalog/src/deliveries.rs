//! The senders that have written the content of an instance or a pending version. A version names only
//! the first, but storage commitment must know them all.
//!
//! Backups omit these records. After a disaster recovery, a later sender must send its instance again.

use pacsvault_model::{
    catalog::{CommittedVersion, Error, View},
    documents::is_alternative,
    wire::{
        copy_bytes, encode_framed,
        v1::{self, delivery_record::Delivery},
    },
};

use crate::{
    context::CommandContext,
    keys,
    overlay::Overlay,
    tables::{Table, read_message},
};

/// The most senders that are remembered for one object.
const SENDERS_MAX: usize = 16;

/// Returns the writes that had the content of `version`, including its own.
pub fn of_version(view: &dyn View, version: &CommittedVersion) -> Result<Vec<Delivery>, Error> {
    let record: Option<v1::DeliveryRecord> = read_message(view, &row_key(version))?;
    let record = record.filter(|record| record.content_id == version.commit.content_id.0[..]);
    let mut deliveries = record.unwrap_or_default().deliveries;
    let own = Delivery {
        sender: version.origin.sender(),
        time_millis: version.time.0,
    };
    if !deliveries.contains(&own) {
        deliveries.insert(0, own);
    }
    Ok(deliveries)
}

/// Records that the origin of the command has written the content of `version` again.
pub(crate) fn record(
    overlay: &mut Overlay<'_>,
    context: CommandContext<'_>,
    version: &CommittedVersion,
) -> Result<(), Error> {
    if !version.commit.key.is_instance() && !is_alternative(version) {
        return Ok(());
    }
    let sender = context.origin.sender();
    let mut deliveries = of_version(overlay, version)?;
    deliveries.retain(|delivery| delivery.sender != sender);
    deliveries.push(Delivery {
        sender,
        time_millis: context.time.0,
    });
    deliveries.drain(..deliveries.len().saturating_sub(SENDERS_MAX));
    let record = v1::DeliveryRecord {
        content_id: copy_bytes(&version.commit.content_id.0),
        deliveries,
    };
    overlay.put(row_key(version), encode_framed(&record));
    Ok(())
}

fn row_key(version: &CommittedVersion) -> Vec<u8> {
    Table::Delivery.key(&[&keys::object_name(&version.commit.key)])
}
