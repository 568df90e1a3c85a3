//! The daily write quota, which keeps one sender from filling the cluster before an operator can
//! react.
//!
//! The quota applies to each client of a gateway separately, such as one AE title or one access
//! key, and to a gateway that writes in its own name. It is stored in the catalog, so a client
//! gains nothing by using several gateways. Writes with an operator certificate, such as a restore
//! from a backup, are not limited.
//!
//! A compromised gateway can claim any of its clients, so every write also counts against the
//! gateway's certificate, whose quota is [`CERTIFICATE_QUOTA_FACTOR`] times as large.
//!
//! # Invariants
//!
//! - Only accepted writes that create a version are counted. Retries and duplicates are free.
//! - A write is rejected only if the quota was already used up, so an object that is larger than
//!   the quota can still be stored.
//! - A pack is opened only if the quota admits all open packs of its gateway. Their members are
//!   counted, but never rejected.
//! - One sender can use less than two sender quotas of a certificate's quota.

use pacsvault_model::{
    catalog::{CommitRecord, Rejection, open_pack::RESERVED_BYTES},
    ids::{ObjectScope, Tenant},
    origin::Principal,
    pack::PackMember,
    wire::{encode_framed, v1},
};

use crate::{
    cluster::disk_volumes,
    context::CommandError,
    tables::{Table, read_message, scope_prefix},
    txn::Txn,
    versions::open_pack_table::OpenPackTable,
};

const DAY_MILLIS: u64 = 86_400_000;
/// The default quota is the raw disk capacity of the cluster divided by this number.
const DEFAULT_CAPACITY_DIVISOR: u64 = 10;
/// The smallest default quota, which keeps small evaluation clusters usable.
const DEFAULT_BYTES_MIN: u64 = 16 << 30;
/// The least that one version counts. Every version also takes space in the catalog of every node.
const VERSION_BYTES_MIN: u64 = 16 << 10;

/// The quota of a gateway's certificate, as a multiple of the quota of one sender.
const CERTIFICATE_QUOTA_FACTOR: u64 = 3;

/// The usage of a sender and of its gateway after a write that the quota admits.
#[must_use = "the write is not counted until `count` is called"]
pub(crate) struct Admission(Vec<(Vec<u8>, v1::WriteQuotaRecord)>);

impl Admission {
    /// Counts the write. The command must no longer be able to fail.
    pub(crate) fn count(self, txn: &mut Txn<'_, '_>) {
        for (row, usage) in self.0 {
            txn.overlay.put(row, encode_framed(&usage));
        }
    }
}

/// Rejects `commit` if its sender or its gateway has used up its quota in the last 24 hours.
pub(crate) fn admit(txn: &Txn<'_, '_>, commit: &CommitRecord) -> Result<Admission, CommandError> {
    admit_bytes(
        txn,
        &commit.key.tenant,
        0,
        commit.size_bytes.max(VERSION_BYTES_MIN),
    )
}

/// Rejects an imported pack unless the quota would admit its members one after another.
pub(crate) fn admit_pack(
    txn: &Txn<'_, '_>,
    pack: &CommitRecord,
    members: &[PackMember],
) -> Result<Admission, CommandError> {
    let mut sizes = members
        .iter()
        .map(|member| member.size_bytes.max(VERSION_BYTES_MIN));
    let last_bytes = sizes.next_back().unwrap_or_default();
    let preceding_bytes = sizes.fold(0, u64::saturating_add);
    // The catalog cannot verify the sizes of the members, so a pack counts at least its stripes.
    let stripe_bytes: u64 = pack.stripes.iter().map(|stripe| stripe.stripe_bytes).sum();
    let bytes = last_bytes.max(stripe_bytes.saturating_sub(preceding_bytes));
    admit_bytes(txn, &pack.key.tenant, preceding_bytes, bytes)
}

/// Returns whether the quota admits another open pack.
pub(crate) fn can_reserve(
    txn: &Txn<'_, '_>,
    packs: &OpenPackTable,
    tenant: &Tenant,
) -> Result<bool, CommandError> {
    let principal = &txn.context.origin.principal;
    let own = packs
        .all()
        .values()
        .filter(|pack| pack.origin.principal == *principal);
    let reserved_bytes: u64 = own.map(|pack| pack.reserved_bytes).sum();
    match admit_bytes(txn, tenant, reserved_bytes + RESERVED_BYTES, 0) {
        Ok(_) => Ok(true),
        Err(CommandError::Rejected(_)) => Ok(false),
        Err(fatal) => Err(fatal),
    }
}

