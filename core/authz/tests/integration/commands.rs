//! The expected authorization rule of each catalog command. A change to these tables changes who
//! can do what, so review it carefully.

use pacsvault_authz::{
    Error, Permission, Requester,
    command::{Requirement, Route, check_forwarded, check_roles, check_route, rule},
};
use pacsvault_model::{
    catalog::{
        Command, CommitRecord, buckets,
        command::{
            DrainTarget, GovernanceCommand, Relocate, Replace, Rewrap, StripeRecord, WrappedItem,
        },
        open_pack::{OpenPackCommand, OpenPackId},
        reports::Report,
        tiering,
    },
    documents::DELETE_MARKER,
    encryption::Encryption,
    ids::{
        ClusterId, Digest, LayoutVersion, LogIndex, NodeId, ObjectKey, ObjectScope, ShardIndex,
        StripeIndex, Tenant, VersionNumber, VolumeId, WallMillis, WriteId,
    },
    layout::{NodeState, VolumeState, profile::Code, testing},
    origin::{Origin, Principal, RequestId},
    pack::{PackCommand, PackManifest},
    policy::Policy,
    wire::{Proposal, v1},
};

const NODE: NodeId = NodeId(3);
const VOLUME: VolumeId = VolumeId([1; 16]);
const WRITE_ID: WriteId = WriteId([1; 16]);
/// One caller for each certificate role. The tables abbreviate them to their first letter.
const CALLERS: [&str; 5] = ["node/n", "gateway/g", "operator/o", "auditor/a", "backup/b"];

fn principal(text: &str) -> Principal {
    text.parse().expect("the principal is valid")
}

fn key() -> ObjectKey {
    "main/1.2/1.3/1.4".parse().expect("the key is valid")
}

fn tenant() -> Tenant {
    key().tenant
}

fn study() -> ObjectScope {
    ObjectScope::containing(&key())
}

fn commit_by(coordinator: &str) -> CommitRecord {
    let digest = Digest::of(b"");
    let stripe = StripeRecord {
        stripe_bytes: 16,
        salt: [0; 16],
        shard_root: digest,
        placement: Vec::new(),
        persisted: 0,
    };
    CommitRecord {
        write_id: WRITE_ID,
        key: key(),
        size_bytes: 0,
        content_id: digest,
        profile: "standard".parse().expect("the name is valid"),
        profile_version: 1,
        code: Code::new(2, 1).expect("the code is valid"),
        layout: LayoutVersion(1),
        stripes: vec![stripe],
        media_type: String::new(),
        encryption: Encryption::placeholder(WRITE_ID),
        strict: false,
        coordinator: coordinator.to_owned(),
    }
}

fn commit(record: CommitRecord) -> Command {
    Command::Commit(Box::new(record))
}

fn member(record: CommitRecord) -> Command {
    OpenPackCommand::Commit {
        commit: record,
        unreachable: 0,
    }
    .into()
}

fn put(record: CommitRecord) -> Command {
    Command::Put(Box::new(buckets::Put {
        commit: record,
        options: v1::PutOptions::default(),
    }))
}

fn replace() -> Command {
    Command::Replace(Box::new(Replace {
        commit: commit_by("g"),
        version: VersionNumber(1),
        replaces: WRITE_ID,
    }))
}

fn compare_digest() -> Command {
    Command::CompareDigest {
        index: LogIndex(1),
        digest: Digest::of(b""),
    }
}

fn node_state(state: NodeState) -> Command {
    Command::SetNodeState { node: NODE, state }
}

fn volume_state(state: VolumeState) -> Command {
    Command::SetVolumeState {
        volume: VOLUME,
        state,
    }
}

fn report(retired: bool) -> Command {
    let message = v1::JobReport {
        kind: "backup".into(),
        name: "nightly".into(),
        retired,
        ..Default::default()
    };
    GovernanceCommand::Report(Report::try_from(message).expect("the report is valid")).into()
}

