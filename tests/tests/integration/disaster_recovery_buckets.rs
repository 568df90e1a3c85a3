//! Creates and checks the buckets of the disaster recovery test. The objects are written in the
//! same way as the gateway's S3 server writes them. The tenant `pacs` has two buckets with content,
//! and the tenant `idle` has one empty bucket.

use anyhow::{Context, ensure};
use pacsvault_client::{Client, Config};
use pacsvault_coordinator::{GetQuery, PutHeader};
use pacsvault_model::{
    catalog::{
        CommittedVersion,
        buckets::parts_prefix,
        command::{Attribute, GovernanceCommand},
        history::RestorePoint,
    },
    documents::{DELETE_MARKER, SCRATCH},
    ids::{ObjectScope, VersionNumber},
    wire::v1::{self, bucket_change::Kind},
};
use pacsvault_ports::{
    peer::{ErrorCode, Freshness},
    trace_context::{Actor, TraceContext},
};
use pacsvault_testkit::TestCluster;

const LOCKED: &str = "pacs/@locked";
const PLAIN: &str = "pacs/@plain";
const EMPTY: &str = "idle/@empty";
const TEXT: &str = "text/plain";
const SECRET: &str = "a secret";
/// A time in the year 2096.
const FAR_FUTURE_MILLIS: u64 = 4_000_000_000_000;

/// The record and the object versions of each bucket. The `bool` is true for a current version.
pub type BucketSnapshot = Vec<(v1::BucketRecord, Vec<(CommittedVersion, bool)>)>;

/// An object to store in a bucket.
#[derive(Clone, Copy)]
struct TestObject<'a> {
    name: &'a str,
    media_type: &'static str,
    content: &'static str,
}

impl<'a> TestObject<'a> {
    fn text(name: &'a str, content: &'static str) -> Self {
        Self {
            name,
            media_type: TEXT,
            content,
        }
    }

    fn delete_marker(name: &'a str) -> Self {
        Self {
            name,
            media_type: DELETE_MARKER,
            content: "",
        }
    }
}

fn connect(cluster: &TestCluster, stem: &str) -> anyhow::Result<Client> {
    let _runtime_guard = cluster.runtime.enter();
    let file = |extension| cluster.processes.dir.join(stem).with_extension(extension);
    Ok(Client::connect(Config {
        cert: file("pem"),
        key: file("key"),
        ..cluster.gateway_client_config()?
    })?)
}

pub fn gateway_client(cluster: &TestCluster) -> anyhow::Result<Client> {
    connect(cluster, "outside/gateway-demo")
}

fn operator_client(cluster: &TestCluster) -> anyhow::Result<Client> {
    connect(cluster, "pki/operator-admin")
}

async fn update_bucket(client: &Client, bucket: &str, kind: Kind) -> anyhow::Result<()> {
    Ok(client
        .buckets()
        .update(&bucket.parse()?, kind)
        .await
        .map(drop)?)
}

fn version_name(name: &str, version: u32) -> v1::VersionName {
    v1::VersionName {
        name: name.to_owned(),
        version,
    }
}

fn version_update(target: v1::VersionName, kind: v1::update_version::Kind) -> Kind {
    Kind::UpdateVersion(v1::UpdateVersion {
        version: Some(target),
        kind: Some(kind),
        bypass_governance: false,
    })
}

