//! The signatures that a coordinator makes.

use pacsvault_model::shard::ShardId;

/// Signs receipts with the coordinator's certificate key.
pub trait ReceiptSigner: Send + Sync {
    /// Returns the subject of the certificate, which is included in the receipt before signing.
    fn name(&self) -> String;
    /// Signs an encoded receipt and returns the signed receipt file. An error means that the key is
    /// unusable.
    fn sign(&self, payload: &[u8]) -> Result<Vec<u8>, String>;
    /// Returns the permit that a witness needs to relay a read of `shard`. Without a key, it is empty.
    fn sign_relay_permit(&self, _shard: ShardId) -> Vec<u8> {
        Vec::new()
    }
}
