use serde_json::{Value, json};

use super::{ClusterConfig, Draft};
use crate::layout::testing::cluster;

fn edit(base: &ClusterConfig, edits: impl FnOnce(&mut Draft<'_>)) -> Result<ClusterConfig, String> {
    let mut draft = Draft::new(base);
    edits(&mut draft);
    base.changed(&draft.into_change(), &cluster(&[1], 1))
        .map_err(|error| error.to_string())
}

fn apply(base: &ClusterConfig, document: &Value, manager: &str) -> ClusterConfig {
    edit(base, |draft| {
        draft.apply(document, manager).expect("valid values")
    })
    .expect("a valid result")
}

fn set(base: &ClusterConfig, key: &str, value: &str) -> Result<ClusterConfig, String> {
    ClusterConfig::default()
        .assign(key, &value.into())
        .map_err(|error| error.to_string())?;
    edit(base, |draft| {
        draft.set(key, &value.into()).expect("a valid value");
    })
}

#[test]
fn every_default_is_a_valid_value() {
    let defaults = ClusterConfig::default();
    let mut explicit = edit(&defaults, |draft| {
        for (key, _, value) in defaults.clone().describe() {
            assert!(value.is_null() || draft.set(&key, &value).is_ok(), "{key}");
        }
    })
    .expect("the defaults are consistent");
    assert_eq!(
        ClusterConfig::from_document(&explicit.document()).as_ref(),
        Ok(&explicit)
    );
    explicit.stored.settings.clear();
    assert_eq!(explicit, defaults);
}

#[test]
fn invalid_setting_is_rejected_with_its_cause() {
    let base = set(
        &ClusterConfig::default(),
        "peers.CT.1.address",
        "10.0.0.1:104",
    )
    .expect("a destination");
    for (key, value, expected) in [
        ("heal.down_after", "1m", "unknown setting"),
        ("healing.down_afer", "1m", "down_after"),
        ("healing.down_after", "60", "with a unit"),
        ("healing.down_after", "1s", "shorter than suspect_after"),
        ("healing.lost_after", "1m", "repair_after"),
        ("healing.repair_rate", "50", "64KiB"),
        ("healing.preferred_leader_site", "mars", "no site mars"),
        ("packing.busy_duty_percent", "0", "between 1 and 100"),
        ("dicom.ae_title", "MUCH TOO LONG TITLE", "AE title"),
        ("dicom.default_allow", "store,commit", "gateway peer add"),
        ("web.patient_id_systems", "NORTH=urn:north", "URI"),
        ("tenants.main.issuer", "NORTH ", "space"),
        ("peers.*.address", "10.0.0.1:104", "cannot contain *"),
        ("peers.NEW.allow", "store", "any system"),
        ("peers.NEW.issuer", "NORTH", "set allow"),
        ("peers.CT.1.address", "10.0.0.1", "HOST:PORT"),
        ("peers.CT.1.allow", "write", "store"),
        ("peers.CT.1.allow", "reject", "include store"),
        ("peers.CT.1.allow", "merge", "hl7_application"),
        ("peers.CT.1.source_addresses", "10.0.0.1/8", "bits set"),
        ("peers.CT.1.certificate_name", "", "empty"),
        ("peers.CT.1.certificate_sha256", "AB:CD", "fingerprint"),
        ("peers.CT.1.commitment_senders", "ROUTER", "ae/ROUTER"),
        ("peers.CT.1.tls_ca", "ca.pem", "PEM"),
        ("peers.CT.1.hl7_charset", "EBCDIC", "MSH-18"),
        ("peers.CT.1.profile", "absent", "no profile absent"),
    ] {
        let error = set(&base, key, value).expect_err(key);
        assert!(error.contains(expected), "{key}: {error}");
    }
}

#[test]
fn peer_inherits_the_home_issuer_of_its_tenant() {
    let config = ClusterConfig::from_document(&json!({
        "tenants": {"main": {"issuer": "MAIN"}},
        "peers": {
            "A": {"address": "a:1"},
            "B": {"address": "a:1", "issuer": "NORTH"},
            "C": {"address": "a:1", "issuer": ""},
            "D": {"address": "a:1", "tenant": "research"},
        },
    }))
    .expect("a valid document");
    let issuers = Vec::from_iter(config.peers.values().map(|peer| peer.default_issuer()));
    assert_eq!(issuers, ["MAIN", "NORTH", "", ""]);
    let unlisted = config.unlisted_peer(&config.peers["A"].tenant);
    assert_eq!(unlisted.default_issuer(), "MAIN");
    assert!(unlisted.allow.is_empty());
}

#[test]
fn apply_removes_only_what_its_manager_applied_before() {
    let peer = json!({"address": "a:1"});
    let first = json!({"gc": {"interval": "5m"}, "peers": {"KEPT": peer, "DROPPED": peer}});
    let mut config = apply(&ClusterConfig::default(), &first, "git");
    config = apply(&config, &json!({"peers": {"HELM": peer}}), "helm");
    for (key, value) in [
        ("peers.MANUAL.address", "a:1"),
        ("peers.KEPT.issuer", "X"),
        ("peers.DROPPED.issuer", "X"),
    ] {
        config = set(&config, key, value).expect("a valid value");
    }
    let result = apply(&config, &json!({"peers": {"KEPT": peer}}), "git");
    assert_eq!(
        config.differences(&result),
        [
            r#"- gc.interval = "5m""#,
            r#"- peers.DROPPED.address = "a:1""#,
            r#"- peers.DROPPED.issuer = "X""#
        ]
    );
}

/// Run with `PACSVAULT_UPDATE_DOCS=1` to update the page.
#[test]
fn reference_pages_list_every_setting() {
    const HEADER: &str = "| Setting | Type | Default | Description |\n|---|---|---|---|\n";
    let path = concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/../../docs/reference/cluster-configuration.md"
    );
    let page = std::fs::read_to_string(path).expect("the page exists");
    let (introduction, _) = page
        .split_once(HEADER)
        .expect("the page ends with the table");
    let mut config = ClusterConfig::default();
    config
        .tenants
        .entry("main".parse().expect("a name"))
        .or_default();
    config.peers.entry("TITLE".to_owned()).or_default();
    let mut expected = format!("{introduction}{HEADER}");
    for (key, field, value) in config.describe() {
        let default = if value.is_null() {
            "None".to_owned()
        } else {
            format!("`{value}`")
        };
        let key = key.replace(".main.", ".TENANT.");
        expected += &format!(
            "| `{key}` | {} | {default} | {} |\n",
            field.kind, field.description
        );
    }
    if std::env::var_os("PACSVAULT_UPDATE_DOCS").is_some() {
        return std::fs::write(path, expected).expect("the page is writable");
    }
    assert!(
        page == expected,
        "the page is out of date; run this test with PACSVAULT_UPDATE_DOCS=1"
    );
}