/// Creates an access key and the test buckets. The buckets have settings, locks and delete markers,
/// which a restore would lose if it only wrote the objects again.
pub fn populate(cluster: &TestCluster) -> anyhow::Result<()> {
    let gateway = gateway_client(cluster)?;
    let operator = operator_client(cluster)?;
    let backup = connect(cluster, "pki/backup-nightly")?;
    let put = async |bucket: &str, object: TestObject<'_>, options| {
        let TestObject {
            name,
            media_type,
            content,
        } = object;
        let mut header = PutHeader::new(format!("{bucket}/{name}").parse()?, media_type);
        header.attributes.push(Attribute {
            tag: 0x0009_1001,
            value: format!("{:?}", gateway.env().now()),
        });
        header.bucket = Some(options);
        anyhow::Ok(gateway.coordinator().put(header, content.into()).await?)
    };
    cluster.runtime.block_on(async {
        let mut policy = operator
            .governance()
            .overview()
            .await?
            .policy
            .context("a policy")?;
        let roles = ["reader", "writer", "curator", "operator"]
            .map(str::to_owned)
            .to_vec();
        let subject = "gateway/demo".into();
        let tenant = "pacs".into();
        policy.grants.push(v1::Grant {
            subject,
            tenant,
            roles: roles[..3].to_vec(),
            unattended: true,
        });
        let grants = vec![v1::BucketGrant {
            bucket: "*".into(),
            roles,
        }];
        let encrypted_secret = operator
            .buckets()
            .encrypt_secret(&"pacs".parse()?, "AKID", SECRET)
            .await?;
        let name = "archive".into();
        let id = "AKID".into();
        let tenant = "pacs".into();
        policy.access_keys.push(v1::AccessKey {
            name,
            id,
            encrypted_secret,
            tenant,
            grants,
        });
        operator
            .governance()
            .execute(&[GovernanceCommand::SetPolicy(policy.try_into()?).into()])
            .await?;
        let visible_policy = gateway
            .call(v1::GetOverviewRequest {
                tenant: "main".into(),
                full_policy: false,
            })
            .await?
            .policy;
        ensure!(
            visible_policy.is_some_and(|policy| policy.access_keys.is_empty()),
            "a curator can see the access keys"
        );

        let cors = v1::BucketSetting {
            name: "cors".into(),
            value: "<CORSConfiguration/>".into(),
        };
        let upload = v1::UploadRecord {
            name: "big".into(),
            id: "7".repeat(32),
            ..Default::default()
        };
        for (bucket, kind) in [
            (EMPTY, Kind::Create(false)),
            (EMPTY, Kind::Versioning(v1::Versioning::Suspended.into())),
            (PLAIN, Kind::Create(false)),
            (LOCKED, Kind::Create(true)),
            (LOCKED, Kind::Setting(cors)),
            (LOCKED, Kind::BeginUpload(upload.clone())),
        ] {
            update_bucket(&operator, bucket, kind).await?;
        }
        let part = format!("{}00001", parts_prefix(&upload.id));
        put(
            LOCKED,
            TestObject {
                name: &part,
                media_type: SCRATCH,
                content: "part",
            },
            v1::PutOptions {
                upload: Some(upload),
                ..Default::default()
            },
        )
        .await?;
        let duplicate = TestObject::text("same", "equal");
        for object in [
            duplicate,
            duplicate,
            TestObject::text("held", "held"),
            TestObject::text("gone", "gone"),
            TestObject::delete_marker("gone"),
            TestObject::text("empty", ""),
            TestObject::delete_marker("empty"),
        ] {
            put(LOCKED, object, v1::PutOptions::default()).await?;
        }
        let first = put(
            PLAIN,
            TestObject::text("a/b", "first"),
            v1::PutOptions::default(),
        )
        .await?
        .committed;
        // A version that is deleted in the millisecond of its write never appears in the history.
        // The writes below replace `first`, so repeat an unrelated write until cluster time
        // advances.
        while put(PLAIN, duplicate, v1::PutOptions::default())
            .await?
            .committed
            .time
            == first.time
        {}
        for object in [
            TestObject::text("a/b", "second"),
            duplicate,
            duplicate,
            duplicate,
        ] {
            put(PLAIN, object, v1::PutOptions::default()).await?;
        }
        // A backup client may read a specific version that was deleted after the client listed it,
        // but may not otherwise read past state.
        let past_query = GetQuery {
            freshness: Freshness::AsOf(first.time),
            ..GetQuery::whole(first.key())
        };
        ensure!(
            backup.get(past_query.clone()).await.is_err(),
            "a backup client can read past state"
        );
        backup
            .get(GetQuery {
                version: Some(first.version),
                ..past_query
            })
            .await?;
        operator
            .governance()
            .execute(&[GovernanceCommand::Revert(
                first.key(),
                RestorePoint::Version(VersionNumber(1)),
            )
            .into()])
            .await?;

        let tags = gateway
            .coordinator()
            .keyring()?
            .encrypt_text(&first.commit.key.tenant, "ward=7")?;
        let retention = v1::RetainUntil {
            until_millis: FAR_FUTURE_MILLIS,
            compliance: false,
        };
        for kind in [
            version_update(
                version_name("held", 1),
                v1::update_version::Kind::LegalHold(true),
            ),
            version_update(
                version_name("held", 1),
                v1::update_version::Kind::Tags(tags),
            ),
            version_update(
                version_name("gone", 1),
                v1::update_version::Kind::Retention(retention),
            ),
            // This default retention does not apply to the existing versions, and a restore must
            // not add it to them.
            Kind::Lock(v1::ObjectLock {
                compliance: false,
                days: 1,
                years: 0,
            }),
        ] {
            update_bucket(&gateway, LOCKED, kind).await?;
        }
        Ok(())
    })
}

/// Returns the state of the buckets that is visible through S3.
pub fn snapshot(cluster: &TestCluster) -> anyhow::Result<BucketSnapshot> {
    let client = operator_client(cluster)?;
    let read_bucket = |bucket: &str| {
        let scope: ObjectScope = bucket.parse()?;
        let request = v1::ListObjectsRequest {
            scope: bucket.to_owned(),
            versions: true,
            ..Default::default()
        };
        let record = cluster
            .runtime
            .block_on(client.buckets().get(&scope))?
            .with_context(|| format!("{bucket} is missing"))?;
        let versions = cluster
            .runtime
            .block_on(client.buckets().list_objects(request))?
            .versions;
        Ok((
            record,
            versions
                .into_iter()
                .map(|entry| (entry.committed, entry.is_current))
                .collect(),
        ))
    };
    [LOCKED, PLAIN, EMPTY]
        .into_iter()
        .map(read_bucket)
        .collect()
}

