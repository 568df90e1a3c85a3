//! Permissions, and the policy roles that grant them.
//!
//! This is the only place that maps operations to policy roles.

use pacsvault_model::{
    ids::{BucketName, ObjectScope, Tenant},
    policy::{ACCESS_ADMIN, BACKUP, PEER_ADMIN, ROLES},
};

/// The requirements that a requester must meet under the access policy to perform one operation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Permission {
    /// The name of the operation in the audit log.
    pub action: &'static str,
    /// The requester must have at least one of these roles.
    roles: &'static [&'static str],
    /// Whether the operation requires recent multi-factor authentication (MFA) or an unattended
    /// grant. An unattended grant allows destructive operations without a signed-in user.
    destructive: bool,
}

impl Permission {
    /// View the cluster status. Any role is sufficient.
    pub const STATUS: Self = Self::new("status", &ROLES);
    /// Submit a proposal, which is a list of catalog commands. Each command also requires its own
    /// permission.
    pub const PROPOSE: Self = Self::STATUS.for_action("modify");
    /// Obtain the location and the encryption key of an object.
    pub const READ: Self = Self::new("read", &["reader", "curator", BACKUP]);
    /// List the objects in a bucket.
    pub const LIST: Self = Self::READ.for_action("list");
    /// Read the change feed, which contains the UIDs of all changed studies.
    pub const READ_FEED: Self = Self::READ.for_action("read-feed");
    /// Read an earlier state of the catalog, including objects that have since been deleted.
    pub const READ_HISTORY: Self = Self::new("read", &["curator"]);
    /// Read a specific earlier version of a bucket object. A backup needs this for objects that
    /// were deleted after it listed them.
    pub const READ_LISTED_VERSION: Self = Self::new("read", &["curator", BACKUP]);
    /// Read or write the stored bytes of an instance without the DICOM rules. [`Self::READ`] or
    /// [`Self::STORE`] is required too.
    pub const ORIGINALS: Self = Self::new("access-original", &["curator", "operator", BACKUP]);
    /// List multipart uploads. Every role that can store a part or abort an upload must be able to
    /// find that upload again.
    pub const LIST_UPLOADS: Self = Self::new("list", &["reader", "writer", "curator", BACKUP]);
    /// Store an object.
    pub const STORE: Self = Self::new("store", &["writer"]);
    /// Begin, complete or abort a write that stores either an object or a correction.
    pub const STORE_OR_CORRECT: Self = Self::new("store", &["writer", "curator"]);
    /// Change the tags, retention date or legal hold of a bucket object without weakening its
    /// protection.
    pub const UPDATE_OBJECT: Self = Self::new("update-object", &["writer", "curator"]);
    /// Correct or restore a study, place a legal hold, or manage share links.
    pub const CURATE: Self = Self::new("curate", &["curator"]);
    /// Merge patients, update their demographics, or reject instances. All of these changes can be
    /// undone, and none of them deletes or discloses data.
    pub const RECONCILE: Self = Self::new("reconcile", &["reconciler", "curator"]);
    /// List the studies and buckets of a tenant, and read its retention dates and identity records.
    pub const EXPORT_CHANGES: Self = Self::new("list", &["curator", BACKUP]);
    /// Replace an instance or a document of a study with different content.
    pub const REPLACE: Self = Self::CURATE.for_action("replace");
    /// Delete or erase data, or release a legal hold.
    pub const DELETE: Self = Self {
        destructive: true,
        ..Self::new("delete", &["curator"])
    };
    /// View the reasons why studies are retained.
    pub const EXPLAIN: Self = Self::new(
        "explain",
        &["curator", "auditor", "operator", ACCESS_ADMIN, BACKUP],
    );
    /// View retention dates, and preview the dates that a rule would assign. Operators must not
    /// see them, because they are computed from the study date and the patient's birth date.
    pub const EXPLAIN_DATES: Self =
        Self::new("explain", &["curator", "auditor", ACCESS_ADMIN, BACKUP]);
    /// View the reasons why a patient's studies are retained. Operators must not learn whether a
    /// person is a patient.
    pub const EXPLAIN_PATIENT: Self = Self::new("explain", &["curator", "auditor"]);
    /// List share links. Operators must not learn who receives a study.
    pub const LIST_SHARES: Self = Self::new("list-shares", &["curator", "auditor"]);
    /// Read the audit log.
    pub const AUDIT: Self = Self::new("read-audit", &["auditor", BACKUP]);
    /// Read the complete access policy.
    pub const READ_POLICY: Self = Self::new(
        "read-policy",
        &["operator", ACCESS_ADMIN, "auditor", BACKUP],
    );
    /// Read the cluster configuration, with the peers of a tenant.
    pub const READ_CONFIG: Self = Self::new(
        "read-policy",
        &["operator", ACCESS_ADMIN, PEER_ADMIN, "auditor", BACKUP],
    );
    /// Add, change or remove the peers of a tenant.
    pub const MANAGE_PEERS: Self = Self {
        destructive: true,
        ..Self::new("set-config", &[PEER_ADMIN, ACCESS_ADMIN])
    };
    /// View the access keys in the console.
    pub const VIEW_ACCESS_KEYS: Self =
        Self::new("read-policy", &["operator", ACCESS_ADMIN, "auditor"]);
    /// Encrypt the secret of an access key, or view it in encrypted form.
    pub const ENCRYPT_SECRET: Self = Self::new("set-policy", &[ACCESS_ADMIN]);
    /// Change the access policy.
    pub const ADMINISTER_ACCESS: Self = Self {
        destructive: true,
        ..Self::ENCRYPT_SECRET
    };
    /// Change settings that affect neither access nor the identity of patients.
    pub const TUNE: Self = Self::new("set-config", &["operator", ACCESS_ADMIN]);
    /// Report the result of a backup, a restore test or a media verification.
    pub const REPORT: Self = Self::new("report", &["operator", BACKUP]);
    /// Pause or cancel a job.
    pub const STOP_JOB: Self = Self::new("set-job-state", &["curator", "operator"]);
    /// Manage nodes, volumes, profiles and encryption keys.
    pub const OPERATE: Self = Self::new("operate", &["operator"]);
    /// Obtain the permission to stop a node.
    pub const STOP_NODE: Self = Self::new("operate", &["operator", "evictor"]);
    /// Empty the trash, fence a volume, or remove a node.
    pub const CONTROL: Self = Self {
        destructive: true,
        ..Self::OPERATE
    };
    /// Override Object Lock in governance mode.
    pub const BYPASS_GOVERNANCE: Self = Self::CONTROL.for_action("bypass-governance");
    /// Acknowledge a security warning.
    pub const ACKNOWLEDGE: Self = Self::VIEW_ACCESS_KEYS.for_action("acknowledge");
    /// Request emergency access.
    pub const EMERGENCY: Self = Self::new("emergency", &["emergency"]);

