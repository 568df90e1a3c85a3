//! The policy, retention status, erasure checks and commands that may require two-person approval.

use pacsvault_coordinator::Coordinator;
use pacsvault_model::{
    catalog::{Command, approval, command::Govern},
    ids::{Digest, Tenant},
    limits::COMMANDS_PER_ENTRY_MAX,
    wire::{Invalid, text, v1},
};
use pacsvault_ports::peer::{Class, ErrorCode, RequestError, accepted};

use crate::connection::call;

/// Reads the policy and retention status, and executes commands. Returned by
/// [`Client::governance`](crate::Client::governance).
pub struct Governance {
    coordinator: Coordinator,
    /// The tenant of the client.
    tenant: Tenant,
}

impl Governance {
    pub(crate) fn new(coordinator: Coordinator, tenant: Tenant) -> Self {
        Self { coordinator, tenant }
    }

    /// Returns the policy, and the legal holds, pending approvals and trash status of the client's tenant.
    ///
    /// # Errors
    /// Fails unless the caller has the `curator`, `auditor`, `operator` or `backup` role.
    pub async fn overview(&self) -> Result<v1::GetOverviewResponse, RequestError> {
        call(&self.coordinator, v1::GetOverviewRequest { tenant: self.tenant.to_string(), full_policy: false }).await
    }

    /// Calls `each` with the retention status of every study or bucket that `request` selects, reading all pages.
    ///
    /// # Errors
    /// Fails if the request is denied or no leader can be reached. `each` may already have been called.
    pub async fn explain_retention(
        &self,
        mut request: v1::ExplainRetentionRequest,
        mut each: impl FnMut(v1::RetentionStatus),
    ) -> Result<(), RequestError> {
        loop {
            let page = call(&self.coordinator, request.clone()).await?;
            page.statuses.into_iter().for_each(&mut each);
            request.page_token = page.next_page_token;
            if request.page_token.is_empty() {
                return Ok(());
            }
        }
    }

    /// Counts the decryptable records and the shards that remain of an erased study. `scope` has the form
    /// `TENANT/STUDY_UID`.
    ///
    /// # Errors
    /// Fails if the request is denied or no node with the keyring can be reached.
    pub async fn verify_erasure(&self, scope: &str) -> Result<v1::VerifyErasureResponse, RequestError> {
        let mut all = v1::VerifyErasureResponse::default();
        loop {
            let page = call(
                &self.coordinator,
                v1::VerifyErasureRequest { scope: scope.to_owned(), page_token: all.next_page_token },
            )
            .await?;
            let (records, opened) = (all.records + page.records, all.decryptable + page.decryptable);
            all = v1::VerifyErasureResponse {
                records,
                decryptable: opened,
                shards: all.shards + page.shards,
                unreachable: all.unreachable + page.unreachable,
                ..page
            };
            if all.next_page_token.is_empty() {
                return Ok(all);
            }
        }
    }

    /// Executes `commands` in order. Consecutive deletions and reverts are batched into shared log entries.
    ///
    /// # Errors
    /// Returns the first rejection. The operation is not atomic: earlier commands, and other commands in the same
    /// batch, may have taken effect. Later batches are not sent.
    pub async fn execute(&self, commands: &[Command]) -> Result<(), RequestError> {
        // The others may concern thousands of versions each: writes must come between them.
        let is_of_one_key = |command: &Command| match command {
            Command::Govern(govern) => matches!(**govern, Govern::Revert(..)),
            other => matches!(other, Command::Delete { .. }),
        };
        let runs = commands.chunk_by(|one, next| is_of_one_key(one) && is_of_one_key(next));
        for some in runs.flat_map(|run| run.chunks(COMMANDS_PER_ENTRY_MAX)) {
            accepted(&self.coordinator.propose(some.to_vec()).await?)?;
        }
        Ok(())
    }

    /// Requests two-person approval for `commands`, and returns the digests that the approver must approve. One request
    /// is created for every [`approval::COMMANDS_MAX`] commands.
    ///
    /// # Errors
    /// Fails if the caller lacks the roles that the commands require, or if the catalog rejects a request.
    pub async fn request_approval(&self, commands: &[Command]) -> Result<Vec<Digest>, RequestError> {
        let mut digests = Vec::new();
        for some in commands.chunks(approval::COMMANDS_MAX) {
            self.execute(&[Govern::Request(some.to_vec()).into()]).await?;
            let asked = Some(v1::Commands { commands: some.iter().map(v1::Command::from).collect() });
            let own = v1::ApprovalRequest { commands: asked, ..v1::ApprovalRequest::default() };
            let tenant = approval::tenant_of(&own).unwrap_or_else(|| self.tenant.clone()).to_string();
            let waiting =
                call(&self.coordinator, v1::GetOverviewRequest { tenant, full_policy: false }).await?.requests;
            digests.extend(
                waiting
                    .iter()
                    .filter(|one| one.commands == own.commands)
                    .max_by_key(|one| one.until_millis)
                    .map(approval::digest),
            );
        }
        Ok(digests)
    }

    /// Returns all tenants that have ever stored data or created a bucket, ordered by name.
    ///
    /// # Errors
    /// Fails unless the caller has the `backup`, `auditor` or `operator` role for the cluster.
    pub async fn tenants(&self) -> Result<Vec<Tenant>, RequestError> {
        let whole =
            call(&self.coordinator, v1::GetOverviewRequest { tenant: self.tenant.to_string(), full_policy: true })
                .await?;
        whole.tenants.iter().map(|name| text("tenants", name).map_err(invalid_argument)).collect()
    }
}

pub(crate) fn invalid_argument(invalid: Invalid) -> RequestError {
    RequestError::new(Class::Reject, ErrorCode::InvalidArgument, invalid.to_string())
}