/// Admits a version of `bytes` that follows other versions of `preceding_bytes` in the same write.
fn admit_bytes(
    txn: &Txn<'_, '_>,
    tenant: &Tenant,
    preceding_bytes: u64,
    bytes: u64,
) -> Result<Admission, CommandError> {
    let origin = txn.context.origin;
    let limit_bytes = txn
        .settings(tenant.as_str())
        .max_sender_bytes_per_day
        .unwrap_or_else(|| default_limit_bytes(txn));
    if limit_bytes == 0
        || txn.context.is_replay
        || !matches!(origin.principal, Principal::Gateway(_))
    {
        return Ok(Admission(Vec::new()));
    }
    let certificate = origin.principal.to_string();
    let sender = origin.sender();
    let prefix = scope_prefix(&ObjectScope::for_tenant(tenant));
    let sender_row = Table::WriteQuota.key(&[&prefix, sender.as_bytes()]);
    // The name of a sender cannot contain a control character, so the rows cannot collide.
    let certificate_row = Table::WriteQuota.key(&[&prefix, b"\0", certificate.as_bytes()]);
    let exceeded = |subject: &str, quota_bytes: u64| {
        Rejection::QuotaExceeded(format!(
            "cannot store the object: {subject} has reached its quota of {quota_bytes} bytes in \
             24 hours; if this traffic is expected, raise max_sender_size_per_day for tenant \
             {tenant} in the access policy"
        ))
    };
    let sender_usage = add_usage(txn, &sender_row, preceding_bytes, bytes, limit_bytes)?
        .ok_or_else(|| exceeded(&sender, limit_bytes))?;
    // Without the cap, one sender could use up the certificate's quota with one large object.
    let capped_bytes = bytes.min(limit_bytes);
    let total_limit_bytes = limit_bytes.saturating_mul(CERTIFICATE_QUOTA_FACTOR);
    let certificate_usage = add_usage(
        txn,
        &certificate_row,
        preceding_bytes,
        capped_bytes,
        total_limit_bytes,
    )?
    .ok_or_else(|| {
        exceeded(
            &format!("{certificate}, with all its clients,"),
            total_limit_bytes,
        )
    })?;
    Ok(Admission(vec![
        (sender_row, sender_usage),
        (certificate_row, certificate_usage),
    ]))
}

/// Returns the usage in `row` with `preceding_bytes` and `bytes` added, or `None` if it reaches the
/// limit before `bytes` is added.
///
/// The usage approximates a sliding window: the previous day is weighted by the fraction of it that
/// falls within the last 24 hours.
fn add_usage(
    txn: &Txn<'_, '_>,
    row: &[u8],
    preceding_bytes: u64,
    bytes: u64,
    limit_bytes: u64,
) -> Result<Option<v1::WriteQuotaRecord>, CommandError> {
    let mut usage: v1::WriteQuotaRecord = read_message(txn.overlay, row)?.unwrap_or_default();
    let day = txn.context.time.0 / DAY_MILLIS;
    if usage.day != day {
        usage = v1::WriteQuotaRecord {
            day,
            bytes: 0,
            previous_bytes: if usage.day + 1 == day { usage.bytes } else { 0 },
        };
    }
    usage.bytes = usage.bytes.saturating_add(preceding_bytes);
    let overlap_ms = DAY_MILLIS - txn.context.time.0 % DAY_MILLIS;
    let carried_over_bytes =
        u128::from(usage.previous_bytes) * u128::from(overlap_ms) / u128::from(DAY_MILLIS);
    let is_used_up = u128::from(usage.bytes) + carried_over_bytes >= u128::from(limit_bytes);
    if is_used_up && !txn.context.is_acknowledged() {
        return Ok(None);
    }
    usage.bytes = usage.bytes.saturating_add(bytes);
    Ok(Some(usage))
}

fn default_limit_bytes(txn: &Txn<'_, '_>) -> u64 {
    disk_volumes(txn.layout)
        .map(|volume| volume.capacity_bytes / DEFAULT_CAPACITY_DIVISOR)
        .fold(0, u64::saturating_add)
        .max(DEFAULT_BYTES_MIN)
}