    const fn new(action: &'static str, roles: &'static [&'static str]) -> Self {
        Self {
            action,
            roles,
            destructive: false,
        }
    }

    /// Returns the same requirements under a different name in the audit log.
    #[must_use]
    pub const fn for_action(self, action: &'static str) -> Self {
        Self { action, ..self }
    }

    /// Returns the policy roles that grant the permission.
    pub fn roles(self) -> &'static [&'static str] {
        self.roles
    }

    /// Returns whether the operation requires recent multi-factor authentication or an unattended
    /// grant.
    pub fn is_destructive(self) -> bool {
        self.destructive
    }

    pub(crate) fn is_granted_by(self, roles: &[String]) -> bool {
        roles.iter().any(|role| self.roles.contains(&role.as_str()))
    }
}

/// The scope in which a role must have been granted.
#[derive(Debug, Clone, Copy)]
pub enum GrantScope<'a> {
    /// In at least one tenant.
    Anywhere,
    /// In this tenant.
    Tenant(&'a Tenant),
    /// In this tenant and, for an S3 access key, in this bucket.
    Bucket(&'a Tenant, &'a BucketName),
    /// In all tenants, which includes the cluster itself.
    Cluster,
}

impl<'a> GrantScope<'a> {
    /// Returns the grant scope that an operation on `scope` requires.
    pub fn from_object_scope(scope: &'a ObjectScope) -> Self {
        scope
            .bucket()
            .map_or(Self::Tenant(&scope.tenant), |bucket| {
                Self::Bucket(&scope.tenant, bucket)
            })
    }
}
