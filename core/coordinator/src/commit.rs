//! Commits a write to the catalog and signs its receipt.

use std::{sync::Arc, time::Duration};

use pacsvault_keys::Keyring;
use pacsvault_model::{
    catalog::{
        Command, CommitRecord, CommittedVersion, Outcome, Rejection, buckets::Put,
        open_pack::OpenPackId,
    },
    encryption::Details,
    layout::{Layout, survival::covers},
    origin::{Origin, Principal, RequestId},
    receipt::Receipt,
    wire::{Proposal, v1},
};
use pacsvault_ports::{
    peer::{Class, ErrorCode, RequestError, rejection_to_error},
    trace_context::current_request_id,
};

use crate::{
    catalog_client::{CatalogResponse, unknown_outcome},
    cluster::Cluster,
    evidence::check_stored,
};

/// How long a commit is retried while cluster time catches up with the voters' clocks. This is ten
/// heartbeat intervals.
const CLOCK_CATCH_UP_TIMEOUT: Duration = Duration::from_secs(2);

/// An acknowledged write.
#[derive(Debug, Clone)]
pub struct CompletedWrite {
    /// The version as recorded in the catalog. Its log position is 0 if the write is not committed yet.
    pub committed: CommittedVersion,
    /// The statement of the write's durability.
    pub receipt: Receipt,
    /// The encoded receipt with its signature, suitable for saving as a file. It is empty if the write
    /// is not committed yet (see [`crate::PutHeader::unused_at`]).
    pub signed_receipt: Vec<u8>,
    /// `false` if an earlier attempt had already stored the same content.
    pub created: bool,
}

/// Proposes commands on behalf of one principal, and signs the receipts of its writes.
#[derive(Clone)]
pub(crate) struct Committer {
    pub(crate) cluster: Arc<Cluster>,
    principal: Principal,
    on_behalf_of: String,
    /// See [`Proposal::open_pack`].
    pub(crate) open_pack: Option<OpenPackId>,
}

impl Committer {
    pub(crate) fn new(cluster: Arc<Cluster>) -> Self {
        let principal = cluster.options.principal.clone();
        Self {
            cluster,
            principal,
            on_behalf_of: String::new(),
            open_pack: None,
        }
    }

    /// Returns a committer whose proposals name another principal.
    pub(crate) fn acting_for(&self, principal: Principal, on_behalf_of: String) -> Self {
        Self {
            principal,
            on_behalf_of,
            ..self.clone()
        }
    }

    pub(crate) fn principal(&self) -> &Principal {
        &self.principal
    }

    pub(crate) fn has_same_origin(&self, other: &Self) -> bool {
        self.principal == other.principal && self.on_behalf_of == other.on_behalf_of
    }

    /// Returns the subject of the certificate that signs receipts.
    pub(crate) fn signer_name(&self) -> String {
        self.cluster.signer.name()
    }

    /// Proposes commands. A rejection is reported as an unknown outcome if an earlier attempt may
    /// have been applied.
    pub(crate) async fn propose(
        &self,
        commands: Vec<Command>,
    ) -> Result<Vec<Outcome>, RequestError> {
        Ok(self.propose_detailed(commands).await?.reply)
    }

    pub(crate) async fn propose_detailed(
        &self,
        commands: Vec<Command>,
    ) -> Result<CatalogResponse<Vec<Outcome>>, RequestError> {
        let proposal = Proposal {
            open_pack: self.open_pack,
            ..Proposal::new(self.origin(), commands)
        };
        let response = self.cluster.catalog.call_detailed(proposal).await?;
        let rejection_error = response.reply.iter().find_map(|outcome| match outcome {
            Outcome::Rejected(rejection) => Some(rejection_to_error(rejection)),
            _ => None,
        });
        match rejection_error {
            Some(error) if response.maybe_duplicated => {
                // The rejection may be due to a stale cached layout, so refresh it before the
                // caller retries.
                let _ = self.cluster.refresh_layout().await;
                Err(unknown_outcome(&error))
            }
            _ => Ok(response),
        }
    }

    /// Commits a write whose shards are durable. If `bucket_options` is set, the write uses S3
    /// semantics.
    pub(crate) async fn commit(
        &self,
        commit: CommitRecord,
        bucket_options: Option<v1::PutOptions>,
        layout: &Layout,
    ) -> Result<CompletedWrite, RequestError> {
        let strict = commit.strict;
        let write_id = commit.write_id;
        let command = match bucket_options {
            Some(options) => Command::Put(Box::new(Put { commit, options })),
            None => Command::Commit(Box::new(commit)),
        };
        let write = self.submit(command, strict, layout).await?;
        if write.committed.commit.write_id != write_id {
            Box::pin(self.check_duplicate(&write.committed, strict)).await?;
        }
        Ok(write)
    }

