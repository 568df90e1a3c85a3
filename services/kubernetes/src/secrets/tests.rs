use std::{fs, net::TcpListener};

use pacsvault_admin::kubernetes::{Entries, OBJECT_STORE_KEY_ENTRY};
use pacsvault_keys::{Keyring, RootKey, object_store::ObjectStoreKey};
use pacsvault_runtime::wall_now;
use pacsvault_security::Credentials;
use pacsvault_security::pki::HostAuthority;
use serde_json::json;

use super::*;
use crate::{Config, api::fake::FakeApi};

const CONFIG: &str = r#"
    revision = "1"
    sites = [{name = "a", nodes = 2, gateway = true}, {name = "w", nodes = 1, witness = true},
             {name = "cloud", nodes = 1, object_store = true}]
    secrets = {generate_keys = true, gateway_tenants = ["main"]}
"#;
/// The cluster has retired only the first key generation.
const OLDEST_GENERATION: u32 = 2;
const GATEWAY_SECRET: &str = "pacsvault-gateway-a";

async fn reconcile_with(api: &FakeApi, config: &str, now: WallMillis) -> Result<(), Error> {
    let config = Config::parse(config)?;
    let secrets = Secrets {
        sites: &config.sites,
        endpoints: &[],
        settings: config.secrets.as_ref().expect("the table is present"),
    };
    secrets
        .reconcile(api, async { Some(OLDEST_GENERATION) }, now)
        .await
}

async fn reconcile(api: &FakeApi, config: &str) -> Result<(), Error> {
    reconcile_with(api, config, wall_now()).await
}

async fn install() -> FakeApi {
    let api = FakeApi::default();
    reconcile(&api, CONFIG)
        .await
        .expect("the namespace is empty");
    api
}

async fn load(api: &FakeApi, name: &str) -> Secret {
    let secret = Secret::load(api, name).await.expect("the Secret is valid");
    secret.expect("the Secret exists")
}

async fn replace_keys(api: &FakeApi, entries: &Entries) -> Result<(), Error> {
    let mut source = load(api, KEYS_SECRET).await;
    source.entries.clone_from(entries);
    source.save(api).await?;
    reconcile(api, CONFIG).await
}

async fn assert_consistent(api: &FakeApi) -> Result<(), Error> {
    let keys = ClusterKeys::open(&load(api, KEYS_SECRET).await)?;
    let pem = load(api, NODES_SECRET).await.entries[HOST_CA_FILE].clone();
    assert!(HostAuthority { pem }.is_certified_by(keys.authority.certificate_pem(), wall_now()));
    for (name, identity) in [
        (OPERATOR_SECRET, "pacsvault"),
        ("pacsvault-evictor", "evictor"),
        (GATEWAY_SECRET, "pacsvault-a"),
    ] {
        let entries = load(api, name).await.entries;
        let ca = keys.authority.certificate_pem();
        let credentials = Credentials::from_pem(
            ca,
            &entries[CERTIFICATE_ENTRY],
            &entries[KEY_ENTRY],
            wall_now(),
        )?;
        assert_eq!(credentials.identity().name, identity);
    }
    let restricted = keys
        .keyring
        .restrict_to(&["main".parse().expect("a valid name")])?;
    assert_eq!(read_keyring(&load(api, NODES_SECRET).await)?, keys.keyring);
    assert_eq!(read_keyring(&load(api, GATEWAY_SECRET).await)?, restricted);
    Ok(())
}

#[tokio::test]
async fn installation_resumes_after_a_crash_at_any_write() -> Result<(), Error> {
    let total_writes = install().await.writes.get();
    for writes in 0..total_writes {
        let api = FakeApi::default();
        api.writes_max.set(Some(writes));
        assert!(reconcile(&api, CONFIG).await.is_err());
        api.writes_max.set(Some(total_writes));
        reconcile(&api, CONFIG).await?;
        assert_consistent(&api).await?;
    }
    Ok(())
}

#[tokio::test]
async fn overlapping_controllers_create_one_set_of_keys() -> Result<(), Error> {
    let total_writes = install().await.writes.get();
    for head_start in 0..14 {
        let api = FakeApi::default();
        let late = async {
            for _ in 0..head_start {
                tokio::task::yield_now().await;
            }
            reconcile(&api, CONFIG).await
        };
        let _either_may_conflict = tokio::join!(reconcile(&api, CONFIG), late);
        reconcile(&api, CONFIG).await?;
        assert_eq!(api.writes.get(), total_writes);
        assert_consistent(&api).await?;
    }
    Ok(())
}

