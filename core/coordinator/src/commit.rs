//! Commits a write to the catalog and signs its receipt.
//!
//! An ordinary write is committed after its shards are durable. A small write may instead be *staged*: its commit record
//! is proposed while its shards are still in flight, which saves a round trip.
//!
//! **Invariants.**
//! - A staged write is acknowledged only if every shard is durable on the volume that the stage names, in an epoch that
//!   was known before the stage was proposed.
//! - Otherwise it is committed like any other write. The stage is withdrawn only when it is certain that it cannot be used.
//! - While a stage may exist, no failure is definite, because the leader may still confirm the stage.

use std::{pin::pin, sync::Arc, time::Duration};

use futures::future::join;
use pacsvault_keys::Keyring;
use pacsvault_model::{
    catalog::{
        Command, CommitRecord, CommittedVersion, Outcome, Rejection,
        buckets::Put,
        staged::{Settle, Stage, Verdict},
    },
    encryption::Details,
    layout::{Layout, survival::covers},
    origin::{Origin, Principal, RequestId},
    receipt::Receipt,
    wire::{Proposal, v1},
};
use pacsvault_ports::{
    env::timeout,
    peer::{Class, ErrorCode, RequestError, rejected},
    trail::{Trail, current_request},
};

use crate::{
    ask::{Answer, in_doubt},
    cluster::Cluster,
    stripe::Written,
};

/// The cluster's time follows the clocks of its machines within so long: ten heartbeats.
const CLOCKS_FOLLOW: Duration = Duration::from_secs(2);
/// A stage whose shards take longer is withdrawn. Readers wait for it, and soon the leader would settle it without the slow ones.
const SHARDS_WITHIN: Duration = Duration::from_millis(700);

/// Signs receipts with the coordinator's certificate key.
pub trait ReceiptSigner: Send + Sync {
    /// Subject of the certificate: goes into the receipt before it is signed.
    fn name(&self) -> String;
    /// Signs an encoded receipt; returns the signed receipt file. An error means the key is unusable.
    fn sign(&self, payload: &[u8]) -> Result<Vec<u8>, String>;
}

/// An acknowledged write.
#[derive(Debug, Clone)]
pub struct Stored {
    /// The catalog's record.
    pub sealed: CommittedVersion,
    /// What is promised.
    pub receipt: Receipt,
    /// The receipt with its signature, as a file for later.
    pub signed: Vec<u8>,
    /// False when an earlier attempt had already stored the same content.
    pub first: bool,
}

/// Proposes commands on behalf of one principal, and signs the receipts of its writes.
#[derive(Clone)]
pub(crate) struct Committer {
    pub(crate) cluster: Arc<Cluster>,
    signer: Arc<dyn ReceiptSigner>,
    principal: Principal,
    on_behalf_of: String,
}

impl Committer {
    pub(crate) fn new(cluster: Arc<Cluster>, signer: Arc<dyn ReceiptSigner>) -> Self {
        let principal = cluster.options.principal.clone();
        Self { cluster, signer, principal, on_behalf_of: String::new() }
    }

    /// Returns a committer whose proposals name another principal.
    pub(crate) fn acting_for(&self, principal: Principal, on_behalf_of: String) -> Self {
        Self { principal, on_behalf_of, ..self.clone() }
    }

    pub(crate) fn principal(&self) -> &Principal {
        &self.principal
    }

    /// Returns the subject of the certificate that signs receipts.
    pub(crate) fn signer_name(&self) -> String {
        self.signer.name()
    }

    /// Proposes commands. A rejection is reported as an unknown outcome if an earlier attempt may have been applied.
    pub(crate) async fn propose(&self, commands: Vec<Command>) -> Result<Vec<Outcome>, RequestError> {
        let proposal = Proposal::new(self.origin(), commands);
        let Answer { reply: outcomes, doubtful } = self.cluster.catalog.ask_told(proposal).await?;
        let refused = outcomes.iter().find_map(|outcome| match outcome {
            Outcome::Rejected(rejection) => Some(rejected(rejection)),
            _ => None,
        });
        match refused {
            Some(fault) if doubtful => {
                // The catalog knows better than the cached layout: see it before the next try.
                let _ = self.cluster.refresh_layout().await;
                Err(in_doubt(&fault))
            }
            _ => Ok(outcomes),
        }
    }

