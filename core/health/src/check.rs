//! The table of health checks. `xtask` includes this file directly to generate
//! `docs/reference/health-checks.md`, so it must not import anything.

/// The fixed texts of a check.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CheckSpec {
    /// The stable name in reports and metrics.
    pub name: &'static str,
    /// The conditions under which the check fails.
    pub description: &'static str,
    /// The summary of a check that passes.
    pub ok_summary: &'static str,
    /// The consequence of a failure for clients or data.
    pub impact: &'static str,
    /// The action that an operator should take first, unless the finding names another.
    pub next_step: &'static str,
    /// The path of the runbook, relative to the repository root.
    pub runbook: &'static str,
}

/// Declares [`Check`] together with the texts of each variant, so that the two cannot diverge.
macro_rules! checks {
    ($($variant:ident { $($fields:tt)* })*) => {
        /// A named health check. Causes are ordered before their effects.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
        pub enum Check {
            $($variant,)*
        }

        impl Check {
            /// Every check, in declaration order.
            pub const ALL: &[Self] = &[$(Self::$variant,)*];

            /// Returns the fixed texts of the check.
            pub const fn spec(self) -> &'static CheckSpec {
                match self {
                    $(Self::$variant => &CheckSpec { $($fields)* },)*
                }
            }

            /// Returns the stable name in reports and metrics.
            pub const fn name(self) -> &'static str {
                self.spec().name
            }
        }
    };
}

