//! The buckets of `bare_restore.rs`, written as a gateway's S3 door does it, in the tenant `pacs`. The tenant `idle` has only an empty one.

use anyhow::{Context, ensure};
use pacsvault_client::{Client, Config};
use pacsvault_coordinator::{GetQuery, PutHeader};
use pacsvault_model::{
    catalog::{
        CommittedVersion,
        buckets::parts_prefix,
        command::{Attribute, Govern},
        history::Point,
    },
    documents::{DELETE_MARKER, SCRATCH},
    ids::{Extent, VersionNumber},
    wire::v1::{self, bucket_change::Kind},
};
use pacsvault_ports::{
    peer::{ErrorCode, Freshness},
    trail::{Actor, Trail},
};
use pacsvault_testkit::TestCluster;

const LOCKED: &str = "pacs/@locked";
const PLAIN: &str = "pacs/@plain";
const EMPTY: &str = "idle/@empty";
const TEXT: &str = "text/plain";
const SECRET: &str = "a secret";
/// In the year 2096.
const FAR_MILLIS: u64 = 4_000_000_000_000;

/// Each bucket with its versions, and whether they are current.
pub type Look = Vec<(v1::BucketRecord, Vec<(CommittedVersion, bool)>)>;

fn client(bed: &TestCluster, stem: &str) -> anyhow::Result<Client> {
    let (_inside, file) = (bed.runtime.enter(), |kind| bed.cluster.dir.join(stem).with_extension(kind));
    Ok(Client::connect(Config { cert: file("pem"), key: file("key"), ..bed.gateway()? })?)
}

fn gateway(bed: &TestCluster) -> anyhow::Result<Client> {
    client(bed, "outside/gateway-demo")
}

fn operator(bed: &TestCluster) -> anyhow::Result<Client> {
    client(bed, "pki/operator-admin")
}

async fn change(client: &Client, bucket: &str, kind: Kind) -> anyhow::Result<()> {
    Ok(client.buckets().update(&bucket.parse()?, kind).await.map(drop)?)
}

fn version(name: &str, version: u32) -> v1::VersionName {
    v1::VersionName { name: name.to_owned(), version }
}

fn amend(of: v1::VersionName, kind: v1::update_version::Kind) -> Kind {
    Kind::UpdateVersion(v1::UpdateVersion { version: Some(of), kind: Some(kind), bypass_governance: false })
}

/// A key pair, and buckets with all that a put alone cannot make again.
pub fn fill(bed: &TestCluster) -> anyhow::Result<()> {
    let (gateway, operator, backup) = (gateway(bed)?, operator(bed)?, client(bed, "pki/backup-nightly")?);
    let put = async |bucket: &str, (name, media_type, content): (&str, &str, &'static str), options| {
        let mut header = PutHeader::new(format!("{bucket}/{name}").parse()?, media_type);
        header.attributes.push(Attribute { tag: 0x0009_1001, value: format!("{:?}", gateway.env().now()) });
        header.bucket = Some(options);
        anyhow::Ok(gateway.coordinator().put(header, content.into()).await?)
    };
    bed.runtime.block_on(async {
        let mut policy = operator.governance().overview().await?.policy.context("a policy")?;
        let roles = ["reader", "writer", "curator", "operator"].map(str::to_owned).to_vec();
        let (to, tenant) = ("gateway/demo".into(), "pacs".into());
        policy.grants.push(v1::Grant { subject: to, tenant, roles: roles[..3].to_vec(), unattended: true });
        let (grants, encrypted_secret) = (
            vec![v1::BucketGrant { bucket: "*".into(), roles }],
            operator.buckets().encrypt_secret("AKID", SECRET).await?,
        );
        let (name, id, tenant) = ("archive".into(), "AKID".into(), "pacs".into());
        policy.access_keys.push(v1::AccessKey { name, id, encrypted_secret, tenant, grants });
        operator.governance().execute(&[Govern::SetPolicy(policy.try_into()?).into()]).await?;
        let own = gateway.call(v1::GetOverviewRequest { tenant: "main".into(), full_policy: false }).await?.policy;
        ensure!(own.is_some_and(|policy| policy.access_keys.is_empty()), "a curator is told the key pairs");

        let cors = v1::BucketSetting { name: "cors".into(), value: "<CORSConfiguration/>".into() };
        let upload = v1::UploadRecord { name: "big".into(), id: "7".repeat(32), ..Default::default() };
        for (bucket, kind) in [
            (EMPTY, Kind::Create(false)),
            (EMPTY, Kind::Versioning(v1::Versioning::Suspended.into())),
            (PLAIN, Kind::Create(false)),
            (LOCKED, Kind::Create(true)),
            (LOCKED, Kind::Setting(cors)),
            (LOCKED, Kind::BeginUpload(upload.clone())),
        ] {
            change(&operator, bucket, kind).await?;
        }
        let part = format!("{}00001", parts_prefix(&upload.id));
        put(LOCKED, (&part, SCRATCH, "part"), v1::PutOptions { upload: Some(upload), ..Default::default() }).await?;
        let (same, marker) = (("same", TEXT, "equal"), |name| (name, DELETE_MARKER, ""));
        for one in [
            same,
            same,
            ("held", TEXT, "held"),
            ("gone", TEXT, "gone"),
            marker("gone"),
            ("empty", TEXT, ""),
            marker("empty"),
        ] {
            put(LOCKED, one, v1::PutOptions::default()).await?;
        }
        let first = put(PLAIN, ("a/b", TEXT, "first"), v1::PutOptions::default()).await?.sealed;
        // What is deleted in the millisecond of its write has no past.
        while put(PLAIN, same, v1::PutOptions::default()).await?.sealed.time == first.time {}
        for one in [("a/b", TEXT, "second"), same, same, same] {
            put(PLAIN, one, v1::PutOptions::default()).await?;
        }
        // A backup gets what was deleted after it had listed it, and nothing else of the past.
        let then = GetQuery { freshness: Freshness::AsOf(first.time), ..GetQuery::whole(first.key()) };
        ensure!(backup.get(then.clone()).await.is_err(), "a backup reads the past");
        backup.get(GetQuery { version: Some(first.version), ..then }).await?;
        operator.governance().execute(&[Govern::Revert(first.key(), Point::Version(VersionNumber(1))).into()]).await?;

        let tags = gateway.coordinator().keyring()?.seal_text(&first.commit.key.tenant, "ward=7");
        let retention = v1::RetainUntil { until_millis: FAR_MILLIS, compliance: false };
        for kind in [
            amend(version("held", 1), v1::update_version::Kind::LegalHold(true)),
            amend(version("held", 1), v1::update_version::Kind::Tags(tags)),
            amend(version("gone", 1), v1::update_version::Kind::Retention(retention)),
            // What is there has no such retention, and must not get it by coming back.
            Kind::Lock(v1::ObjectLock { compliance: false, days: 1, years: 0 }),
        ] {
            change(&gateway, LOCKED, kind).await?;
        }
        Ok(())
    })
}