    pub(crate) async fn seal(
        &self,
        seal: CommitRecord,
        bucket: Option<v1::PutOptions>,
        layout: &Layout,
    ) -> Result<Stored, RequestError> {
        let strict = seal.strict;
        let command = match bucket {
            Some(options) => Command::Put(Box::new(Put { seal, options })),
            None => Command::Commit(Box::new(seal)),
        };
        match self.propose_seal(command).await? {
            Some(Outcome::Sealed { sealed, .. }) if sealed.deleted.is_some() => {
                let text = format!(
                    "{} was stored by this write but has since been deleted; start a new write to store it again",
                    sealed.commit.key
                );
                Err(RequestError::new(Class::Reject, ErrorCode::WriteDeleted, text))
            }
            // Sealed by an earlier try of this attempt; since then shards were lost, or brought together while sites were away.
            Some(Outcome::Sealed { sealed, first: false })
                if (strict && sealed.degraded) || !keeps_floor(&sealed, layout) =>
            {
                pacsvault_model::sometimes!("recovery: repeated write worth too little by now");
                let text = format!(
                    "{} is stored but does not currently have the required redundancy; retry the write",
                    sealed.commit.key
                );
                Err(RequestError::new(Class::Unknown, ErrorCode::DurabilityUnconfirmed, text))
            }
            Some(Outcome::Sealed { sealed, first }) => {
                if !first {
                    pacsvault_model::sometimes!("recovery: write answered with an earlier record");
                }
                self.acknowledge(*sealed, first, layout)
            }
            Some(Outcome::Rejected(rejection)) => {
                // The catalog knows better than the cached layout: see it before the next try.
                let _ = self.cluster.refresh_layout().await;
                Err(rejected(&rejection))
            }
            _ => Err(in_doubt(&RequestError::new(
                Class::Bug,
                ErrorCode::Internal,
                "internal error: unexpected response to a commit",
            ))),
        }
    }

    /// The receipt of a write whose shards are durable, and whose seal the log has accepted.
    fn acknowledge(&self, sealed: CommittedVersion, first: bool, layout: &Layout) -> Result<Stored, RequestError> {
        self.cluster.wrote(&sealed.commit.key, sealed.index);
        // It is stored, whether or not that can be proven.
        let details = self.details(&sealed).map_err(|fault| in_doubt(&fault))?;
        let sealed = CommittedVersion { details: Some(details), ..sealed };
        let (receipt, signed) = self.sign(&sealed, layout).map_err(|fault| in_doubt(&fault))?;
        Ok(Stored { sealed, receipt, signed, first })
    }

    /// What the catalog says to `seal`. An attempt from the future is proposed again for a while: when all clocks were set, or
    /// all machines slept, the cluster's time follows within a few heartbeats.
    async fn propose_seal(&self, seal: Command) -> Result<Option<Outcome>, RequestError> {
        let env = &self.cluster.env;
        let began = env.now().0;
        loop {
            let outcome = self.propose(vec![seal.clone()]).await?.into_iter().next();
            let ahead = matches!(outcome, Some(Outcome::Rejected(Rejection::ClockAhead { .. })));
            if !ahead || env.now().0.saturating_sub(began) >= CLOCKS_FOLLOW {
                return Ok(outcome);
            }
            env.sleep(CLOCKS_FOLLOW / 8).await;
        }
    }