#[tokio::test]
async fn earlier_installation_prevents_new_keys() -> Result<(), Error> {
    for (kind, name, data) in [
        (Kind::ConfigMap, state::NAME, json!({"cluster": "id"})),
        (Kind::Secret, NODES_SECRET, json!({"ca.pem": ""})),
        (Kind::PersistentVolumeClaim, "data-pacsvault-a-1", json!({})),
    ] {
        let api = FakeApi::default();
        let metadata = json!({"name": name, "creationTimestamp": "2026-01-01T00:00:00Z"});
        api.create(kind, &json!({"metadata": metadata, "data": data}))
            .await?;
        let result = reconcile(&api, CONFIG).await;
        assert!(
            matches!(result, Err(Error::EarlierInstallation(_))),
            "{name}"
        );
        assert_eq!(api.writes.get(), 1);
    }
    Ok(())
}

#[tokio::test]
async fn running_node_in_another_site_prevents_new_keys() -> Result<(), Error> {
    let node = TcpListener::bind("127.0.0.1:0").expect("a port is free");
    let address = node.local_addr().expect("the listener is bound");
    let config = Config::parse(CONFIG)?;
    let secrets = Secrets {
        sites: &config.sites,
        endpoints: &[address.to_string()],
        settings: config.secrets.as_ref().expect("the table is present"),
    };
    let api = FakeApi::default();
    let result = secrets.reconcile(&api, async { None }, wall_now()).await;
    assert!(matches!(result, Err(Error::EarlierInstallation(_))));
    Ok(())
}

#[tokio::test]
async fn claim_is_evidence_only_if_it_predates_its_stateful_set() -> Result<(), Error> {
    for (claim_time, is_new) in [
        ("2026-01-01T00:00:00Z", false),
        ("2026-02-01T00:00:00Z", true),
    ] {
        let api = FakeApi::default();
        for (kind, name, time) in [
            (Kind::StatefulSet, "pacsvault-a", "2026-02-01T00:00:00Z"),
            (
                Kind::PersistentVolumeClaim,
                "data-pacsvault-a-0",
                claim_time,
            ),
        ] {
            let object = json!({"metadata": {"name": name, "creationTimestamp": time}});
            api.create(kind, &object).await?;
        }
        assert_eq!(reconcile(&api, CONFIG).await.is_ok(), is_new);
    }
    Ok(())
}

#[tokio::test]
async fn recovery_waits_for_the_key_backup() -> Result<(), Error> {
    let backup = crate::key_backup::export(&install().await).await?;
    let config = CONFIG.replace("generate_keys = true", "generate_keys = false");
    let api = FakeApi::default();
    assert!(matches!(
        reconcile(&api, &config).await,
        Err(Error::MissingKeys)
    ));
    api.create(Kind::Secret, &backup.manifest).await?;
    reconcile(&api, &config).await?;
    assert_consistent(&api).await
}

#[tokio::test]
async fn previous_controller_does_not_undo_additions() -> Result<(), Error> {
    let api = install().await;
    let config = CONFIG.replace("main", "clinic");
    reconcile(&api, &config).await?;
    api.writes_max.set(Some(api.writes.get()));
    reconcile(&api, CONFIG).await?;
    let keyring = read_keyring(&load(&api, GATEWAY_SECRET).await)?;
    assert_eq!(keyring.tenants().map(|tenants| tenants.len()), Some(2));
    Ok(())
}

#[tokio::test]
async fn each_pod_receives_only_the_keys_of_its_role() -> Result<(), Error> {
    let api = install().await;
    for (name, expected) in [
        (NODES_SECRET, "ca.pem host-ca.key keyring.toml"),
        ("pacsvault-nodes-w", "ca.pem"),
        ("pacsvault-nodes-cloud", "ca.pem object-store.key"),
        (GATEWAY_SECRET, "ca.pem cert.pem key.pem keyring.toml"),
        (OPERATOR_SECRET, "ca.pem cert.pem key.pem"),
    ] {
        let entries = load(&api, name).await.entries;
        assert_eq!(Vec::from_iter(entries.into_keys()).join(" "), expected);
    }
    let key = ObjectStoreKey::derive(&read_keyring(&load(&api, NODES_SECRET).await)?)?;
    let entries = load(&api, "pacsvault-nodes-cloud").await.entries;
    assert_eq!(entries[OBJECT_STORE_KEY_ENTRY], key.to_text());
    Ok(())
}

