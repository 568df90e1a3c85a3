//! Attacks on the separation of tenants by keys and shards, and on the wrapped keys in the catalog.

use std::{fs, process::Command as Process, time::Duration};

use anyhow::{Context, bail, ensure};
use bytes::Bytes;
use pacsvault_client::{Client, Config};
use pacsvault_harness::output;
use pacsvault_keys::{KeyringFile, RootKey, signature::Statement};
use pacsvault_model::{
    catalog::{
        Command, CommitRecord, Outcome,
        command::{GovernanceCommand, Rewrap, WrappedItem},
        query::OutdatedItem,
    },
    ids::{ObjectKey, ObjectScope, ShardIndex, StripeIndex, VolumeId, WriteId},
    origin::{Origin, Principal, RequestId},
    shard::{Label, ShardHeader, ShardId, build_headers},
    site_cache::CACHE_VOLUME,
    wire::{Proposal, v1},
};
use pacsvault_ports::peer::{
    Call, ErrorCode, GetShard, ListCachedShards, OfferShards, PeerExt, PutShard, ReportStudyUse,
    RequestError, ShardData, Target,
};
use pacsvault_runtime::wall_now;
use pacsvault_testkit::{
    Operator, TestCluster, WAIT_TIMEOUT, assertions::ensure_contains, cluster::load_credentials,
};
use pacsvault_transport::TonicPeer;

const TMP: &str = env!("CARGO_TARGET_TMPDIR");
const CALL_TIMEOUT: Duration = Duration::from_secs(20);
const CONTENT: &str = "the content of a document";
const STUDY: &str = "1.2.3";
/// The node that has no keyring in the test of forged keys.
const KEYLESS_NODE: &str = "c1";

/// Runs the CLI in the cluster directory. The arguments are separated by spaces.
fn run(cluster: &TestCluster, mut command: Process, arguments: &str) -> anyhow::Result<String> {
    output(
        command
            .current_dir(&cluster.processes.dir)
            .args(arguments.split(' ')),
    )
}

fn admin(cluster: &TestCluster, arguments: &str) -> anyhow::Result<String> {
    run(cluster, cluster.processes.admin(), arguments)
}

/// Runs the CLI with the certificate of a gateway that can access only the tenant `main`.
fn gateway(cluster: &TestCluster, arguments: &str) -> anyhow::Result<String> {
    run(cluster, cluster.processes.client(), arguments)
}

fn ensure_fails(result: anyhow::Result<String>, fragments: &[&str]) -> anyhow::Result<()> {
    match result {
        Ok(text) => bail!("the command succeeded: {text}"),
        Err(error) => ensure_contains(&format!("{error:#}"), fragments),
    }
}

fn prepare() -> anyhow::Result<TestCluster> {
    let cluster = TestCluster::prepare(TMP, 3, 1)?;
    fs::write(cluster.processes.dir.join("document"), CONTENT)?;
    Ok(cluster)
}

fn start(cluster: &mut TestCluster) -> anyhow::Result<()> {
    cluster.processes.start(|_| true)?;
    cluster.initialize()
}

fn put_arguments(name: &str) -> String {
    format!("object put document --study {STUDY} --name {name}")
}

/// Checks that the gateway reads the original content of a document with the given keyring.
fn ensure_readable(cluster: &TestCluster, name: &str, keyring: &str) -> anyhow::Result<()> {
    let out = tempfile::tempdir()?;
    let path = out.path().join("copy");
    let get = format!("object get main/{STUDY}/@/{name} --keyring {keyring} --out");
    gateway(cluster, &format!("{get} {}", path.display()))?;
    ensure!(fs::read_to_string(path)? == CONTENT, "the content differs");
    Ok(())
}

/// Returns the record of a document, which an operator can look up in any tenant.
fn commit_record(cluster: &TestCluster, tenant: &str, name: &str) -> anyhow::Result<CommitRecord> {
    let pki = cluster.processes.pki_dir();
    let config = Config {
        cert: pki.join("operator-admin.pem"),
        key: pki.join("operator-admin.key"),
        ..cluster.gateway_client_config()?
    };
    let key: ObjectKey = format!("{tenant}/{STUDY}/@/{name}").parse()?;
    cluster
        .runtime
        .block_on(async { Ok(Client::connect(config)?.lookup(&key, None).await?.commit) })
}

