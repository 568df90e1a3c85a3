//! One sample of each catalog command, and of each variant that has a rule of its own.

use bytes::Bytes;
use pacsvault_model::{
    catalog::{
        Command, CommitRecord,
        audit::{AccessEvent, JournalEntry},
        buckets,
        command::{
            DrainTarget, GovernanceCommand, JoinNode, Lease, Relocate, Replace, Rewrap, WrappedItem,
        },
        expunge::{Expunge, ExpungeReason},
        history::RestorePoint,
        identity::{ConflictId, IdentityChange, IdentityCommand, InstanceRejection},
        open_pack::{OpenPackCommand, OpenPackId, Opening},
        recovery::RecoveryStep,
        removal::{Removal, RemovalMode},
        reports::Report,
        shares::Share,
        tiering::TierTransition,
    },
    config::ConfigChange,
    documents::DELETE_MARKER,
    encryption::Encryption,
    ids::{
        ClusterId, Digest, Incarnation, LayoutVersion, LogIndex, NodeId, ObjectKey, ObjectScope,
        StripeIndex, VersionNumber, WallMillis, WriteId,
    },
    layout::{
        NodeState, Roles, VolumeState,
        plan::{Topology, defaults_for},
        profile::Code,
        testing::{self, volume},
    },
    origin::{Origin, Principal, RequestId},
    pack::{PackCommand, PackManifest},
    policy::Policy,
    wire::v1,
};

use super::SENDER;

const NODE: NodeId = NodeId(0);
const WRITE_ID: WriteId = WriteId([1; 16]);
const CATALOG_SCHEMA: &str = include_str!("../../../../../proto/pacsvault/v1/catalog.proto");
const BUCKETS_SCHEMA: &str = include_str!("../../../../../proto/pacsvault/v1/buckets.proto");
const IDENTITY_SCHEMA: &str = include_str!("../../../../../proto/pacsvault/v1/identity.proto");