    /// Checks the stored version to which a write was deduplicated. The new shards are discarded, so
    /// they say nothing about the durability of that version.
    ///
    /// Unless the write is strict, unreachable volumes do not prevent the acknowledgment while the
    /// version is readable without them, because senders repeat their writes precisely when a site
    /// has just failed.
    async fn check_duplicate(
        &self,
        stored: &CommittedVersion,
        strict: bool,
    ) -> Result<(), RequestError> {
        let is_durable = |version: &CommittedVersion| {
            if strict {
                !version.degraded
            } else {
                !version.durability.is_empty()
            }
        };
        let checked = check_stored(&self.cluster, stored.clone()).await;
        if checked.is_ok_and(|checked| !checked.is_contradicted && is_durable(&checked.version)) {
            Ok(())
        } else {
            Err(durability_unconfirmed(stored))
        }
    }

    /// Proposes a command that commits one write, and acknowledges that write.
    pub(crate) async fn submit(
        &self,
        command: Command,
        strict: bool,
        layout: &Layout,
    ) -> Result<CompletedWrite, RequestError> {
        let is_recovered = matches!(&command, Command::Put(put) if put.options.original.is_some());
        match self.propose_commit(command).await? {
            Some(Outcome::Committed {
                version: committed, ..
            }) if committed.deleted.is_some() => {
                let message = format!(
                    "{} was stored by this write but has since been deleted; start a new write to \
                     store it again",
                    committed.commit.key
                );
                Err(RequestError::new(
                    Class::Reject,
                    ErrorCode::WriteDeleted,
                    message,
                ))
            }
            // An earlier attempt already committed this write. Since then, shards were lost, or
            // were concentrated in fewer sites during an outage.
            Some(Outcome::Committed {
                version: committed,
                created: false,
            }) if (strict && committed.degraded)
                || !(meets_minimum_durability(&committed, layout)
                    || Box::pin(self.is_surviving_outage(&committed)).await) =>
            {
                pacsvault_model::sometimes!(
                    "recovery: earlier record of a retried write is no longer durable enough"
                );
                Err(durability_unconfirmed(&committed))
            }
            Some(Outcome::Committed {
                version: committed,
                created,
            }) => {
                if !created {
                    pacsvault_model::sometimes!("recovery: write returned an earlier record");
                }
                if is_recovered {
                    return self.acknowledge_without_signature(*committed, layout);
                }
                self.acknowledge(*committed, created, layout)
            }
            Some(Outcome::Rejected(rejection)) => {
                // The rejection may be due to a stale cached layout, so refresh it before the
                // caller retries.
                let _ = self.cluster.refresh_layout().await;
                let mut error = rejection_to_error(&rejection);
                if self.cluster.adopt_cluster_time(&rejection) {
                    error.class = Class::Retry;
                }
                Err(error)
            }
            _ => Err(unknown_outcome(&RequestError::new(
                Class::Bug,
                ErrorCode::Internal,
                "internal error: unexpected response to a commit",
            ))),
        }
    }

    /// The cached layout cannot decide this, because it may predate the fencing of a volume.
    async fn is_surviving_outage(&self, committed: &CommittedVersion) -> bool {
        let layout = self.cluster.linearizable_layout().await;
        layout.is_ok_and(|layout| committed.is_surviving_outage(&layout))
    }

    /// Builds the result of a write whose shards are durable and whose commit record the catalog
    /// has accepted.
    pub(crate) fn acknowledge(
        &self,
        committed: CommittedVersion,
        created: bool,
        layout: &Layout,
    ) -> Result<CompletedWrite, RequestError> {
        self.record_write(&committed);
        // The write is stored even if no receipt can be produced, so a failure from here on must
        // not be reported as definite.
        let details = self
            .details(&committed)
            .map_err(|error| unknown_outcome(&error))?;
        let committed = CommittedVersion {
            details: Some(details),
            ..committed
        };
        let (receipt, signed_receipt) = self
            .issue_receipt(&committed, layout)
            .map_err(|error| unknown_outcome(&error))?;
        Ok(CompletedWrite {
            committed,
            receipt,
            signed_receipt,
            created,
        })
    }