/// Sends requests directly to chosen nodes, as a modified client would.
struct Attacker<'a> {
    cluster: &'a TestCluster,
    peer: TonicPeer,
}

impl<'a> Attacker<'a> {
    fn new(cluster: &'a TestCluster, certificate: &str) -> anyhow::Result<Self> {
        let pki = cluster.processes.pki_dir();
        let credentials = load_credentials(&pki, certificate)?;
        let _runtime = cluster.runtime.enter();
        Ok(Self {
            cluster,
            peer: TonicPeer::new(credentials),
        })
    }

    fn call<C: Call>(&self, node: &str, call: C) -> Result<C::Reply, RequestError> {
        let target = Target {
            address: self.cluster.node(node).address.clone(),
            name: None,
        };
        let response = async { self.peer.invoke(&target, call, CALL_TIMEOUT).await };
        self.cluster.runtime.block_on(response)
    }

    /// Sends a request to the node that has `volume`.
    fn call_volume<C: Call>(
        &self,
        volume: VolumeId,
        call: C,
    ) -> anyhow::Result<Result<C::Reply, RequestError>> {
        let layout = self.cluster.layout()?;
        let node = layout.node_of(volume).context("the volume is unknown")?;
        Ok(self.call(node.name.as_str(), call))
    }
}

/// Returns a request for the first shard of a version.
fn get_first_shard(commit: &CommitRecord) -> GetShard {
    GetShard {
        volume: commit.stripes[0].placement[0],
        id: ShardId {
            write_id: commit.write_id,
            stripe: StripeIndex(0),
            shard: ShardIndex(0),
        },
        offset_bytes: 0,
        len_bytes: 1 << 20,
        background: false,
        relay: false,
        permit: Bytes::new(),
    }
}

/// Returns a well-formed first shard for the write `write_id`, with junk content and a label that
/// names `key`.
fn forge_shard(like: &CommitRecord, write_id: WriteId, key: &ObjectKey) -> (ShardHeader, Bytes) {
    let stripe_bytes = like.stripes[0].stripe_bytes;
    let length = usize::try_from(like.code.shard_bytes(stripe_bytes)).expect("a small shard");
    let junk = Bytes::from(vec![0x55; length]);
    let label = Label {
        key: key.clone(),
        salt: [0; 16],
        object: None,
    };
    let (_, mut headers) = build_headers(
        write_id,
        StripeIndex(0),
        like.code,
        stripe_bytes,
        &label.encode(),
        &vec![junk.clone(); like.code.total()],
    );
    (headers.remove(0), junk)
}

/// A gateway has obtained the receipt of another tenant's object, and thus its shard IDs. It tries
/// to fetch a shard, to store shards in that tenant's name, and to plant junk under the IDs of
/// committed shards on a volume that repair might need.
#[test]
fn gateway_cannot_access_shards_of_another_tenant() -> anyhow::Result<()> {
    let mut cluster = prepare()?;
    start(&mut cluster)?;
    cluster.run(|cluster| {
        admin(cluster, &put_arguments("own"))?;
        admin(cluster, &(put_arguments("foreign") + " --tenant clinic"))?;
        let own = commit_record(cluster, "main", "own")?;
        let foreign = commit_record(cluster, "clinic", "foreign")?;
        let attacker = Attacker::new(cluster, "gateway-demo")?;

        let get = get_first_shard(&own);
        let own_shard = attacker.call_volume(get.volume, get)??;
        let get = get_first_shard(&foreign);
        let error = attacker.call_volume(get.volume, get)?.err();
        let code = error.map(|error| error.code);
        ensure!(code == Some(ErrorCode::PermissionDenied), "read: {code:?}");

        // Returns the error code for a shard that is sent to a volume which does not have it.
        let put_elsewhere = |like: &CommitRecord, (header, data): (ShardHeader, Bytes)| {
            let placement = &like.stripes[0].placement;
            let other = placement.iter().find(|volume| **volume != placement[0]);
            let volume = *other.context("the stripe has only one volume")?;
            let put = PutShard {
                volume,
                header,
                data,
                repair: false,
                background: false,
            };
            let result = attacker.call_volume(volume, Box::new(put))?;
            anyhow::Ok(result.err().map(|error| error.code))
        };
        let mut unused_id = own.write_id;
        unused_id.0[15] ^= 1;
        let attempts = [
            ("foreign label", &own, unused_id, &foreign.key),
            ("foreign ID", &foreign, foreign.write_id, &own.key),
            ("different bytes", &own, own.write_id, &own.key),
        ];
        for (name, like, write_id, key) in attempts {
            let code = put_elsewhere(like, forge_shard(like, write_id, key))?;
            ensure!(
                code == Some(ErrorCode::PermissionDenied),
                "{name}: {code:?}"
            );
        }
        let late_shard = PutShard {
            volume: own.stripes[0].placement[0],
            header: own_shard.header.clone(),
            data: own_shard.data.clone(),
            repair: false,
            background: false,
        };
        let operator = Attacker::new(cluster, "operator-admin")?;
        let result = operator.call_volume(late_shard.volume, Box::new(late_shard))?;
        ensure!(
            result.is_err_and(|error| error.message.contains("disaster recovery")),
            "an operator must not write shards to a cluster that is in use"
        );
        let code = put_elsewhere(&own, (own_shard.header, own_shard.data))?;
        ensure!(code.is_none(), "a late shard was rejected: {code:?}");

        cluster.wait_until(WAIT_TIMEOUT, "the denials to be audited", || {
            let log = admin(cluster, "security audit show --tenant clinic --json")?;
            Ok(["read-shard", "write-shard"].iter().all(|action| {
                log.lines()
                    .any(|line| line.contains(action) && line.contains("gateway/demo"))
            }))
        })
    })
}