#[tokio::test]
async fn certificates_are_renewed_90_days_before_expiry() -> Result<(), Error> {
    let api = install().await;
    for (days, is_renewed) in [(734, false), (736, true), (737, false), (3_000, true)] {
        let before = load(&api, OPERATOR_SECRET).await.entries;
        let now = WallMillis(wall_now().0 + days * 86_400_000);
        reconcile_with(&api, CONFIG, now).await?;
        let after = load(&api, OPERATOR_SECRET).await.entries;
        assert_eq!(before != after, is_renewed, "day {days}");
    }
    Ok(())
}

#[tokio::test]
async fn keys_of_another_cluster_are_not_distributed() -> Result<(), Error> {
    let api = install().await;
    let before = load(&api, NODES_SECRET).await.entries;
    let result = replace_keys(&api, &keys::generate(wall_now())?.entries).await;
    assert!(matches!(result, Err(Error::OtherCluster { .. })));
    assert_eq!(load(&api, NODES_SECRET).await.entries, before);
    Ok(())
}

#[tokio::test]
async fn keyring_changes_only_by_rotation_or_retirement() -> Result<(), Error> {
    let api = install().await;
    let mut source = load(&api, KEYS_SECRET).await;
    let root_key = RootKey::parse(&source.entries["recovery.key"]).expect("a valid root key");
    let rotated = read_keyring(&source)?.with_generations(&root_key, 3)?;
    let select = |numbers: &[u32]| {
        let mut keyring = rotated.clone();
        keyring
            .generations
            .retain(|number, _| numbers.contains(number));
        keyring
    };
    let foreign = Keyring::initial(rotated.cluster, &RootKey::generate());
    for (change, keyring, is_accepted) in [
        ("other root key", foreign, false),
        ("rotation", select(&[1, 2, 3]), true),
        ("backup from before the rotation", select(&[1]), false),
        ("premature retirement", select(&[3]), false),
        ("retirement", select(&[2, 3]), true),
        (
            "backup from before the retirement",
            select(&[1, 2, 3]),
            false,
        ),
    ] {
        keys::write_keyring(&mut source, keyring.clone())?;
        let result = replace_keys(&api, &source.entries).await;
        assert_eq!(result.is_ok(), is_accepted, "{change}");
        let distributed = read_keyring(&load(&api, NODES_SECRET).await)?;
        assert_eq!(distributed == keyring, is_accepted, "{change}");
    }
    // A rewind has undone the retirement.
    let nodes = load(&api, NODES_SECRET).await;
    let restored = ClusterKeys::open(&source)?;
    guard::check_keyring_change(&nodes, &source, &restored, async { Some(0) }).await
}

/// Returns the contents of the keys' Secret in the three steps of a CA rotation.
async fn ca_rotation_steps(api: &FakeApi) -> Result<[Entries; 3], Error> {
    let source = load(api, KEYS_SECRET).await;
    let keys = ClusterKeys::open(&source)?;
    let dir = keys.dir.path().join("next");
    let successor = keys.authority.create_successor(&dir, wall_now())?;
    let mut trusting = source.entries;
    trusting
        .entry(CA_ENTRY.to_owned())
        .or_default()
        .push_str(successor.certificate_pem());
    let mut issuing = trusting.clone();
    let key = fs::read_to_string(dir.join("ca.key")).expect("the key was written");
    issuing.insert("ca.key".to_owned(), key);
    let mut finished = issuing.clone();
    finished.insert(CA_ENTRY.to_owned(), successor.certificate_pem().to_owned());
    Ok([trusting, issuing, finished])
}

#[tokio::test]
async fn ca_rotation_cannot_skip_a_step() -> Result<(), Error> {
    let api = install().await;
    let steps = ca_rotation_steps(&api).await?;
    for (index, step) in steps.iter().enumerate() {
        for later_step in &steps[index + 1..] {
            assert!(replace_keys(&api, later_step).await.is_err());
        }
        replace_keys(&api, step).await?;
    }
    assert_consistent(&api).await
}

#[tokio::test]
async fn secret_that_missed_a_ca_rotation_is_reissued() -> Result<(), Error> {
    let api = install().await;
    let outdated = load(&api, GATEWAY_SECRET).await.entries;
    for step in ca_rotation_steps(&api).await? {
        replace_keys(&api, &step).await?;
    }
    let mut gateway = load(&api, GATEWAY_SECRET).await;
    gateway.entries = outdated;
    gateway.save(&api).await?;
    reconcile(&api, CONFIG).await?;
    assert_consistent(&api).await
}
