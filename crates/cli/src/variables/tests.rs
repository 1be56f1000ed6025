//! `tests/e2e/test_variables.py` runs the commands. These tests only judge names.

use std::fs;
use std::path::Path;

use super::Protection::{
    BackupEncryption, CatalogTls, ClientCertificates, Password, RedisPassword, RedisTls, SecureEndpoints,
    SentinelPassword, Tls,
};
use super::*;

fn judge(assignment: &str, vocabulary: &Vocabulary) -> Option<Stray> {
    let (name, value) = assignment.split_once('=').unwrap_or((assignment, "1"));
    Stray::of(name, value, vocabulary)
}

#[test]
fn a_wrong_name_gets_the_nearest_right_one() {
    let rows = [
        ("KEYPACT_MAX_MEMORY", "KEYPACT_MAXMEMORY?"),
        ("KEYPACT_MAXMEM", "KEYPACT_MAXMEMORY?"),
        ("KEYPACT_MEMORY", "KEYPACT_MAXMEMORY?"),
        ("keypact_maxmemory", "KEYPACT_MAXMEMORY?"),
        ("KEYPACT_HOLD-MS", "KEYPACT_HOLD_MS?"),
        ("KEYPACT__ZONE", "KEYPACT_ZONE?"),
        ("KEYPCAT_ZONE", "KEYPACT_ZONE?"),
        ("KEY_PACT_ZONE", "KEYPACT_ZONE?"),
        ("KEYPACTZONE", "KEYPACT_ZONE?"),
        ("\u{feff}KEYPACT_ZONE", "KEYPACT_ZONE?"),
        ("export KEYPACT_ZONE ", "KEYPACT_ZONE?"),
        ("KEYPACT_ENDPOINT", "KEYPACT_ENDPOINTS?"),
        ("KEYPACT_CONTEXT_FILE", "KEYPACT_CONTEXTS_FILE?"),
        ("KEYPACT_TOKEN", "KEYPACT_JOIN_TOKEN?"),
        ("KEYPACT_LOG_LEVEL", "KEYPACT_LOG?"),
        ("KEYPACT_DATA_DIR", "KEYPACT_DIR?"),
        ("KEYPACT_TLS_CERT_FILE", "KEYPACT_TLS_CERT?"),
        ("KEYPACT_REQUIREPASS", "KEYPACT_PASSWORD?"),
        ("KEYPACT_PORT=7002", "the flag --port?"),
        ("KEYPACT_MAXCLIENTS", "KEYPACT_CONNECTIONS?"),
        ("KEYPACT_SLOWLOG_MAX_LEN", "slowlog-max-len=VALUE\"`"),
        ("KEYPACT_QUUX", "variable KEYPACT_QUUX"),
    ];
    let vocabulary = Vocabulary::new("serve");
    for (assignment, ending) in rows {
        let warning = judge(assignment, &vocabulary).expect(assignment).warning();
        assert!(warning.ends_with(ending), "{assignment}: {warning}");
    }
}

