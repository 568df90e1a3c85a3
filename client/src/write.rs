//! Writes, repeated while that is safe and may help.
//!
//! **Invariants.** The content of all attempts at a write is the same bytes under the same key. How often and how long it is
//! tried, and what all attempts together mean, is the coordinator's to say: [`pacsvault_coordinator::repeat`].

use pacsvault_coordinator::{
    PutHeader,
    repeat::{Repeated, repeated},
};
use pacsvault_model::receipt::Receipt;
use pacsvault_ports::peer::Fault;

use crate::{
    Client,
    source::{Source, changed},
};

/// Is told how many bytes of the present attempt were handed over.
pub type Watch<'a> = &'a (dyn Fn(u64) + Sync);

/// An acknowledged write.
#[derive(Debug, Clone)]
pub struct Acked {
    /// What is promised.
    pub receipt: Receipt,
    /// The signed receipt, as a file for later.
    pub signed: Vec<u8>,
    /// False when an earlier attempt, or somebody else, had already stored the same content as the key's newest version.
    pub first: bool,
    /// Attempts it took.
    pub attempts: u32,
    /// It was written into a bucket whose versioning is off.
    pub is_null: bool,
}

impl Client {
    /// Writes content. `watch` is told how many bytes of the present attempt were handed over.
    ///
    /// # Errors
    /// `Unknown`: it may have been stored; the same call again is safe. All others: nothing was stored.
    pub async fn put(&self, header: PutHeader, source: &Source, watch: Watch<'_>) -> Result<Acked, Fault> {
        let attempt = || {
            watch(0);
            self.put_once(header.clone(), source, watch)
        };
        let Repeated { acked, attempts } =
            repeated(self.env().as_ref(), &header.key, || source.is_whole(), attempt).await?;
        Ok(Acked { attempts, ..acked })
    }

    /// One attempt of [`Client::put`], for callers that keep a record of every attempt.
    ///
    /// # Errors
    /// As there; nothing is repeated.
    pub async fn put_once(&self, mut header: PutHeader, source: &Source, watch: Watch<'_>) -> Result<Acked, Fault> {
        header.declared_size_bytes = source.size_bytes().or(header.declared_size_bytes);
        let unsettled = source.unsettled().filter(|_| header.declared_digest.is_none());
        if unsettled.is_some() {
            header.declared_digest = Some(source.digest().await?);
        }
        let acked = self.signing.put(header, source, watch).await;
        acked.map_err(|fault| match unsettled {
            Some(path) if fault.code == "PV-DIGEST-MISMATCH" => changed(path),
            _ => fault,
        })
    }
}