#[test]
fn changes_of_existing_peers_and_access_settings_are_disruptive() {
    let file = |ct: Value, issuer: &str| {
        let mut document = json!({"tenants": {"main": {"issuer": issuer}}, "peers": {}});
        if !ct.is_null() {
            document["peers"]["CT1"] = ct;
        }
        document
    };
    let ct = json!({"address": "10.0.0.1:104"});
    let base = apply(&ClusterConfig::default(), &file(ct.clone(), "A"), "file");
    let restricted = json!({"address": "10.0.0.1:104", "require_tls": true});
    let harmless = json!({"peers": {"MR1": ct}, "healing": {"down_after": "1m"}});
    for (document, manager, expected) in [
        (file(Value::Null, "A"), "file", "remove peer CT1"),
        (file(restricted, "A"), "file", "change peer CT1"),
        (file(ct.clone(), "B"), "file", "change tenants.main.issuer"),
        (file(ct, "A"), "renamed", ""),
        (harmless, "other", ""),
    ] {
        let disruptions = base.disruptions(&apply(&base, &document, manager));
        assert_eq!(Vec::from_iter(disruptions).join(", "), expected);
    }
}

#[test]
fn change_of_a_peer_concerns_its_old_and_its_new_tenant() {
    let peers = json!({"peers": {"CT1": {"address": "10.0.0.1:104", "tenant": "clinic"}}});
    let base = apply(&ClusterConfig::default(), &peers, "");
    let layout = cluster(&[1], 1);
    for (key, value, expected) in [
        ("peers.CT1.require_tls", Some("true"), Some("clinic")),
        ("peers.CT1.tenant", Some("other"), Some("clinic other")),
        ("peers.CT1.tenant", None, Some("clinic main")),
        ("peers.MR1.address", Some("10.0.0.2:104"), Some("main")),
        ("peers.CT1.profile", Some("unknown"), None),
        ("dicom.default_allow", Some("retrieve"), None),
    ] {
        let mut draft = Draft::new(&base);
        match value {
            Some(value) => assert!(draft.set(key, &value.into()).is_ok()),
            None => draft.unset(key),
        }
        let mut change = draft.into_change();
        let tenants = base.tenants_of_peers(&change, &layout);
        let names =
            tenants.map(|all| Vec::from_iter(all.iter().map(ToString::to_string)).join(" "));
        assert_eq!(names.as_deref(), expected, "{key}");
        change.0.base_version += 1;
        assert_eq!(base.tenants_of_peers(&change, &layout), None);
    }
}