/// All that S3 can see of them.
pub fn look(bed: &TestCluster) -> anyhow::Result<Look> {
    let client = operator(bed)?;
    let one = |bucket: &str| {
        let extent: Extent = bucket.parse()?;
        let asked = v1::ListObjectsRequest { scope: bucket.to_owned(), versions: true, ..Default::default() };
        let record =
            bed.runtime.block_on(client.buckets().get(&extent))?.with_context(|| format!("{bucket} is missing"))?;
        let versions = bed.runtime.block_on(client.buckets().list_objects(asked))?.versions;
        Ok((record, versions.into_iter().map(|one| (one.stored, one.is_current)).collect()))
    };
    [LOCKED, PLAIN, EMPTY].into_iter().map(one).collect()
}

/// All is as it was, the key pair lacks only its secret, and the locks hold.
pub fn compare(bed: &TestCluster, before: &Look) -> anyhow::Result<()> {
    let told = |(it, is_current): &(CommittedVersion, bool)| {
        let content = (it.key(), it.commit.media_type.clone(), it.details.clone());
        (content, (it.version, it.time, it.origin.clone(), it.settings.clone()), *is_current)
    };
    for (old, new) in before.iter().zip(&look(bed)?) {
        assert_eq!(old.0, new.0);
        assert_eq!(Vec::from_iter(old.1.iter().map(told)), Vec::from_iter(new.1.iter().map(told)));
    }
    let gateway = gateway(bed)?;
    bed.runtime.block_on(async {
        let pair = gateway.call(v1::GetAccessKeyRequest { id: "AKID".into() }).await?;
        assert_eq!(gateway.coordinator().keyring()?.open_secret(&pair.id, &pair.encrypted_secret), None);
        for (name, code) in [("held", ErrorCode::LegalHold), ("gone", ErrorCode::UnderRetention)] {
            let deleted = gateway.coordinator().delete(format!("{LOCKED}/{name}").parse()?, None).await;
            assert_eq!(deleted.map_err(|fault| fault.code), Err(code));
        }
        Ok(())
    })
}

/// The key pair lifts the locks, which its gateway alone may not, and deletes the bucket.
pub fn lose_one(bed: &TestCluster) -> anyhow::Result<()> {
    let (gateway, versions) = (gateway(bed)?, look(bed)?.remove(0).1);
    let release = amend(version("held", 1), v1::update_version::Kind::LegalHold(false));
    ensure!(bed.runtime.block_on(change(&gateway, LOCKED, release.clone())).is_err(), "a gateway releases a hold");
    let actor = Actor { door: "s3/archive".into(), ..Actor::default() };
    bed.runtime.block_on(Trail::current().acting(Some(actor)).follow(async {
        change(&gateway, LOCKED, release).await?;
        for (it, _) in versions {
            let name = it.commit.key.object().context("an object")?;
            change(&gateway, LOCKED, Kind::Delete(version(name.as_str(), it.version.0))).await?;
        }
        change(&gateway, LOCKED, Kind::Remove(true)).await
    }))
}

/// That bucket is back in a cluster that is in use: with its settings, what was current, and no weaker locks.
pub fn compare_one(bed: &TestCluster, before: &Look) -> anyhow::Result<()> {
    let ((old, versions), (new, back)) = (&before[0], look(bed)?.remove(0));
    assert_eq!(*old, v1::BucketRecord { created_millis: old.created_millis, ..new });
    for (it, is_current) in versions {
        let content = |it: &CommittedVersion| (it.key(), it.digest(), it.commit.media_type.clone());
        let until = |it: &CommittedVersion| it.settings.retention.map(|retention| retention.until_millis);
        let is_it = |(new, is_now): &(CommittedVersion, bool)| {
            let is_kept = until(new) >= until(it) && new.settings.legal_hold == it.settings.legal_hold;
            content(new) == content(it) && is_now >= is_current && is_kept && new.settings.tags == it.settings.tags
        };
        ensure!(back.iter().any(is_it), "version {} of {} is not back", it.version, it.key());
    }
    Ok(())
}
