//! Arguments of `pacsvault access`, `pacsvault access`, `pacsvault access approval` and `pacsvault access policy`.

use std::path::PathBuf;

use clap::{Args, Subcommand};
use pacsvault_model::{ids::Digest, policy::ROLES};

use crate::{examples::examples, share::parse_gateway_url};

#[derive(Debug, Subcommand)]
pub enum Auth {
    /// Sign in with OpenID Connect, or print a link to the web application
    ///
    /// Open the URL that the command prints. Later commands send your token in addition to the
    /// client certificate, and run with your roles. If you already have a token, set
    /// PACSVAULT_TOKEN instead.
    #[command(after_help = examples(&[
        ("Sign in", "pacsvault access login"),
        ("Open the web application without an identity provider", "pacsvault access login --web https://gateway.example.org:8042"),
        ("Sign in with MFA before a destructive operation", "pacsvault access login --mfa"),
        ("Sign in on a remote machine, over `ssh -L 8250:127.0.0.1:8250`", "pacsvault access login --port 8250"),
    ]))]
    Login {
        /// Use multi-factor authentication (MFA), which destructive operations require
        #[arg(long)]
        mfa: bool,
        /// Local port for the browser's redirect, or 0 for any free port
        #[arg(long, value_name = "PORT", default_value_t = 0)]
        port: u16,
        /// Instead, print a link that signs in to the web application at this address in the name of
        /// your operator certificate. It works once, within 10 minutes, and the session lasts an hour
        #[arg(long, value_name = "URL", value_parser = parse_gateway_url, conflicts_with_all = ["mfa", "port"])]
        web: Option<String>,
    },
    /// Revoke and delete your saved token
    #[command(after_help = examples(&[("Sign out", "pacsvault access logout")]))]
    Logout,
    /// Show your identity and roles
    #[command(after_help = examples(&[("Show who the cluster authenticates you as", "pacsvault access whoami")]))]
    Whoami,
}

#[derive(Debug, Subcommand)]
pub enum Access {
    /// List grants, access keys and blocked subjects
    #[command(after_help = examples(&[("List who has access", "pacsvault access list")]))]
    List,
    /// List the enrolled keys, unused join tokens, S3 keys and share links
    ///
    /// Each row has the command that revokes the credential. Blocked, revoked and expired credentials
    /// are omitted. Share links require the curator or auditor role in their tenant. A node can be
    /// blocked only after it has stopped.
    #[command(after_help = examples(&[("Review what can authenticate", "pacsvault access credentials")]))]
    Credentials,
    /// Set how many patients a subject may read per day
    ///
    /// The limit applies to each matching subject separately, and replaces its earlier one. Without
    /// an option, the subject returns to the default, which is a warning at 500 patients.
    #[command(after_help = examples(&[
        ("Let a PACS read any number of patients", "pacsvault access limit ae/PACS --warn 0"),
        ("Limit the members of a group", "pacsvault access limit group/nurses --warn 100 --max 200"),
    ]))]
    Limit {
        /// Subject as `KIND/NAME` or `KIND/*`
        subject: String,
        /// Number of patients that raises a security warning, or 0 for no warning
        #[arg(long, value_name = "PATIENTS")]
        warn: Option<u32>,
        /// Maximum number of patients per day. Emergency access is exempt
        #[arg(long, value_name = "PATIENTS")]
        max: Option<u32>,
    },
    /// Grant roles to a subject
    ///
    /// The roles apply in the current tenant unless you add `--all-tenants`. They are described in
    /// docs/operations/access-control.md.
    #[command(after_help = examples(&[
        ("Let a group search and read studies", "pacsvault access grant group/radiology reader"),
        ("Let a gateway serve another tenant", "pacsvault access grant gateway/east reader writer --tenant clinic"),
        ("Let a user read the whole audit log", "pacsvault access grant user/dpo auditor --all-tenants"),
    ]))]
    Grant {
        #[command(flatten)]
        roles: Roles,
        /// Allow a certificate to perform destructive operations without a signed-in user
        #[arg(long)]
        unattended: bool,
    },
    /// Revoke roles from a subject
    ///
    /// The command fails if the subject still has one of the roles through a wildcard or
    /// all-tenants grant. To deny all access regardless of grants, use `pacsvault access block`.
    #[command(after_help = examples(&[
        ("Revoke the read access of a user", "pacsvault access revoke user/alice reader"),
    ]))]
    Revoke(Roles),
    /// Deny all access to a user or certificate
    ///
    /// A block overrides every grant in every tenant, and also applies to open connections. It
    /// disables the share links that the subject created. A certificate is blocked by name, so
    /// issue its replacement under a different name.
    #[command(after_help = examples(&[
        ("Block a user", "pacsvault access block user/mallory"),
        ("Block a compromised gateway certificate", "pacsvault access block gateway/east"),
    ]))]
    Block {
        /// Subject as KIND/NAME
        subject: String,
    },
    /// Remove the block on a user or certificate
    #[command(after_help = examples(&[("Unblock a user", "pacsvault access unblock user/mallory")]))]
    Unblock {
        /// Subject as KIND/NAME
        subject: String,
    },
    /// Get emergency ("break-glass") access to one patient's studies
    ///
    /// With the emergency role, you can read the patient's studies for one hour without the reader
    /// role. The access is recorded in the audit log and immediately raises a security warning.
    #[command(after_help = examples(&[
        (
            "Open a patient's studies",
            "pacsvault access emergency --patient 4711 \\\n  --reason 'patient unconscious, prior CT needed'",
        ),
    ]))]
    Emergency {
        /// Patient ID. Write ID@ISSUER to specify the issuer
        #[arg(long, value_name = "ID")]
        patient: String,
        /// Reason, which is recorded in the audit log
        #[arg(long, value_name = "TEXT")]
        reason: String,
    },
}