/// Checks that the buckets are unchanged, that the access key exists but its secret cannot be
/// decrypted, and that the locks are enforced.
pub fn verify_restored(cluster: &TestCluster, before: &BucketSnapshot) -> anyhow::Result<()> {
    let comparable = |(committed, is_current): &(CommittedVersion, bool)| {
        let content = (
            committed.key(),
            committed.commit.media_type.clone(),
            committed.details.clone(),
        );
        (
            content,
            (
                committed.version,
                committed.time,
                committed.origin.clone(),
                committed.settings.clone(),
            ),
            *is_current,
        )
    };
    for (old, new) in before.iter().zip(&snapshot(cluster)?) {
        assert_eq!(old.0, new.0);
        assert_eq!(
            Vec::from_iter(old.1.iter().map(comparable)),
            Vec::from_iter(new.1.iter().map(comparable))
        );
    }
    let gateway = gateway_client(cluster)?;
    cluster.runtime.block_on(async {
        let access_key = gateway
            .call(v1::GetAccessKeyRequest { id: "AKID".into() })
            .await?;
        assert_eq!(
            gateway
                .coordinator()
                .keyring()?
                .decrypt_secret(
                    &access_key.tenant.parse()?,
                    &access_key.id,
                    &access_key.encrypted_secret
                )
                .ok(),
            None
        );
        for (name, code) in [
            ("held", ErrorCode::LegalHold),
            ("gone", ErrorCode::UnderRetention),
        ] {
            let delete_result = gateway
                .coordinator()
                .delete(format!("{LOCKED}/{name}").parse()?, None)
                .await;
            assert_eq!(delete_result.map_err(|error| error.code), Err(code));
        }
        Ok(())
    })
}

/// Releases the legal hold and deletes the locked bucket, both on behalf of the access key. First
/// checks that the gateway cannot release the hold on its own authority.
pub fn delete_locked_bucket(cluster: &TestCluster) -> anyhow::Result<()> {
    let gateway = gateway_client(cluster)?;
    let versions = snapshot(cluster)?.remove(0).1;
    let release = version_update(
        version_name("held", 1),
        v1::update_version::Kind::LegalHold(false),
    );
    ensure!(
        cluster
            .runtime
            .block_on(update_bucket(&gateway, LOCKED, release.clone()))
            .is_err(),
        "a gateway released a legal hold on its own authority"
    );
    let actor = Actor {
        client: "s3/archive".into(),
        ..Actor::default()
    };
    cluster.runtime.block_on(
        TraceContext::current()
            .with_actor(Some(actor))
            .attach(async {
                update_bucket(&gateway, LOCKED, release).await?;
                for (committed, _) in versions {
                    let name = committed.commit.key.object_name().context("an object")?;
                    update_bucket(
                        &gateway,
                        LOCKED,
                        Kind::Delete(version_name(name.as_str(), committed.version.0)),
                    )
                    .await?;
                }
                update_bucket(&gateway, LOCKED, Kind::Remove(true)).await
            }),
    )
}

/// Checks that the locked bucket was restored into the running cluster with its settings, its
/// current versions, and locks that are at least as strong as before.
pub fn verify_locked_bucket_restored(
    cluster: &TestCluster,
    before: &BucketSnapshot,
) -> anyhow::Result<()> {
    let (old, versions) = &before[0];
    let (new, restored) = snapshot(cluster)?.remove(0);
    assert_eq!(
        *old,
        v1::BucketRecord {
            created_millis: old.created_millis,
            ..new
        }
    );
    for (committed, is_current) in versions {
        let content = |version: &CommittedVersion| {
            (
                version.key(),
                version.digest(),
                version.commit.media_type.clone(),
            )
        };
        let retain_until_ms = |version: &CommittedVersion| {
            version
                .settings
                .retention
                .map(|retention| retention.until_millis)
        };
        let matches_original = |(new, is_current_now): &(CommittedVersion, bool)| {
            let locks_preserved = retain_until_ms(new) >= retain_until_ms(committed)
                && new.settings.legal_hold == committed.settings.legal_hold;
            content(new) == content(committed)
                && is_current_now >= is_current
                && locks_preserved
                && new.settings.tags == committed.settings.tags
        };
        ensure!(
            restored.iter().any(matches_original),
            "version {} of {} was not restored",
            committed.version,
            committed.key()
        );
    }
    Ok(())
}