    /// Stages `seal` while its stripe is being written.
    pub(crate) async fn stage(
        &self,
        seal: CommitRecord,
        layout: &Layout,
        expected: Written,
        writing: impl Future<Output = Result<Written, RequestError>> + Send,
    ) -> Result<Stored, RequestError> {
        let mut writing = pin!(writing);
        let stage = Stage { seal: seal.clone(), epochs: expected.epochs.clone() };
        let staging = self.cluster.catalog.ask_told(Proposal::new(self.origin(), [Command::Stage(Box::new(stage))]));
        let (answer, written) = join(staging, timeout(self.cluster.env.as_ref(), SHARDS_WITHIN, &mut writing)).await;
        let Answer { mut reply, doubtful } = answer?;
        let is_as_expected = matches!(&written, Some(Ok(written)) if *written == expected);
        let mut stands = match reply.pop() {
            Some(Outcome::Sealed { sealed, .. }) if is_as_expected => {
                pacsvault_model::sometimes!("recovery: staged seal acknowledged");
                self.confirm(settle(&seal, Verdict::Confirm { persisted: expected.stripe.persisted, unheard: 0 }));
                return self.acknowledge(*sealed, true, layout);
            }
            other => !matches!(other, Some(Outcome::Rejected(_))),
        };
        // A seal takes the place of its stage, so one that can follow at once needs no withdrawal.
        if stands && !matches!(written, Some(Ok(_))) {
            stands = !self.withdraw(&seal).await;
        }
        let sealing = async {
            let written = if let Some(written) = written { written } else { writing.await };
            self.seal(CommitRecord { stripes: vec![written?.stripe], ..seal.clone() }, None, layout).await
        };
        match sealing.await {
            Err(fault) if fault.class != Class::Unknown && ((stands && !self.withdraw(&seal).await) || doubtful) => {
                Err(in_doubt(&fault))
            }
            told => told,
        }
    }

    /// True when the stage stood, and stands no more.
    async fn withdraw(&self, seal: &CommitRecord) -> bool {
        pacsvault_model::sometimes!("recovery: staged seal withdrawn by its writer");
        matches!(self.propose(settle(seal, Verdict::Abort)).await.as_deref(), Ok([Outcome::Done]))
    }

    /// In the background. A crash before it loses nothing: stage and shards are durable, and the leader confirms.
    fn confirm(&self, commands: Vec<Command>) {
        let (committer, under_way) = (self.clone(), self.cluster.confirming.subscribe());
        self.cluster.env.spawn(Box::pin(Trail::current().follow(async move {
            let _ = committer.propose(commands).await;
            drop(under_way);
        })));
    }

    pub(crate) fn keyring(&self) -> Result<Arc<Keyring>, RequestError> {
        self.cluster.options.keys.to_read()
    }

    /// What keys tell of a record.
    pub(crate) fn details(&self, sealed: &CommittedVersion) -> Result<Details, RequestError> {
        match &sealed.details {
            Some(details) => Ok(details.clone()),
            None => Ok(self.keyring()?.details(&sealed.commit)?),
        }
    }

    /// Where what is proposed now comes from.
    fn origin(&self) -> Origin {
        let request = current_request().unwrap_or_else(|| RequestId::new(self.cluster.env.random()));
        Origin { principal: self.principal.clone(), on_behalf_of: self.on_behalf_of.clone(), request }
    }

    /// The receipt of a write: what `apply` has just decided.
    fn sign(&self, sealed: &CommittedVersion, layout: &Layout) -> Result<(Receipt, Vec<u8>), RequestError> {
        self.sign_as(Receipt::of(sealed, &self.details(sealed)?, layout))
    }

    pub(crate) fn sign_as(&self, mut receipt: Receipt) -> Result<(Receipt, Vec<u8>), RequestError> {
        // Certificates begin days before they are made, so that a receipt of late needs no time of its own.
        pub(crate) const DAY_MILLIS: u64 = 86_400_000;
        receipt.coordinator = self.signer.name();
        receipt.signed = Some(self.cluster.env.wall()).filter(|now| now.0.saturating_sub(receipt.time.0) > DAY_MILLIS);
        let signed = self.signer.sign(&receipt.encode()).map_err(|why| {
            RequestError::new(Class::Bug, ErrorCode::Internal, format!("cannot sign the receipt: {why}"))
        })?;
        Ok((receipt, signed))
    }
}

/// Whether the record says that it survives the least that its profile asks of any write.
fn keeps_floor(sealed: &CommittedVersion, layout: &Layout) -> bool {
    layout
        .profiles
        .get(&sealed.commit.profile)
        .is_some_and(|profile| covers(&sealed.durability, &profile.minimum_durability))
}

fn settle(seal: &CommitRecord, verdict: Verdict) -> Vec<Command> {
    vec![Command::Settle(Settle { key: seal.key.clone(), instance: seal.write_id, verdict })]
}