fn bucket_change(kind: v1::bucket_change::Kind) -> Command {
    let scope = ObjectScope::for_bucket(&tenant(), "tapes".parse().expect("the name is valid"));
    Command::Bucket(Box::new(buckets::BucketChange { scope, kind }))
}

fn legal_hold(enabled: bool, bypass_governance: bool) -> Command {
    let kind = Some(v1::update_version::Kind::LegalHold(enabled));
    bucket_change(v1::bucket_change::Kind::UpdateVersion(v1::UpdateVersion {
        version: None,
        kind,
        bypass_governance,
    }))
}

/// Formats a permission as `action:roles`, followed by `!` if it is destructive.
fn describe(permission: &Permission) -> String {
    let mark = if permission.is_destructive() { "!" } else { "" };
    format!(
        "{}:{}{mark}",
        permission.action,
        permission.roles().join(",")
    )
}

/// Formats the roles that can propose `command`, its route, and its permissions with their scope.
fn describe_rule(command: &Command) -> String {
    let allowed = CALLERS
        .into_iter()
        .filter(|caller| check_roles(&principal(caller), [command]).is_ok());
    let roles: String = allowed.map(|caller| &caller[..1]).collect();
    let scope = |object_scope: Option<ObjectScope>| match object_scope {
        None => "cluster",
        Some(object_scope) if object_scope.bucket().is_some() => "bucket",
        Some(object_scope) if object_scope.study().is_some() => "study",
        Some(_) => "tenant",
    };
    let rule = rule(command);
    let requirement = match rule.requirement {
        Requirement::One(permission, resource) => {
            format!("{} {}", describe(&permission), scope(resource.scope()))
        }
        Requirement::All(permissions, resource) => {
            let permissions: Vec<String> = permissions.iter().map(describe).collect();
            format!("{} {}", permissions.join(" "), scope(resource.scope()))
        }
        Requirement::Commit(_) => "Commit".to_owned(),
        Requirement::Delete(..) => "Delete".to_owned(),
        Requirement::Peers(_) => "Peers".to_owned(),
        Requirement::Commands(_) => "Commands".to_owned(),
        Requirement::PendingRequest(_) => "PendingRequest".to_owned(),
        Requirement::Job(_) => "Job".to_owned(),
        Requirement::Internal => "Internal".to_owned(),
    };
    format!("{roles} {:?} {requirement}", rule.route)
}