checks! {
    DiskStalls {
        name: "disk-stalls",
        description: "Fails if a write to a volume, a data directory or a search database has \
            stalled.",
        ok_summary: "No running node reports a stalled disk.",
        impact: "The stalled disk is out of service, so the cluster tolerates fewer \
            failures.",
        next_step: "Check the named disk and the kernel log of its host. Do not stop another \
            node in the meantime.",
        runbook: "docs/runbooks/disk-stall.md",
    }
    Certificates {
        name: "certificates",
        description: "Fails if the certificate of a node, a gateway or the CA has expired or \
            expires soon.",
        ok_summary: "No running process has a certificate that expires soon.",
        impact: "A process with an expired certificate cannot communicate with the cluster.",
        next_step: "Renew the named certificate, and install it on its host.",
        runbook: "docs/runbooks/renew-certificates.md",
    }
    Keyrings {
        name: "keyrings",
        description: "Fails if the keyring of a node or gateway is outdated or unreadable, or \
            has no recovery shares.",
        ok_summary: "No running process has an outdated or unreadable keyring.",
        impact: "Studies cannot be stored or read wherever their keys are missing.",
        next_step: "Check that the named host reaches a node, from which it receives the keys within a \
            minute. If it does not recover, restore its keyring.",
        runbook: "docs/runbooks/keyring-outdated.md",
    }
    Clocks {
        name: "clocks",
        description: "Fails if the clock of a node differs from the majority by more than 10 \
            seconds.",
        ok_summary: "The clocks of the nodes agree.",
        impact: "Writes and certificates can be rejected, and recorded times can be wrong.",
        next_step: "Correct the named clock, and check NTP on its host.",
        runbook: "docs/runbooks/clock-skew.md",
    }
    Nodes {
        name: "nodes",
        description: "Fails if a node does not respond, or the leader does not receive its \
            heartbeats.",
        ok_summary: "All nodes are up.",
        impact: "The cluster tolerates fewer failures.",
        next_step: "Check that the named node is running and reachable. Do not stop another \
            node in the meantime.",
        runbook: "docs/runbooks/node-down.md",
    }
    Links {
        name: "links",
        description: "Fails if a node or gateway cannot reach a running node, or if four \
            consecutive large probes are lost or slower than \
            `network.min_throughput_mbit_per_s`.",
        ok_summary: "All links carry small and large messages at the required rate.",
        impact: "Transfers over the link are slow or fail, and writes can miss their \
            durability target.",
        next_step: "Check the bandwidth, packet loss, MTU and firewall rules between the named \
            hosts.",
        runbook: "docs/runbooks/slow-link.md",
    }
    ObjectStorage {
        name: "object-storage",
        description: "Fails if an object storage provider throttles, fails or denies requests, if \
            a bucket or some of its objects are missing or altered, or if repair has \
            exhausted its egress budget.",
        ok_summary: "No running node reports a problem with object storage.",
        impact: "Shards in the bucket may be unavailable or lost, so the cluster tolerates fewer \
            failures.",
        next_step: "Check the status of the provider.",
        runbook: "docs/runbooks/object-storage.md",
    }
    Volumes {
        name: "volumes",
        description: "Fails if a volume of a running node is missing, down, fenced or unmounted.",
        ok_summary: "All volumes of the running nodes are in service.",
        impact: "The shards on the volume are unavailable, so the cluster tolerates fewer \
            failures.",
        next_step: "Check that the named disk is mounted and working, and replace it if it has \
            failed.",
        runbook: "docs/runbooks/volume-down.md",
    }
    Capacity {
        name: "capacity",
        description: "Fails if a profile in use has less than 15% or 30 days of usable space \
            left, if a site is full, or if a data directory is running out of space.",
        ok_summary: "There is enough free space.",
        impact: "When the space runs out, writes miss their durability target or are \
            rejected.",
        next_step: "Add volumes or nodes to the named site.",
        runbook: "docs/runbooks/low-disk-space.md",
    }
    UnfinishedOperations {
        name: "unfinished-operations",
        description: "Fails while a disaster recovery, a rewind, a drain, a key rotation or an \
            upgrade is incomplete, or a re-encoding is delayed.",
        ok_summary: "No operation is waiting to be completed.",
        impact: "The operation does not have its full effect until it has finished.",
        next_step: "Wait if the operation is making progress. Otherwise, resume or cancel it.",
        runbook: "docs/runbooks/unfinished-operation.md",
    }
    Quorum {
        name: "quorum",
        description: "Fails if there is no Raft leader, or the leader cannot confirm reads or \
            has not committed its pending log entries for 20 seconds.",
        ok_summary: "The cluster has a leader that is in contact with a majority of the voters.",
        impact: "Without a working leader, sites can only search and open cached studies.",
        next_step: "Start or reconnect enough voters to form a majority.",
        runbook: "docs/runbooks/no-leader.md",
    }
    CatalogReplicas {
        name: "catalog-replicas",
        description: "Fails if a catalog replica is corrupt, rolled back, stalled or out of \
            contact with the leader.",
        ok_summary: "The catalog replicas of all running nodes are current.",
        impact: "The node cannot serve catalog requests, and the Raft group tolerates fewer \
            failures.",
        next_step: "Check the log of the named node. Do not stop another voter in the \
            meantime.",
        runbook: "docs/runbooks/catalog-corruption.md",
    }
    Gateways {
        name: "gateways",
        description: "Fails if a registered gateway sends no heartbeats, cannot store or read, or \
            has configuration changes that are not in effect.",
        ok_summary: "All registered gateways are ready.",
        impact: "Modalities and viewers that use the gateway may be unable to store or \
            retrieve studies.",
        next_step: "Check the log of the named gateway.",
        runbook: "docs/runbooks/gateway-unavailable.md",
    }
    DataAvailability {
        name: "data-availability",
        description: "Fails if too few shards are available to read some of the stored data.",
        ok_summary: "All stored data is readable.",
        impact: "The affected studies cannot be retrieved until more shards are available.",
        next_step: "Bring the unavailable nodes and volumes back. Do not remove or erase any \
            of them.",
        runbook: "docs/runbooks/data-unreadable.md",
    }
    SiteRedundancy {
        name: "site-redundancy",
        description: "Fails if stored data or new writes would not survive the loss of a site \
            although their profile requires it, or if a cluster of three or more sites \
            would lose its quorum with one site.",
        ok_summary: "All stored data survives the loss of any one site.",
        impact: "The loss of one site could destroy studies or stop the cluster.",
        next_step: "Restore the nodes or the free space of every site, and wait for repair to \
            finish.",
        runbook: "docs/runbooks/site-redundancy.md",
    }
    DurabilityTarget {
        name: "durability-target",
        description: "Fails if stored data or new writes do not meet the durability target of \
            their profile.",
        ok_summary: "Stored data and new writes meet their durability target.",
        impact: "The affected studies tolerate fewer failures than their profile requires.",
        next_step: "Restore the unavailable nodes, volumes or links, and wait for repair to finish.",
        runbook: "docs/runbooks/degraded-data.md",
    }
    Repair {
        name: "repair",
        description: "Fails if stripes are quarantined, or if repair is blocked or failing while \
            data is below its durability target.",
        ok_summary: "No necessary repair is blocked.",
        impact: "Lost redundancy is not being restored.",
        next_step: "Remove the cause, and repair continues automatically.",
        runbook: "docs/runbooks/repair-stalled.md",
    }
    SiteWrites {
        name: "site-writes",
        description: "Fails if a site cannot reach the leader or enough writable volumes, or if \
            all of its recent writes failed.",
        ok_summary: "Every site can store.",
        impact: "Images that are sent to the site are rejected.",
        next_step: "Send images to another site, and check the logs of the gateways in the named one.",
        runbook: "docs/runbooks/site-cannot-serve.md",
    }
    SiteReads {
        name: "site-reads",
        description: "Fails if a site cannot reach the leader or enough shards, or if all of its \
            recent reads failed.",
        ok_summary: "Every site can read.",
        impact: "Studies cannot be retrieved in the site.",
        next_step: "Retrieve studies from another site, and check the logs of the gateways in the named \
            one.",
        runbook: "docs/runbooks/site-cannot-serve.md",
    }
    ClientRequests {
        name: "client-requests",
        description: "Fails if writes, reads or searches have failed repeatedly, or were stuck, \
            in the last 45 seconds. Invalid and denied requests are not counted.",
        ok_summary: "No node or gateway reports failing client requests.",
        impact: "Clients receive errors or wait without a response.",
        next_step: "Run `pacsvault explain` with the error code, and check the log of the \
            named process.",
        runbook: "docs/runbooks/rejected-requests.md",
    }
    Backups {
        name: "backups",
        description: "Fails if a backup, a verification, a restore test or a check of offline \
            media has failed or is overdue. It passes if no backup has ever been \
            reported.",
        ok_summary: "No backup job has failed or is overdue.",
        impact: "Recent studies may not be recoverable after the loss of the cluster.",
        next_step: "Check the log and the schedule of the named job, and run it again.",
        runbook: "docs/runbooks/backup-overdue.md",
    }
    NodeWarnings {
        name: "node-warnings",
        description: "Fails if a node or gateway has a warning that no other check covers.",
        ok_summary: "No running process has any other warning.",
        impact: "The impact depends on the warning.",
        next_step: "Run `pacsvault explain` with the code of the warning.",
        runbook: "docs/runbooks/node-warning.md",
    }
}