/// A gateway tries to plant junk in a site cache, and to use the cache for another tenant.
#[test]
fn gateway_cannot_misuse_site_cache() -> anyhow::Result<()> {
    let mut cluster = prepare()?;
    cluster
        .processes
        .append_config("[site_cache]\nsize = \"64MiB\"\n")?;
    start(&mut cluster)?;
    cluster.run(|cluster| {
        admin(cluster, &put_arguments("own"))?;
        admin(cluster, &(put_arguments("foreign") + " --tenant clinic"))?;
        let own = commit_record(cluster, "main", "own")?;
        let foreign = commit_record(cluster, "clinic", "foreign")?;
        let attacker = Attacker::new(cluster, "gateway-demo")?;
        let layout = cluster.layout()?;
        // Returns a node that needs the first shard of a version in its cache.
        let node_for = |commit: &CommitRecord| {
            let holder = layout.node_of(commit.stripes[0].placement[0]);
            let other = layout.nodes.values().find(|node| Some(*node) != holder);
            other.context("the cluster has only one node")
        };
        let get_cached = |commit: &CommitRecord| GetShard {
            volume: CACHE_VOLUME,
            ..get_first_shard(commit)
        };

        let node = node_for(&own)?.name.as_str();
        let (header, data) = forge_shard(&own, own.write_id, &own.key);
        let junk = ShardData {
            header,
            offset_bytes: 0,
            data,
        };
        let get = get_first_shard(&own);
        let genuine = *attacker.call_volume(get.volume, get)??;
        let mut relabeled = genuine.clone();
        relabeled.header.label = forge_shard(&own, own.write_id, &foreign.key).0.label;
        let offer = OfferShards {
            study: ObjectScope::containing(&own.key),
            shards: vec![junk, relabeled],
        };
        // The node ignores the offer until its replica has the write.
        cluster.wait_until(WAIT_TIMEOUT, "the genuine shard to be cached", || {
            attacker.call(node, offer.clone())?;
            Ok(attacker.call(node, get_cached(&own))?.data == genuine.data)
        })?;

        let node = node_for(&foreign)?;
        admin(
            cluster,
            &format!(
                "storage cache warm {STUDY} --tenant clinic --wait --in-site {}",
                node.site
            ),
        )?;
        let node = node.name.as_str();
        let study = ObjectScope::containing(&foreign.key);
        let list = ListCachedShards {
            study: study.clone(),
        };
        let report = ReportStudyUse {
            study: study.clone(),
            stored: true,
            hits: 0,
            misses: 0,
        };
        let codes = [
            attacker.call(node, get_cached(&foreign)).err(),
            attacker.call(node, list).err(),
            attacker.call(node, report).err(),
            attacker.call(node, OfferShards { study, ..offer }).err(),
        ]
        .map(|error| error.map(|error| error.code));
        ensure!(codes == [Some(ErrorCode::PermissionDenied); 4], "{codes:?}");
        Ok(())
    })
}