fn assert_rules(table: impl IntoIterator<Item = (Command, &'static str)>) {
    for (command, expected) in table {
        assert_eq!(describe_rule(&command), expected, "{command:?}");
    }
}

#[test]
fn object_commands_match_the_table() {
    let marker = CommitRecord {
        media_type: DELETE_MARKER.to_owned(),
        ..commit_by("g")
    };
    let pack = OpenPackId::containing(WRITE_ID);
    let rewrap = Rewrap {
        item: WrappedItem::Key(WRITE_ID),
        before: Vec::new().into(),
        after: Vec::new().into(),
    };
    assert_rules([
        (commit(commit_by("g")), "go AnyNode Commit"),
        (commit(commit_by("h")), "o AnyNode Commit"),
        (member(commit_by("g")), "g AnyNode Commit"),
        (member(commit_by("h")), " AnyNode Commit"),
        (put(commit_by("g")), "g AnyNode store:writer study"),
        (put(commit_by("h")), " AnyNode store:writer study"),
        (put(marker), "g AnyNode delete:curator! study"),
        (
            OpenPackCommand::Close(ObjectScope::containing(&key()), pack).into(),
            "g AnyNode store:writer study",
        ),
        (
            Command::Delete {
                key: key(),
                version: None,
            },
            "go AnyNode Delete",
        ),
        (
            Command::Rewrap(rewrap),
            "n AnyNode operate:operator cluster",
        ),
        (replace(), " AnyNode operate:operator cluster"),
    ]);
}

#[test]
fn pack_commands_match_the_table() {
    let node = "n AnyNode operate:operator cluster";
    let import = |coordinator| PackCommand::Import {
        commit: commit_by(coordinator),
        manifest: PackManifest::default(),
        original_writer: None,
    };
    let prepare = PackCommand::Prepare {
        commit: commit_by("n"),
        manifest: PackManifest::default(),
    };
    let recover = PackCommand::Recover {
        commit: commit_by("n"),
        manifest: PackManifest::default(),
    };
    let table = [
        (prepare, node),
        (PackCommand::Activate { write_id: WRITE_ID }, node),
        (PackCommand::Discard { write_id: WRITE_ID }, node),
        (import("g"), "go AnyNode Commit"),
        (import("h"), "o AnyNode Commit"),
        (recover, " AnyNode operate:operator cluster"),
    ];
    assert_rules(table.map(|(command, expected)| (Command::Pack(Box::new(command)), expected)));
}

#[test]
fn cluster_commands_match_the_table() {
    let operator = "o AnyNode operate:operator cluster";
    let node = "n AnyNode operate:operator cluster";
    let leader_only = " AnyNode operate:operator cluster";
    let leader_only_state = " AnyNode operate:operator! cluster";
    let default_profile = "standard".parse().expect("the name is valid");
    let uid = "1.2".parse().expect("the UID is valid");
    let relocate = Relocate {
        write_id: WRITE_ID,
        stripe: StripeIndex(0),
        expected: vec![VOLUME; 3],
        persisted: 7,
        moves: vec![(ShardIndex(0), VOLUME)],
        not_after: WallMillis(1),
    };
    assert_rules([
        (
            Command::InitCluster {
                cluster: ClusterId([7; 16]),
                profiles: Vec::new(),
                default_profile,
            },
            operator,
        ),
        (
            Command::AddVolume {
                node: NODE,
                volume: VOLUME,
                capacity_bytes: 1,
            },
            operator,
        ),
        (
            Command::SetDrain {
                target: DrainTarget::Node(NODE),
                draining: true,
            },
            operator,
        ),
        (Command::UnfenceVolume { volume: VOLUME }, operator),
        (Command::RetryQuarantined, operator),
        (Command::SetPackingPaused(true), operator),
        (Command::SetRepairPaused(true), operator),
        (Command::ConfirmTime(WallMillis(1)), operator),
        (
            Command::SetStudyProfile {
                tenant: tenant(),
                study: uid,
                profile: None,
            },
            "o AnyNode operate:operator tenant",
        ),
        (
            node_state(NodeState::Removed),
            "o AnyNode operate:operator! cluster",
        ),
        (
            volume_state(VolumeState::Fenced),
            "no AnyNode operate:operator! cluster",
        ),
        (node_state(NodeState::Up), leader_only_state),
        (node_state(NodeState::Down), leader_only_state),
        (volume_state(VolumeState::Up), leader_only_state),
        (volume_state(VolumeState::ReadOnly), leader_only_state),
        (volume_state(VolumeState::Down), leader_only_state),
        (Command::Activate { version: 2 }, leader_only),
        (Command::Relocate(relocate), node),
        (
            Command::ReportCorruption {
                volume: VOLUME,
                shards: Vec::new(),
            },
            node,
        ),
        (
            Command::Quarantine {
                write_id: WRITE_ID,
                stripe: StripeIndex(0),
                reason: String::new(),
            },
            leader_only,
        ),
        (
            Command::GrantLease {
                node: NODE,
                process_started_at: WallMillis(1),
                duration_ms: 1,
            },
            leader_only,
        ),
        (compare_digest(), " AnyNode operate:operator cluster"),
    ]);
}

#[test]
fn governance_commands_match_the_table() {
    let digest = Digest::of(b"");
    let table = [
        (
            GovernanceCommand::SetPolicy(Policy::development()),
            "go DirectToLeader set-policy:access-admin! cluster",
        ),
        (
            GovernanceCommand::Release(study(), "case".into()),
            "go DirectToLeader release:curator! study",
        ),
        (
            GovernanceCommand::erase_deleted(study()),
            "go DirectToLeader erase:curator! study",
        ),
        (
            GovernanceCommand::Purge(study()),
            "go DirectToLeader purge:operator! study",
        ),
        (
            GovernanceCommand::ChangeConfig(Default::default()),
            "go DirectToLeader set-config:operator,access-admin cluster",
        ),
        (
            GovernanceCommand::Acknowledge(Default::default()),
            "go CreatedByLeader Internal",
        ),
        (
            GovernanceCommand::ResumeDeletions(tenant()),
            "go DirectToLeader resume-deletions:operator! tenant",
        ),
        (
            GovernanceCommand::Request(Vec::new()),
            "go DirectToLeader Commands",
        ),
        (
            GovernanceCommand::Approve(digest),
            "go DirectToLeader PendingRequest",
        ),
        (
            GovernanceCommand::Decide {
                item: 1,
                replay: true,
            },
            "go DirectToLeader decide:curator! decide:access-admin! cluster",
        ),
        (
            GovernanceCommand::Decline(digest),
            "go AnyNode PendingRequest",
        ),
        (
            GovernanceCommand::Restore(study()),
            "go AnyNode restore:curator study",
        ),
        (
            GovernanceCommand::RevokeShare(study(), "id".into()),
            "go AnyNode revoke-share:curator study",
        ),
        (
            GovernanceCommand::BeginMigration {
                study: study(),
                acquired_at: None,
            },
            "go AnyNode migrate:writer study",
        ),
        (
            GovernanceCommand::Tier(study(), tiering::TierTransition::Freeze),
            "go AnyNode tier:operator study",
        ),
        (
            GovernanceCommand::Tier(study(), tiering::TierTransition::Cool("default".into())),
            "go CreatedByLeader Internal",
        ),
        (
            GovernanceCommand::PinRootKey([1; 32]),
            "go CreatedByLeader Internal",
        ),
        (
            GovernanceCommand::ResetPolicy(Default::default()),
            "no AnyNode Internal",
        ),
        (
            GovernanceCommand::Tick(WallMillis(1), 1),
            "go CreatedByLeader Internal",
        ),
        (
            GovernanceCommand::Hold(study(), "case".into(), Vec::new().into()),
            "go CreatedByNode Internal",
        ),
    ];
    assert_rules(table.map(|(command, expected)| (Command::from(command), expected)));
    assert_rules([
        (report(false), "gob AnyNode report:operator,backup cluster"),
        (report(true), "go AnyNode retire:operator cluster"),
    ]);
}

#[test]
fn bucket_commands_match_the_table() {
    use v1::bucket_change::Kind;

    let settings = "go AnyNode set-bucket:curator! bucket";
    let delete = "go DirectToLeader delete:curator! bypass-governance:operator! bucket";
    assert_rules([
        (bucket_change(Kind::Create(true)), settings),
        (bucket_change(Kind::Remove(true)), settings),
        (
            legal_hold(true, false),
            "go AnyNode update-object:writer,curator bucket",
        ),
        (
            legal_hold(true, true),
            "go DirectToLeader bypass-governance:operator! bucket",
        ),
        (
            legal_hold(false, false),
            "go DirectToLeader release:curator! bucket",
        ),
        (
            legal_hold(false, true),
            "go DirectToLeader release:curator! bucket",
        ),
        (
            bucket_change(Kind::Delete(v1::VersionName::default())),
            delete,
        ),
        (
            bucket_change(Kind::BeginUpload(v1::UploadRecord::default())),
            "go AnyNode store:writer bucket",
        ),
        (
            bucket_change(Kind::AbortUpload(v1::UploadRecord::default())),
            "go AnyNode store:writer,curator bucket",
        ),
    ]);
}

#[test]
fn role_denials_explain_the_restriction() {
    let table = [
        (
            "node/n",
            compare_digest(),
            "only the leader can propose a state digest comparison",
        ),
        (
            "auditor/a",
            compare_digest(),
            "only the leader can propose a state digest comparison",
        ),
        ("auditor/a", report(false), "auditor a has read-only access"),
        (
            "backup/b",
            report(true),
            "backup b can only read data and submit job reports",
        ),
        (
            "gateway/g",
            commit(commit_by("h")),
            "gateway g cannot commit a write on behalf of coordinator \"h\"",
        ),
        (
            "gateway/g",
            replace(),
            "gateway g can only commit and delete objects; other changes require an operator \
             certificate",
        ),
        (
            "operator/o",
            replace(),
            "operator o cannot submit catalog changes that are reserved for nodes",
        ),
        (
            "operator/o",
            node_state(NodeState::Up),
            "operator o cannot set a node's liveness state, which the leader derives from \
             heartbeats; operators can only remove nodes",
        ),
        (
            "operator/o",
            volume_state(VolumeState::Up),
            "operator o cannot set a volume's health state, which its node reports; operators can \
             only fence, unfence or drain volumes",
        ),
    ];
    for (caller, command, reason) in table {
        assert_eq!(
            check_roles(&principal(caller), [&command]),
            Err(Error::denied(reason))
        );
    }
}

#[test]
fn one_denied_command_denies_the_proposal() {
    let gateway = principal("gateway/g");
    let own = commit(commit_by("g"));
    assert!(check_roles(&gateway, [&own, &volume_state(VolumeState::Fenced)]).is_err());
    assert!(check_roles(&gateway, [&own, &commit(commit_by("h"))]).is_err());
}

#[test]
fn routes_restrict_the_caller() {
    let check = |caller: &str, client: Option<&str>, command: &Command| {
        let caller = principal(caller);
        let requester = Requester {
            client: client.map(str::to_owned),
            ..Requester::new(caller.clone())
        };
        let proposal = Proposal::new(
            Origin::new(caller.clone(), RequestId::new(1)),
            [command.clone()],
        );
        check_route(
            &caller,
            &requester,
            matches!(caller, Principal::Node(_)),
            &proposal,
        )
        .ok()
    };
    let erase = Command::from(GovernanceCommand::erase_deleted(study()));
    let hold = Command::from(GovernanceCommand::Hold(
        study(),
        "case".into(),
        Vec::new().into(),
    ));
    let tick = Command::from(GovernanceCommand::Tick(WallMillis(1), 1));
    let release = legal_hold(false, false);
    assert_eq!(rule(&erase).route, Route::DirectToLeader);
    assert_eq!(check("operator/o", None, &erase), Some(true));
    assert_eq!(check("node/n", None, &erase), None);
    assert_eq!(check("gateway/g", None, &erase), None);
    assert_eq!(check("gateway/g", Some("s3/key"), &erase), None);
    assert_eq!(check("gateway/g", Some("s3/key"), &release), Some(true));
    assert_eq!(check("gateway/g", Some("ae/CT1"), &release), None);
    assert_eq!(check("node/n", None, &hold), Some(false));
    assert_eq!(check("operator/o", None, &hold), None);
    assert_eq!(check("node/n", None, &tick), None);
}

#[test]
fn node_cannot_activate_a_pack_in_the_name_of_another() {
    let layout = testing::cluster(&[2, 2, 2], 1);
    let sender = "n".parse().expect("the name is valid");
    let activate = Command::Pack(Box::new(PackCommand::Activate { write_id: WRITE_ID }));
    for origin in CALLERS.into_iter().chain(["node/other"]) {
        let result = check_forwarded(&sender, &principal(origin), &activate, &layout);
        assert_eq!(result.is_ok(), origin == "node/n", "{origin}");
    }
}

#[test]
fn labels_require_the_curator_role() {
    let command = Command::SetLabel {
        study: study(),
        label: "teaching".parse().expect("the label is valid"),
        is_present: true,
    };
    assert_rules([(command, "go AnyNode label:curator study")]);
}