    /// Proposes a commit and returns its outcome.
    ///
    /// A write that is rejected for being ahead of cluster time is retried briefly. After all
    /// clocks were adjusted, or all machines were suspended, cluster time catches up within a few
    /// heartbeats.
    async fn propose_commit(&self, command: Command) -> Result<Option<Outcome>, RequestError> {
        let env = &self.cluster.env;
        let started_at = env.now().0;
        loop {
            let outcome = self
                .propose(vec![command.clone()])
                .await?
                .into_iter()
                .next();
            let is_clock_ahead = matches!(
                outcome,
                Some(Outcome::Rejected(Rejection::ClockAhead { .. }))
            );
            if !is_clock_ahead || env.now().0.saturating_sub(started_at) >= CLOCK_CATCH_UP_TIMEOUT {
                return Ok(outcome);
            }
            env.sleep(CLOCK_CATCH_UP_TIMEOUT / 8).await;
        }
    }

    /// Builds the result of a write that an open pack will commit, or that already has a receipt.
    pub(crate) fn acknowledge_without_signature(
        &self,
        mut committed: CommittedVersion,
        layout: &Layout,
    ) -> Result<CompletedWrite, RequestError> {
        let details = self.details(&committed)?;
        let receipt = Receipt::new(&committed, &details, layout);
        committed.details = Some(details);
        Ok(CompletedWrite {
            committed,
            receipt,
            signed_receipt: Vec::new(),
            created: true,
        })
    }

    /// Makes later reads of this process see `committed`.
    pub(crate) fn record_write(&self, committed: &CommittedVersion) {
        self.cluster
            .record_write(&committed.commit.key, committed.index);
        if let Some(cache) = &self.cluster.site_cache {
            cache.record_write(&committed.commit.key);
        }
    }

    pub(crate) fn keyring(&self) -> Result<Arc<Keyring>, RequestError> {
        self.cluster.options.keys.for_read()
    }

    /// Returns the decrypted metadata of a version.
    pub(crate) fn details(
        &self,
        committed: &CommittedVersion,
    ) -> Result<Arc<Details>, RequestError> {
        match &committed.details {
            Some(details) => Ok(details.clone()),
            None => Ok(self.keyring()?.decrypt_details(&committed.commit)?.into()),
        }
    }

    /// Returns the origin to record for a proposal in the current request.
    fn origin(&self) -> Origin {
        let request =
            current_request_id().unwrap_or_else(|| RequestId::new(self.cluster.env.random()));
        Origin {
            on_behalf_of: self.on_behalf_of.clone(),
            ..Origin::new(self.principal.clone(), request)
        }
    }

    /// Signs a receipt with the durability that the catalog computed for this commit.
    fn issue_receipt(
        &self,
        committed: &CommittedVersion,
        layout: &Layout,
    ) -> Result<(Receipt, Vec<u8>), RequestError> {
        self.sign_receipt(Receipt::new(committed, &*self.details(committed)?, layout))
    }

    /// Sets the signer of `receipt` and signs it. Returns the receipt and the signed receipt file.
    pub(crate) fn sign_receipt(
        &self,
        mut receipt: Receipt,
    ) -> Result<(Receipt, Vec<u8>), RequestError> {
        // Certificates are backdated by several days, so the signing certificate was already valid
        // at the time of a recent write. Only a receipt for an older write needs its own signing
        // time.
        const DAY_MILLIS: u64 = 86_400_000;
        receipt.coordinator = self.cluster.signer.name();
        receipt.signing_time = Some(self.cluster.env.wall())
            .filter(|now| now.0.saturating_sub(receipt.time.0) > DAY_MILLIS);
        let signed = self
            .cluster
            .signer
            .sign(&receipt.encode())
            .map_err(|reason| {
                RequestError::new(
                    Class::Bug,
                    ErrorCode::Internal,
                    format!("cannot sign the receipt: {reason}"),
                )
            })?;
        Ok((receipt, signed))
    }
}

/// Returns whether the recorded durability meets the minimum durability of the version's profile.
fn meets_minimum_durability(committed: &CommittedVersion, layout: &Layout) -> bool {
    layout
        .profiles
        .get(&committed.commit.profile)
        .is_some_and(|profile| covers(&committed.durability, &profile.minimum_durability))
}

fn durability_unconfirmed(stored: &CommittedVersion) -> RequestError {
    let message = format!(
        "{} is stored but does not currently have the required redundancy; retry the write",
        stored.commit.key
    );
    RequestError::new(Class::Unknown, ErrorCode::UnknownOutcome, message)
}