/// Proposes `rewrap` to one node in the name of `principal`.
fn propose(
    attacker: &Attacker<'_>,
    node: &str,
    principal: Principal,
    rewrap: &Rewrap,
) -> Result<Vec<Outcome>, RequestError> {
    let origin = Origin::new(principal, RequestId::new(0));
    let command = Command::Rewrap(rewrap.clone());
    attacker.call(node, Proposal::new(origin, [command]))
}

/// An operator or a node makes a voter without keys the leader, and then proposes to replace the
/// wrapped key of a held object with zeros. The attack is repeated with a leader that has the keys.
#[test]
fn forged_rewrap_cannot_make_held_object_unreadable() -> anyhow::Result<()> {
    let mut cluster = prepare()?;
    let dir = cluster.processes.dir.clone();
    fs::copy(dir.join("pki/keyring.toml"), dir.join("old.toml"))?;
    admin(&cluster, "security key rotate")?;
    cluster.processes.node_mut(KEYLESS_NODE).without_keys = true;
    start(&mut cluster)?;
    cluster.run(|cluster| {
        gateway(cluster, &(put_arguments("held") + " --keyring old.toml"))?;
        admin(
            cluster,
            &format!("retention hold place case-1 {STUDY} --reason case"),
        )?;
        let commit = commit_record(cluster, "main", "held")?;
        let before = commit.encryption.key.clone();
        let forged = Rewrap {
            item: WrappedItem::Key(commit.write_id),
            after: [&[0, 0, 0, 2][..], &vec![0; before.len() - 4]]
                .concat()
                .into(),
            before: before.clone(),
        };
        let operator = Attacker::new(cluster, "operator-admin")?;
        let operator_name = Principal::Operator("admin".to_owned());
        let node = Attacker::new(cluster, "node-b1")?;
        let node_name = Principal::Node("b1".parse()?);

        for (leader, expected_error) in [
            (KEYLESS_NODE, "transfer-leader"),
            ("a1", "not the original"),
        ] {
            // The cluster may choose another leader at any time, so the attack is repeated until it
            // has reached the intended one.
            cluster.wait_until(WAIT_TIMEOUT, "the leader to reject the forged key", || {
                admin(cluster, &format!("cluster transfer-leader {leader}"))?;
                let mut is_rejected_by_leader = false;
                for target in ["a1", "b1", KEYLESS_NODE] {
                    let from_operator = propose(&operator, target, operator_name.clone(), &forged);
                    assert!(from_operator.is_err(), "{target}: {from_operator:?}");
                    let result = propose(&node, target, node_name.clone(), &forged);
                    let error = result.expect_err("the forged key must not enter the log");
                    is_rejected_by_leader |= error.message.contains(expected_error);
                }
                Ok(is_rejected_by_leader)
            })?;
            ensure_readable(cluster, "held", "pki/keyring.toml")?;
        }

        // The catalog rejects the correct value only if the leader has already stored it.
        let outdated = OutdatedItem {
            item: forged.item.clone(),
            content: Some((commit.key, commit.encryption.write_id)),
            encrypted: before,
        };
        let mut keyring = KeyringFile::load(&dir.join("pki/keyring.toml"))?.keyring;
        keyring.activated = 2;
        let after = keyring.rewrap(&outdated)?;
        let correct = Rewrap {
            after: after.context("the key is not outdated")?,
            ..forged
        };
        let error = propose(&operator, "a1", operator_name, &correct)
            .expect_err("an operator must not rewrap keys");
        ensure!(error.code == ErrorCode::PermissionDenied, "{error}");
        cluster.wait_until(WAIT_TIMEOUT, "the correct key to be stored", || {
            admin(cluster, "cluster transfer-leader a1")?;
            propose(&node, "a1", node_name.clone(), &correct)?;
            Ok(commit_record(cluster, "main", "held")?.encryption.key == correct.after)
        })?;
        ensure_readable(cluster, "held", "pki/keyring.toml")
    })
}