#[derive(Debug, Args)]
pub struct Roles {
    /// Subject as `KIND/NAME`, or `KIND/*` for all subjects of a kind. The kinds are user, group,
    /// operator, gateway, auditor, backup, ae, web and console
    pub subject: String,
    /// One or more roles
    #[arg(required = true, value_name = "ROLE", value_parser = ROLES)]
    pub roles: Vec<String>,
    /// Apply to all tenants and to the cluster itself
    #[arg(long)]
    pub all_tenants: bool,
}

#[derive(Debug, Subcommand)]
pub enum Approval {
    /// List the requests that are waiting for approval
    #[command(after_help = examples(&[("List the tenant's requests", "pacsvault access approval list")]))]
    List,
    /// Show every operation in a request
    #[command(after_help = examples(&[
        (
            "Review a request",
            "pacsvault access approval show \\\n  5be1c0de7a90f3b25be1c0de7a90f3b25be1c0de7a90f3b25be1c0de7a90f3b2",
        ),
    ]))]
    Show {
        /// Digest of the request, as shown by `pacsvault access approval list`
        digest: Digest,
    },
    /// Approve a request and run its operations
    ///
    /// The operations run immediately, so review them first with `pacsvault access approval show`. You
    /// need the same role as the requester, and you cannot approve your own request.
    #[command(after_help = examples(&[
        (
            "Approve a request",
            "pacsvault access approval approve \\\n  5be1c0de7a90f3b25be1c0de7a90f3b25be1c0de7a90f3b25be1c0de7a90f3b2",
        ),
    ]))]
    Approve {
        /// Digest of the request, as shown by `pacsvault access approval list`
        digest: Digest,
    },
    /// Discard a request without running it
    #[command(after_help = examples(&[
        (
            "Decline a request",
            "pacsvault access approval decline \\\n  5be1c0de7a90f3b25be1c0de7a90f3b25be1c0de7a90f3b25be1c0de7a90f3b2",
        ),
    ]))]
    Decline {
        /// Digest of the request, as shown by `pacsvault access approval list`
        digest: Digest,
    },
}

#[derive(Debug, Subcommand)]
pub enum Policy {
    /// Print the policy as TOML
    #[command(after_help = examples(&[("Save the policy for editing", "pacsvault access policy show > policy.toml")]))]
    Show,
    /// Replace the policy with the contents of a file
    ///
    /// If the file has a `version` key, it is applied only if that version is still active. This
    /// prevents you from overwriting a concurrent change. The keys are described in
    /// docs/reference/policy.md.
    #[command(after_help = examples(&[
        ("Show what would change", "pacsvault access policy apply policy.toml"),
        ("Apply the file", "pacsvault access policy apply policy.toml --yes"),
    ]))]
    Apply {
        /// Policy file in TOML format
        file: PathBuf,
        /// Apply the policy. Without this flag, the command only shows the differences
        #[arg(long)]
        yes: bool,
    },
    /// Replace the access administrators by using the recovery shares
    ///
    /// Any operator certificate can run this command, even if it is blocked. The named certificates
    /// are unblocked, and all other subjects lose the access-admin role. Unused join tokens are revoked.
    #[command(after_help = examples(&[(
        "End a lockout",
        "pacsvault access policy reset --admin operator/carol --admin operator/dave \\\n  share-1.txt share-4.txt share-5.txt",
    ), (
        "Replace the stolen key of one of two administrators",
        "pacsvault access policy reset --admin operator/carol --enroll operator/dave -",
    )]))]
    Reset {
        /// Share files, recovery.key, or `-` for standard input
        #[arg(required = true, value_name = "SHARE")]
        shares: Vec<PathBuf>,
        /// New administrator, as operator/NAME. Name two if changes need two-person approval
        #[arg(long, required_unless_present = "enroll", value_name = "SUBJECT")]
        admin: Vec<String>,
        /// Like --admin, but also revoke the key of that name, and print a join token for a new one
        #[arg(long, value_name = "SUBJECT", value_parser = crate::host::parse_holder)]
        enroll: Vec<pacsvault_model::wire::v1::JoinTerms>,
    },
}