#[test]
fn a_name_shows_which_protection_was_meant() {
    let rows = [
        (Some(Password), "KEYPACT_PASWORD KEYPACT_PASWORD= KEYPACT_PASS KEYPACT_PASSWD keypact_password"),
        (
            Some(Password),
            "KEYPAT_PASSWORD KEYPACT-PASSWORD KEYPACT_PASSWORDFILE KEYPACT_ROOT_PASSWORD KEYPACT_AUTH",
        ),
        (
            Some(Tls),
            "KEYPACT_TLS=true KEYPACT_SSL KEYPACT_CACERT KEYPACT_TSL_KEY KEYPACT_TLS_CERT_FILE KEYPACT_TLS_PORT",
        ),
        (Some(ClientCertificates), "KEYPACT_TLS_CLIENTAUTH KEYPACT_TLS_AUTH_CLIENTS=yes"),
        (Some(SecureEndpoints), "KEYPACT_ENDPOINT=rediss://db1:7001 KEYPACT_URL=rediss://db1:7001"),
        (Some(SentinelPassword), "KEYPACT_SENTINAL_PASSWORD KEYPACT_SENTINEL_PASS"),
        (Some(CatalogTls), "KEYPACT_CATALOG_CACERT KEYPACT_ETCD_CA"),
        (Some(RedisPassword), "KEYPACT_REDIS_PASWORD KEYPACT_VALKEY_PASSWORD"),
        (Some(RedisTls), "KEYPACT_REDIS_CACERT KEYPACT_REDIS_TLS"),
        (
            Some(BackupEncryption),
            "KEYPACT_BACKUP_PASPHRASE= KEYPACT_PASSPHRASE KEYPACT_BACKUP_PASSPHRASE_FILE",
        ),
        (
            Some(BackupEncryption),
            "KEYPACT_BACKUP_PASSWORD KEYPACT_RECIPIENTS_FILE KEYPACT_BACKUP_KEY KEYPACT_ENCRYPT",
        ),
        (
            None,
            "KEYPACT_TLS=false KEYPACT_TLS_CRT= KEYPACT_APP_PASSWORD KEYPACT_ALLOW_EMPTY_PASSWORD KEYPACT_BACKUP_DIR",
        ),
        (None, "KEYPACT_ENDPOINT=db1:7001 KEYPACT_MAX_MEMORY KEYPACT_PATH KEYPACT_VERSION KEYPACT_"),
    ];
    let vocabulary = Vocabulary::new("serve");
    for (protection, assignments) in rows {
        for assignment in assignments.split(' ') {
            assert_eq!(
                judge(assignment, &vocabulary).expect(assignment).protection,
                protection,
                "{assignment}"
            );
        }
        let usual = protection.and_then(Protection::stem);
        assert!(usual.is_none_or(|stem| vocabulary.has(&format!("KEYPACT_{stem}"))), "{usual:?}");
    }
}

#[test]
fn the_variables_of_other_programs_get_no_warning() {
    let assignments = "KEYPACT_SERVICE_HOST KEYPACT_SERVICE_PORT KEYPACT_SERVICE_PORT_TLS KEYPACT_PORT=tcp://10.0.0.1:7001 \
        KEYPACT_PORT_7001_TCP KEYPACT_PORT_7001_TCP_ADDR KEYPACT_TLS_PORT=tcp://10.0.0.1:7001 KEYPACT_AUTH_SERVICE_HOST \
        KEYPACT_TLS_PORT_53_UDP_PROTO KEYPACT_ENV_KEYPACT_PASSWORD KEYPACT_1_NAME=/web/keypact_1 \
        KEYPAIR_PASSWORD KEYPAD_LAYOUT keypact_version KEYPACT PASSWORD REDIS_PASSWORD";
    let vocabulary = Vocabulary::new("serve");
    for assignment in assignments.split_ascii_whitespace() {
        assert!(judge(assignment, &vocabulary).is_none(), "{assignment}");
    }
}

#[test]
fn a_value_that_has_slipped_into_the_name_is_not_shown() {
    let warning = judge("KEYPACT_PASSWORD: aHVudGVyMg==", &Vocabulary::new("serve")).unwrap().warning();
    assert!(warning.contains("\"KEYPACT_PASSWORD:\"") && !warning.contains("aHV"), "{warning}");
}

fn variables_in(path: &Path) -> Vec<String> {
    if path.is_dir() {
        return fs::read_dir(path).unwrap().flat_map(|entry| variables_in(&entry.unwrap().path())).collect();
    }
    let text = fs::read_to_string(path).unwrap();
    let words = text.split(|c: char| !c.is_ascii_alphanumeric() && c != '_');
    words.filter(|word| word.starts_with("KEYPACT_") && !word.ends_with('_')).map(str::to_owned).collect()
}

/// A variable that the product reads must be a setting, or be named in a help text.
#[test]
fn what_the_product_reads_and_its_tools_set_gets_no_warning() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
    let places = ".ci/run deploy/keypact.env deploy/keypact.service crates/xtask/src crates/cli/src/cmd \
        crates/cli/src/connect crates/cli/src/config.rs crates/server/src crates/storage/src";
    let names: Vec<String> =
        places.split_ascii_whitespace().flat_map(|it| variables_in(&root.join(it))).collect();
    assert!(names.len() > 50, "only {} names were found", names.len());
    let vocabulary = Vocabulary::new("serve");
    for name in names {
        assert!(judge(&name, &vocabulary).is_none(), "{name}");
    }
}