/// An operator fences every volume, so that the cluster treats all shards as lost, and then tries
/// to remove the nodes that store them.
#[test]
fn fencing_every_volume_leaves_objects_readable() -> anyhow::Result<()> {
    let mut cluster = prepare()?;
    start(&mut cluster)?;
    cluster.run(|cluster| {
        gateway(cluster, &put_arguments("kept"))?;
        let layout = cluster.layout()?;
        for volume in layout.volumes.keys() {
            admin(
                cluster,
                &format!("node volume fence {volume} --yes --force"),
            )?;
        }
        let operator = Attacker::new(cluster, "operator-admin")?;
        // Repair may have emptied the first volume before the others were fenced, so the
        // placement is read only now.
        let placement = &commit_record(cluster, "main", "kept")?.stripes[0].placement;
        for volume in placement {
            let node = layout.volumes[volume].node;
            let removal = Command::ForceRemoveNode { node };
            let origin = Origin::new(Principal::Operator("admin".to_owned()), RequestId::new(0));
            let (_, leader) = cluster.leader()?;
            let outcomes = operator.call(&leader, Proposal::new(origin, [removal]))?;
            ensure!(
                matches!(outcomes[..], [Outcome::Rejected(_)]),
                "node {node} was removed although it stores a shard"
            );
        }
        ensure_readable(cluster, "kept", "pki/keyring.toml")
    })
}

/// A gateway with a restricted keyring goes through a rotation. Retiring the old generation must
/// not break an access key, and a gateway that missed the rotation must not acknowledge objects
/// that no other process can read.
#[test]
fn rotation_with_restricted_keyrings_leaves_nothing_unreadable() -> anyhow::Result<()> {
    let mut cluster = prepare()?;
    admin(&cluster, "security key restrict main --out old.toml")?;
    admin(&cluster, "security key rotate")?;
    admin(&cluster, "security key restrict main --out new.toml")?;
    ensure_fails(
        admin(
            &cluster,
            "security key restrict main --out pki/keyring.toml",
        ),
        &["not a restricted keyring"],
    )?;
    start(&mut cluster)?;
    cluster.run(|cluster| {
        gateway(cluster, &(put_arguments("early") + " --keyring old.toml"))?;
        ensure_fails(
            gateway(
                cluster,
                &(put_arguments("x") + " --keyring new.toml --tenant clinic"),
            ),
            &["clinic"],
        )?;
        admin(cluster, "access key create viewer --keyring old.toml")?;
        cluster.wait_until(WAIT_TIMEOUT, "the leader to rewrap the keys", || {
            ensure_fails(
                admin(cluster, "security key retire"),
                &["viewer", "access key rotate"],
            )?;
            Ok(true)
        })?;
        admin(cluster, "access key rotate viewer")?;
        ensure_contains(&admin(cluster, "security key retire")?, &["Retired"])?;

        // A restart is faster than waiting for the nodes to reload the keyring.
        cluster.processes.kill(|_| true)?;
        cluster.processes.start(|_| true)?;
        cluster.wait_until_ready(WAIT_TIMEOUT)?;
        admin(cluster, "security key restrict main --out new.toml")?;
        ensure_readable(cluster, "early", "new.toml")?;
        ensure_fails(
            gateway(cluster, &(put_arguments("late") + " --keyring old.toml")),
            &["PV-KEYS-UNAVAILABLE", "retired"],
        )?;

        // A client does not use a generation that the nodes have not received.
        let dir = cluster.processes.dir.clone();
        fs::create_dir(dir.join("next"))?;
        for file in ["keyring.toml", "recovery.key"] {
            fs::copy(dir.join("pki").join(file), dir.join("next").join(file))?;
        }
        admin(cluster, "security key rotate --keyring next/keyring.toml")?;
        let put = |name| put_arguments(name) + " --keyring next/keyring.toml";
        gateway(cluster, &put("before"))?;
        ensure_readable(cluster, "before", "new.toml")?;

        // It does once they have the keyring. The status reports if they lose it again.
        fs::copy(dir.join("pki/keyring.toml"), dir.join("previous.toml"))?;
        cluster.restart_with_keyring("next/keyring.toml")?;
        cluster.wait_until(WAIT_TIMEOUT, "the activation", || {
            Ok(cluster.layout()?.key_generation == 3)
        })?;
        gateway(cluster, &put("after"))?;
        cluster.restart_with_keyring("previous.toml")?;
        cluster.wait_until(WAIT_TIMEOUT, "a warning about the missing keys", || {
            let warnings = cluster.node_status("a1")?.warnings;
            Ok(warnings
                .iter()
                .any(|warning| warning.message.contains("lacks key generations [3]")))
        })
    })
}