/// The title of a row of the matrix, which starts with the command's field name in the schema, and
/// the command.
type Sample = (&'static str, Command);

fn instance() -> ObjectKey {
    "main/1.2/1.3/1.4".parse().expect("the key is valid")
}

fn object() -> ObjectKey {
    "main/@tapes/name".parse().expect("the key is valid")
}

pub fn study() -> ObjectScope {
    ObjectScope::containing(&instance())
}

pub fn bucket() -> ObjectScope {
    ObjectScope::containing(&object())
}

pub fn erase() -> Command {
    GovernanceCommand::erase_deleted(study()).into()
}

pub fn samples() -> Vec<Sample> {
    [
        object_commands(),
        pack_commands(),
        cluster_commands(),
        repair_commands(),
        governance_commands(),
        job_commands(),
        internal_governance_commands(),
        identity_commands(),
        bucket_commands(),
    ]
    .concat()
}

fn commit_record(key: ObjectKey, media_type: &str) -> CommitRecord {
    CommitRecord {
        write_id: WRITE_ID,
        key,
        size_bytes: 0,
        content_id: Digest::of(b""),
        profile: "standard".parse().expect("the name is valid"),
        profile_version: 1,
        code: Code::new(2, 1).expect("the code is valid"),
        layout: LayoutVersion(1),
        stripes: Vec::new(),
        media_type: media_type.to_owned(),
        encryption: Encryption::placeholder(WRITE_ID),
        strict: false,
        coordinator: "g".to_owned(),
    }
}

fn object_commands() -> Vec<Sample> {
    let commit = commit_record(instance(), "");
    let put = |media_type| {
        Command::Put(Box::new(buckets::Put {
            commit: commit_record(object(), media_type),
            options: v1::PutOptions::default(),
        }))
    };
    let id = OpenPackId::containing(WRITE_ID);
    let open = OpenPackCommand::Open(Opening {
        id,
        template: commit.clone(),
        epochs: Vec::new(),
    });
    let member = OpenPackCommand::Commit {
        commit: commit.clone(),
        unreachable: 0,
    };
    let close = OpenPackCommand::Close(ObjectScope::containing(&instance()), id);
    let delete = |key| Command::Delete { key, version: None };
    let replace = Replace {
        commit: commit.clone(),
        version: VersionNumber(1),
        replaces: WRITE_ID,
    };
    let rewrap = Rewrap {
        item: WrappedItem::Key(WRITE_ID),
        before: Bytes::new(),
        after: Bytes::new(),
    };
    let set_label = Command::SetLabel {
        study: study(),
        label: "teaching".parse().expect("the label is valid"),
        is_present: true,
    };
    vec![
        ("`commit`", Command::Commit(Box::new(commit))),
        ("`open_pack` (open)", open.into()),
        ("`open_pack` (commit)", member.into()),
        ("`open_pack` (seal)", OpenPackCommand::Seal(id).into()),
        ("`open_pack` (close)", close.into()),
        ("`put`", put("")),
        ("`put` (delete marker)", put(DELETE_MARKER)),
        ("`delete` (instance)", delete(instance())),
        ("`delete` (bucket object)", delete(object())),
        ("`replace`", Command::Replace(Box::new(replace))),
        ("`rewrap`", Command::Rewrap(rewrap)),
        ("`set_label`", set_label),
    ]
}

fn pack_commands() -> Vec<Sample> {
    let prepare = PackCommand::Prepare {
        commit: commit_record(instance(), ""),
        manifest: PackManifest::default(),
    };
    let import = PackCommand::Import {
        commit: commit_record(instance(), ""),
        manifest: PackManifest::default(),
        original_writer: None,
    };
    let recover = PackCommand::Recover {
        commit: commit_record(instance(), ""),
        manifest: PackManifest::default(),
    };
    let write_id = WRITE_ID;
    let commands = [
        ("`pack`: `prepare`", prepare),
        ("`pack`: `activate`", PackCommand::Activate { write_id }),
        ("`pack`: `discard`", PackCommand::Discard { write_id }),
        ("`pack`: `import`", import),
        ("`pack`: `recover`", recover),
    ];
    commands
        .into_iter()
        .map(|(name, command)| (name, Command::Pack(Box::new(command))))
        .collect()
}

fn cluster_commands() -> Vec<Sample> {
    let topology = Topology::from_layout(&testing::cluster(&[2, 2, 2], 1));
    let profile = defaults_for(&topology).remove(0);
    let init = Command::InitCluster {
        cluster: ClusterId([7; 16]),
        profiles: Vec::new(),
        default_profile: profile.name.clone(),
    };
    let join = |name: &str| {
        Command::JoinNode(JoinNode {
            name: name.parse().expect("the name is valid"),
            incarnation: Incarnation([0; 16]),
            site: testing::site(0),
            address: String::new(),
            roles: Roles {
                storage: true,
                voter: true,
                object_store: false,
            },
            volumes: Vec::new(),
            version: 1,
            key: None,
        })
    };
    let node_state = |state| Command::SetNodeState { node: NODE, state };
    let volume_state = |number, state| Command::SetVolumeState {
        volume: volume(number),
        state,
    };
    let add_volume = Command::AddVolume {
        node: NODE,
        volume: volume(9),
        capacity_bytes: 1,
    };
    let set_profile = Command::SetProfile {
        profile,
        make_default: true,
    };
    let set_study_profile = Command::SetStudyProfile {
        tenant: instance().tenant,
        study: "1.2".parse().expect("the UID is valid"),
        profile: None,
    };
    let set_drain = Command::SetDrain {
        target: DrainTarget::Node(NODE),
        draining: true,
    };
    let unfence = Command::UnfenceVolume { volume: volume(0) };
    vec![
        ("`init_cluster`", init),
        ("`join_node` (the sender)", join(SENDER)),
        ("`join_node` (another node)", join("node-1")),
        ("`set_node_state` (removed)", node_state(NodeState::Removed)),
        (
            "`force_remove_node`",
            Command::ForceRemoveNode { node: NODE },
        ),
        ("`set_node_state` (other)", node_state(NodeState::Down)),
        ("`add_volume`", add_volume),
        (
            "`set_volume_state` (fence own)",
            volume_state(0, VolumeState::Fenced),
        ),
        (
            "`set_volume_state` (fence other)",
            volume_state(1, VolumeState::Fenced),
        ),
        (
            "`set_volume_state` (other)",
            volume_state(0, VolumeState::Up),
        ),
        (
            "`force_fence_volume`",
            Command::ForceFenceVolume { volume: volume(0) },
        ),
        ("`unfence_volume`", unfence),
        ("`set_profile`", set_profile),
        ("`set_study_profile`", set_study_profile),
        ("`set_drain`", set_drain),
        ("`activate`", Command::Activate { version: 2 }),
    ]
}

fn repair_commands() -> Vec<Sample> {
    let gateway = || "main@host".parse().expect("the name is valid");
    let relocate = Relocate {
        write_id: WRITE_ID,
        stripe: StripeIndex(0),
        expected: Vec::new(),
        persisted: 0,
        moves: Vec::new(),
        not_after: WallMillis(1),
    };
    let report = |number| Command::ReportCorruption {
        volume: volume(number),
        shards: Vec::new(),
    };
    let quarantine = Command::Quarantine {
        write_id: WRITE_ID,
        stripe: StripeIndex(0),
        reason: String::new(),
    };
    let grant_lease = Command::GrantLease {
        node: NODE,
        process_started_at: WallMillis(1),
        duration_ms: 1,
    };
    let lease = Lease {
        node: NODE,
        process_started_at: WallMillis(1),
        until: WallMillis(2),
    };
    let compare_digest = Command::CompareDigest {
        index: LogIndex(1),
        digest: Digest::of(b""),
    };
    vec![
        ("`relocate`", Command::Relocate(relocate)),
        ("`report_corruption` (own volume)", report(0)),
        ("`report_corruption` (other volume)", report(1)),
        ("`quarantine`", quarantine),
        ("`retry_quarantined`", Command::RetryQuarantined),
        ("`set_packing_paused`", Command::SetPackingPaused(true)),
        ("`set_repair_paused`", Command::SetRepairPaused(true)),
        ("`confirm_time_millis`", Command::ConfirmTime(WallMillis(1))),
        ("`grant_lease`", grant_lease),
        ("`end_lease`", Command::EndLease(lease)),
        ("`record_usage`", Command::RecordUsage { stored_bytes: 1 }),
        (
            "`register_gateway`",
            Command::RegisterGateway {
                name: gateway(),
                site: None,
            },
        ),
        ("`forget_gateway`", Command::ForgetGateway(gateway())),
        (
            "`set_oldest_key_generation`",
            Command::SetOldestKeyGeneration(2),
        ),
        (
            "`activate_key_generation`",
            Command::ActivateKeyGeneration(2),
        ),
        ("`compare_digest`", compare_digest),
    ]
}

fn governance_commands() -> Vec<Sample> {
    use GovernanceCommand::{
        Approve, Decline, Purge, Recover, Release, Request, Restore, ResumeDeletions, Revert,
        RevokeShare, SetPolicy, Tier,
    };

    let unset = |key: &str| {
        GovernanceCommand::ChangeConfig(ConfigChange(v1::ChangeConfig {
            unset: vec![key.to_owned()],
            ..Default::default()
        }))
    };
    let report = |retired| {
        let message = v1::JobReport {
            kind: "backup".into(),
            name: "nightly".into(),
            retired,
            ..Default::default()
        };
        GovernanceCommand::Report(Report::try_from(message).expect("the report is valid"))
    };
    let expunge = Expunge {
        key: instance(),
        version: VersionNumber(1),
        reason: ExpungeReason::UnauthorizedSender,
    };
    let restore_point = RestorePoint::Version(VersionNumber(1));
    let commands = [
        ("`set_policy`", SetPolicy(Policy::fallback())),
        ("`pin_root_key`", GovernanceCommand::PinRootKey([1; 32])),
        (
            "`reset_policy` (any node or operator certificate, only with the root key's signature)",
            GovernanceCommand::ResetPolicy(Default::default()),
        ),
        ("`recover`", Recover(RecoveryStep::End(Policy::fallback()))),
        ("`release`", Release(study(), "case".into())),
        (
            "`remove` (erase)",
            GovernanceCommand::erase_deleted(study()),
        ),
        (
            "`expunge` of lost data",
            GovernanceCommand::Expunge(Expunge {
                reason: ExpungeReason::Lost,
                ..expunge.clone()
            }),
        ),
        ("`expunge`", GovernanceCommand::Expunge(expunge)),
        ("`purge`", Purge(study())),
        (
            "`host` (tokens and admission)",
            GovernanceCommand::Host(v1::host_command::Kind::RevokeTokens(true)),
        ),
        ("`change_config` (node settings)", unset("gc.interval")),
        (
            "`change_config` (peers and gateway settings)",
            unset("peers.CT1.issuer"),
        ),
        (
            "`end_session`",
            GovernanceCommand::EndSession(Digest::of(b"")),
        ),
        (
            "`create_sign_in`",
            GovernanceCommand::CreateSignIn(Digest::of(b"")),
        ),
        (
            "`redeem_sign_in`",
            GovernanceCommand::RedeemSignIn {
                secret: [0; 32],
                session: Digest::of(b""),
            },
        ),
        (
            "`acknowledge`",
            GovernanceCommand::Acknowledge(Default::default()),
        ),
        ("`resume`", ResumeDeletions(instance().tenant)),
        ("`request` (to erase)", Request(vec![erase()])),
        ("`approve` (an erasure)", Approve(Digest::of(b""))),
        ("`decline` (an erasure)", Decline(Digest::of(b""))),
        (
            "`decide`",
            GovernanceCommand::Decide {
                item: 1,
                replay: true,
            },
        ),
        ("`restore`", Restore(study())),
        ("`revert`", Revert(instance(), restore_point)),
        (
            "`review_version`",
            GovernanceCommand::ReviewVersion(instance(), VersionNumber(1)),
        ),
        ("`revoke_share`", RevokeShare(study(), "id".into())),
        (
            "`begin_migration`",
            GovernanceCommand::BeginMigration {
                study: study(),
                acquired_at: None,
            },
        ),
        ("`freeze`", Tier(study(), TierTransition::Freeze)),
        ("`report`", report(false)),
        ("`report` (retire)", report(true)),
    ];
    commands
        .into_iter()
        .map(|(name, command)| (name, command.into()))
        .collect()
}

fn job_commands() -> Vec<Sample> {
    use GovernanceCommand::{AdvanceJob, Remove, RevertStudy, SetJobState, StartJob, Task};
    use v1::job_task::{Kind, Move, Send};
    let set_state = |state| SetJobState(instance().tenant, "id".into(), state);
    let commands = [
        (
            "`remove` (delete)",
            Remove(Removal {
                study: study(),
                mode: RemovalMode::Delete,
                contents: None,
            }),
        ),
        ("`revert_study`", RevertStudy(study(), WallMillis(1))),
        (
            "`start_job` (an erasure)",
            StartJob {
                id: "id".into(),
                kind: v1::JobKind::Erase,
                steps: vec![erase()],
            },
        ),
        (
            "`set_job_state` (resume an erasure)",
            set_state(v1::JobState::Running),
        ),
        (
            "`set_job_state` (pause or cancel)",
            set_state(v1::JobState::Paused),
        ),
        ("`advance_job`", AdvanceJob(v1::AdvanceJob::default())),
        ("`task` (send)", Task(study(), Kind::Send(Send::default()))),
        ("`task` (move)", Task(study(), Kind::Move(Move::default()))),
    ];
    commands
        .into_iter()
        .map(|(name, command)| (name, command.into()))
        .collect()
}

fn internal_governance_commands() -> Vec<Sample> {
    use GovernanceCommand::{Emergency, Hold, Record, Retain, Tick, Tier};

    let share = Share::try_from(v1::Share {
        scope: study().to_string(),
        digest: vec![0; 32].into(),
        duration_ms: 1,
        ..v1::Share::default()
    });
    let share = Box::new(share.expect("the share link is valid"));
    let retain = Retain {
        scope: study(),
        evaluated_at: LogIndex(1),
        policy_version: 1,
        retention: v1::Retention::default(),
    };
    let entry = JournalEntry {
        segment: 1,
        sequence: 0,
        previous: Digest([0; 32]),
        time: WallMillis(1),
        applied: LogIndex(1),
        origin: Origin::new(Principal::Gateway("main".into()), RequestId::new(1)),
        event: AccessEvent::default(),
        terms_digest: None,
    };
    let emergency = Emergency(instance().tenant, [0; 16], Bytes::new());
    let commands = [
        ("`record`", Record(AccessEvent::default())),
        (
            "`merge_journal`",
            GovernanceCommand::MergeJournal(Box::new(entry)),
        ),
        ("`retain`", retain),
        ("`hold`", Hold(study(), "case".into(), Bytes::new())),
        ("`emergency`", emergency),
        ("`share`", GovernanceCommand::Share(share)),
        ("`tick`", Tick(WallMillis(1), 1)),
        (
            "`tier_step`",
            Tier(study(), TierTransition::Cool("default".into())),
        ),
    ];
    commands
        .into_iter()
        .map(|(name, command)| (name, command.into()))
        .collect()
}

fn identity_commands() -> Vec<Sample> {
    use IdentityChange::{AcceptConflict, ChangePatients, ForgetPatient, HoldPatient, Reject};

    let reject = Reject(InstanceRejection {
        study: "1.2".parse().expect("the UID is valid"),
        reason: v1::RejectionReason::Quality,
        note: None,
        instances: Vec::new(),
    });
    let change = ChangePatients {
        changes: Vec::new(),
        reason: Bytes::new(),
    };
    let hold = HoldPatient {
        patient: [0; 16],
        name: "case".into(),
        reason: Bytes::new(),
    };
    let accept = AcceptConflict(ConflictId([0; 8]));
    let changes = [
        ("`identity`: `reject`", reject),
        ("`identity`: `change_patients`", change),
        ("`identity`: `hold_patient`", hold),
        ("`identity`: `forget_patient`", ForgetPatient([0; 16])),
        ("`identity`: `accept_conflict`", accept),
    ];
    let to_sample = |(name, kind)| {
        let tenant = instance().tenant;
        let command = GovernanceCommand::Identity(IdentityCommand { tenant, kind });
        (name, command.into())
    };
    changes.into_iter().map(to_sample).collect()
}

fn bucket_commands() -> Vec<Sample> {
    use v1::bucket_change::Kind;

    let legal_hold = |enabled, bypass_governance| {
        Kind::UpdateVersion(v1::UpdateVersion {
            version: None,
            kind: Some(v1::update_version::Kind::LegalHold(enabled)),
            bypass_governance,
        })
    };
    let upload = v1::UploadRecord::default;
    let changes = [
        ("`bucket`: `create`", Kind::Create(true)),
        ("`bucket`: `remove`", Kind::Remove(true)),
        ("`bucket`: `versioning`", Kind::Versioning(0)),
        ("`bucket`: `lock`", Kind::Lock(v1::ObjectLock::default())),
        (
            "`bucket`: `setting`",
            Kind::Setting(v1::BucketSetting::default()),
        ),
        ("`bucket`: `update_version`", legal_hold(true, false)),
        (
            "`bucket`: `update_version` (release)",
            legal_hold(false, false),
        ),
        (
            "`bucket`: `update_version` (bypass)",
            legal_hold(true, true),
        ),
        (
            "`bucket`: `delete` (bypass)",
            Kind::Delete(v1::VersionName::default()),
        ),
        ("`bucket`: `begin_upload`", Kind::BeginUpload(upload())),
        ("`bucket`: `abort_upload`", Kind::AbortUpload(upload())),
    ];
    let to_sample = |(name, kind)| {
        let change = buckets::BucketChange {
            scope: bucket(),
            kind,
        };
        (name, Command::Bucket(Box::new(change)))
    };
    changes.into_iter().map(to_sample).collect()
}

/// Returns the field names of the first `oneof` in `message`.
fn oneof_fields<'a>(schema: &'a str, message: &str) -> Vec<&'a str> {
    let start = format!("message {message} {{");
    let fields: Vec<&str> = schema
        .lines()
        .map(str::trim)
        .skip_while(|line| *line != start)
        .skip_while(|line| !line.starts_with("oneof "))
        .skip(1)
        .take_while(|line| *line != "}")
        .filter(|line| !line.starts_with("//"))
        .filter_map(|line| line.split_whitespace().nth(1))
        .collect();
    assert!(!fields.is_empty(), "{message} has no oneof");
    fields
}

#[test]
fn access_matrix_has_every_command() {
    let samples = samples();
    let fields = [
        oneof_fields(CATALOG_SCHEMA, "Command"),
        oneof_fields(CATALOG_SCHEMA, "GovernanceCommand"),
        oneof_fields(CATALOG_SCHEMA, "PackCommand"),
        oneof_fields(BUCKETS_SCHEMA, "BucketChange"),
        oneof_fields(IDENTITY_SCHEMA, "IdentityCommand"),
    ];
    for field in fields.concat() {
        let quoted = format!("`{field}`");
        assert!(
            field == "governance" || samples.iter().any(|(name, _)| name.contains(&quoted)),
            "add a sample of the command {field}"
        );
    }
}
