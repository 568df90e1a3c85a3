//! The overview of the policy and the credentials of a cluster.

use pacsvault_client::Client;
use pacsvault_model::wire::v1;

use crate::failure::Failure;

/// The number of bytes of a digest that identify a key or a token.
const ID_BYTES: usize = 6;

pub fn short_id(digest: &[u8]) -> String {
    let bytes = digest.iter().take(ID_BYTES);
    Vec::from_iter(bytes.map(|byte| format!("{byte:02x}"))).concat()
}

pub async fn fetch_overview(client: &Client) -> Result<v1::GetOverviewResponse, Failure> {
    let request = v1::GetOverviewRequest {
        tenant: client.config().tenant.to_string(),
        full_policy: true,
    };
    Ok(client.call(request).await?)
}