const RESET: &str = "access policy reset --admin operator/admin";

/// Waits until the leader has pinned the root key, without which a reset fails.
fn wait_for_pin(cluster: &TestCluster) -> anyhow::Result<()> {
    cluster.wait_until(WAIT_TIMEOUT, "the root key to be pinned", || {
        admin(cluster, &format!("{RESET} pki/recovery.key")).map(|_| true)
    })
}

/// An attacker blocks the only administrator, and then tries to misuse the reset.
#[test]
fn recovery_shares_end_a_lockout() -> anyhow::Result<()> {
    let mut cluster = prepare()?;
    admin(&cluster, "security pki issue pki --role operator thief")?;
    admin(
        &cluster,
        "security key export --shares 2 --threshold 2 --out parts",
    )?;
    start(&mut cluster)?;
    cluster.run(|cluster| {
        wait_for_pin(cluster)?;
        admin(cluster, "access grant operator/thief access-admin --all-tenants --unattended")?;
        let block = "access block operator/admin --cert pki/operator-thief.pem --key pki/operator-thief.key";
        admin(cluster, block)?;
        ensure_fails(admin(cluster, "access policy show"), &["blocked"])?;

        let root = RootKey::load(&cluster.processes.pki_dir().join("recovery.key"))?;
        let id = load_credentials(&cluster.processes.pki_dir(), "operator-admin")?.cluster();
        let sign = |key: &RootKey, age_ms: u64| {
            let mut reset = v1::ResetPolicy {
                administrators: vec!["operator/thief".into()],
                signed_millis: wall_now().0 - age_ms,
                ..Default::default()
            };
            reset.signature = key.sign(&Statement::policy_reset(id, &reset)).into();
            reset
        };
        let submit = |sender: &str, target: &str, reset| {
            let origin = Origin::new(sender.parse()?, RequestId::new(0));
            let proposal = Proposal::new(origin, [GovernanceCommand::ResetPolicy(reset).into()]);
            let outcomes = Attacker::new(cluster, &sender.replace('/', "-"))?.call(target, proposal)?;
            anyhow::Ok(format!("{outcomes:?}"))
        };
        let mut redirected = sign(&root, 0);
        redirected.administrators.push("operator/other".into());
        let mut renewed = sign(&root, 3_600_000);
        renewed.signed_millis = wall_now().0;
        for (reset, expected) in [
            (sign(&RootKey::generate(), 0), "not signed"),
            (redirected, "not signed"),
            (renewed, "not signed"),
            (sign(&root, 3_600_000), "expired"),
        ] {
            for sender in ["operator/thief", "node/b1"] {
                ensure_fails(submit(sender, "a1", reset.clone()), &[expected])?;
            }
        }
        // A blocked certificate cannot discover the leader, so every node must accept a reset.
        for target in ["a1", "b1", "c1"] {
            ensure_contains(&submit("operator/admin", target, sign(&root, 0))?, &["Done"])?;
        }

        admin(cluster, &format!("{RESET} parts/share-1.txt parts/share-2.txt"))?;
        ensure_fails(admin(cluster, block), &["access-admin"])?;
        ensure_contains(&admin(cluster, "security audit show --action reset-policy")?, &["operator/admin"])
    })
}

/// The keyring is replaced by one that is valid in itself, but has the attacker's root key.
#[test]
fn node_ignores_keyring_of_another_root_key() -> anyhow::Result<()> {
    let mut cluster = prepare()?;
    let dir = cluster.processes.dir.clone();
    fs::create_dir(dir.join("forged"))?;
    fs::copy(dir.join("pki/ca.pem"), dir.join("forged/ca.pem"))?;
    fs::write(dir.join("forged/root"), "7".repeat(64))?;
    admin(
        &cluster,
        "security key import forged/root --keyring forged/keyring.toml",
    )?;
    start(&mut cluster)?;
    cluster.run(|cluster| {
        wait_for_pin(cluster)?;
        cluster.restart_with_keyring("forged/keyring.toml")?;
        cluster.wait_until(WAIT_TIMEOUT, "a warning about the keyring", || {
            let warnings = cluster.node_status("a1")?.warnings;
            Ok(warnings.iter().any(|warning| {
                warning
                    .message
                    .contains("not signed by this cluster's root key")
            }))
        })
    })
}
