//! Reads the policy and the retention status, verifies patient erasures, and executes catalog
//! commands, some of which may require two-person approval.

use pacsvault_coordinator::Coordinator;
use pacsvault_model::{
    catalog::{Command, approval, command::GovernanceCommand},
    ids::{Digest, Tenant},
    limits::COMMANDS_PER_ENTRY_MAX,
    sign_in,
    wire::{InvalidField, parse_text, v1},
};
use pacsvault_ports::peer::{Class, ErrorCode, RequestError, check_outcomes};
use pacsvault_security::http_auth::generate_token;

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
        Self {
            coordinator,
            tenant,
        }
    }

    /// Returns the policy, and the legal holds, pending approvals and trash status of the client's
    /// tenant.
    ///
    /// # Errors
    /// Fails unless the caller has the `curator`, `auditor`, `operator` or `backup` role.
    pub async fn overview(&self) -> Result<v1::GetOverviewResponse, RequestError> {
        call(
            &self.coordinator,
            v1::GetOverviewRequest {
                tenant: self.tenant.to_string(),
                full_policy: false,
            },
        )
        .await
    }

    /// Returns the usage and the storage quota of each tenant that the caller is allowed to see.
    /// If `month` is given, as `YYYY-MM`, the result also summarizes that month.
    ///
    /// # Errors
    /// Fails unless the caller has the `curator`, `auditor`, `operator`, `access-admin` or `backup`
    /// role in some tenant.
    pub async fn usage(&self, month: Option<&str>) -> Result<Vec<v1::TenantUsage>, RequestError> {
        let month = month.unwrap_or_default().to_owned();
        let response = call(&self.coordinator, v1::GetUsageRequest { month }).await?;
        Ok(response.tenants)
    }

    /// Returns a one-time link that signs in to the web application at `origin` in the name of this client's
    /// certificate.
    ///
    /// # Errors
    /// Fails unless the certificate is an operator's and has a role.
    pub async fn create_sign_in_link(&self, origin: &str) -> Result<String, RequestError> {
        let secret = Digest::of(generate_token().as_bytes()).0;
        self.execute(&[GovernanceCommand::CreateSignIn(Digest::of(&secret)).into()])
            .await?;
        Ok(sign_in::link(origin, secret))
    }

    /// Calls `on_status` with the retention status of every study or bucket that `request` selects,
    /// reading all pages.
    ///
    /// # Errors
    /// Fails if the request is denied or no leader can be reached. `on_status` may already have
    /// been called.
    pub async fn explain_retention(
        &self,
        mut request: v1::ExplainRetentionRequest,
        mut on_status: impl FnMut(v1::RetentionStatus),
    ) -> Result<(), RequestError> {
        loop {
            let page = call(&self.coordinator, request.clone()).await?;
            page.statuses.into_iter().for_each(&mut on_status);
            request.page_token = page.next_page_token;
            if request.page_token.is_empty() {
                return Ok(());
            }
        }
    }

    /// Counts the decryptable records of an erased study, and lists where its data may remain.
    /// `scope` has the form `TENANT/STUDY_UID`.
    ///
    /// # Errors
    /// Fails if the request is denied or no node with the keyring can be reached.
    pub async fn verify_erasure(
        &self,
        scope: &str,
    ) -> Result<v1::VerifyErasureResponse, RequestError> {
        let scope = scope.to_owned();
        call(&self.coordinator, v1::VerifyErasureRequest { scope }).await
    }

    /// Executes `commands` in order. Consecutive deletions are batched into shared log
    /// entries.
    ///
    /// # Errors
    /// Returns the first rejection. The operation is not atomic: earlier commands, and other
    /// commands in the same batch, may have taken effect. Later batches are not sent.
    pub async fn execute(&self, commands: &[Command]) -> Result<(), RequestError> {
        // A command other than a deletion can affect thousands of versions. It gets its
        // own log entry, so that concurrent writes are not delayed behind a batch of such commands.
        let affects_single_key = |command: &Command| matches!(command, Command::Delete { .. });
        let runs = commands
            .chunk_by(|previous, next| affects_single_key(previous) && affects_single_key(next));
        for batch in runs.flat_map(|run| run.chunks(COMMANDS_PER_ENTRY_MAX)) {
            check_outcomes(&self.coordinator.propose(batch.to_vec()).await?)?;
        }
        Ok(())
    }

    /// Executes `command`, or requests two-person approval for it if that is required.
    ///
    /// # Errors
    /// Fails like [`Self::execute`]. If approval is required, the error names the new request.
    pub async fn execute_or_request(&self, command: Command) -> Result<(), RequestError> {
        let commands = [command];
        let mut result = self.execute(&commands).await;
        if let Err(error) = &mut result
            && error.code == ErrorCode::ApprovalRequired
            && let Some(digest) = self.request_approval(&commands).await?.pop()
        {
            error.message = format!(
                "{}; another operator must run `pacsvault access approval approve {digest}`",
                error.message
            );
        }
        result
    }

    /// Requests two-person approval for `commands`, and returns the digests that the approver must
    /// approve. One request is created for each job, or for every [`approval::COMMANDS_MAX`] commands.
    ///
    /// # Errors
    /// Fails if the caller lacks the roles that the commands require, or if the catalog rejects a
    /// request.
    pub async fn request_approval(
        &self,
        commands: &[Command],
    ) -> Result<Vec<Digest>, RequestError> {
        let mut digests = Vec::new();
        let has_large_job = commands.iter().any(|command| command.steps().len() > 1);
        for batch in commands.chunks(if has_large_job {
            1
        } else {
            approval::COMMANDS_MAX
        }) {
            self.execute(&[GovernanceCommand::Request(batch.to_vec()).into()])
                .await?;
            let encoded = Some(v1::Commands {
                commands: batch.iter().map(v1::Command::from).collect(),
            });
            let approval_request = v1::ApprovalRequest {
                commands: encoded,
                ..v1::ApprovalRequest::default()
            };
            let tenant = approval::request_tenant(&approval_request)
                .unwrap_or_else(|| self.tenant.clone())
                .to_string();
            let pending = call(
                &self.coordinator,
                v1::GetOverviewRequest {
                    tenant,
                    full_policy: false,
                },
            )
            .await?
            .requests;
            digests.extend(
                pending
                    .iter()
                    .filter(|request| request.commands == approval_request.commands)
                    .max_by_key(|request| request.until_millis)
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
        let overview = call(
            &self.coordinator,
            v1::GetOverviewRequest {
                tenant: self.tenant.to_string(),
                full_policy: true,
            },
        )
        .await?;
        overview
            .tenants
            .iter()
            .map(|name| parse_text("tenants", name).map_err(invalid_argument))
            .collect()
    }
}

pub(crate) fn invalid_argument(error: InvalidField) -> RequestError {
    RequestError::new(Class::Reject, ErrorCode::InvalidArgument, error.to_string())
}
