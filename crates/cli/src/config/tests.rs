//! Files that are right, and each way in which one can be wrong: what is said, and where.

use std::fs;

use super::*;

const RIGHT: &str = "id = 2\ndir = \"data\"\n";

fn read(text: &str) -> Result<Config, Failure> {
    parse(Path::new("there/keypact.toml"), text, &[])
}

fn flag(name: &str, text: &str) -> Override {
    let key = keys::all().find(|key| key.name == name).unwrap();
    Override::new(key, format!("--{}", key.flag()), text.to_owned())
}

#[test]
fn every_top_level_key_has_a_flag() {
    let error = toml::from_str::<File>("x = 1").err().unwrap();
    let mut fields: Vec<&str> = error.message().split('`').skip(3).step_by(2).collect();
    let mut listed: Vec<&str> = keys::all().map(|key| key.table.unwrap_or(key.name)).collect();
    fields.sort_unstable();
    listed.sort_unstable();
    listed.dedup();
    assert_eq!(fields, listed);
}

#[test]
fn a_configured_transfer_rate_is_fixed_even_if_it_equals_the_default() {
    let rows = [
        ("", false),
        ("move_bytes_per_second = \"50MiB\"", true),
        ("checkpoint_bytes_per_second = \"64MiB\"", true),
    ];
    for (line, is_fixed) in rows {
        let config = read(&format!("{RIGHT}[limits]\n{line}\n")).unwrap();
        assert_eq!(config.options.has_fixed_transfer_rates, is_fixed, "{line}");
    }
}

#[test]
fn flags_replace_keys_and_stay_text() {
    let flags = [
        flag("hold_ms", "7"),
        flag("log_bytes", "2gb"),
        flag("local_scans", "Yes"),
        flag("password", "1\"\nid = 9"),
        flag("zone", "1"),
    ];
    let config =
        parse(Path::new("f"), &format!("{RIGHT}[timeouts]\nhold_ms = 5\ndrain_ms = 6"), &flags).unwrap();
    let Config { id, settings, options, .. } = config;
    assert_eq!(
        (id, settings.node.hold_ms, options.drain_ms, settings.limits.log_bytes),
        (Some(2), 7, 6, 2 << 30)
    );
    assert_eq!(
        (options.local_scans, options.location.zone(), settings.password.as_deref()),
        (true, "1", Some("1\"\nid = 9"))
    );
}

#[test]
fn the_smallest_file_takes_all_defaults() {
    let config = read(RIGHT).unwrap();
    assert_eq!(config.id, Some(2));
    assert_eq!(config.settings.folder, Path::new("there/data"));
    assert_eq!(config.settings.password, None);
    assert_eq!(config.settings.node.heartbeat_ms, Settings::new("x").node.heartbeat_ms);
}

#[test]
fn the_default_command_timeout_covers_longer_waits() {
    let timeout_ms =
        |keys: &str| read(&format!("{RIGHT}[timeouts]\n{keys}")).unwrap().options.command_timeout_ms;
    assert_eq!(timeout_ms("hold_ms = 5"), 10_000);
    assert_eq!(timeout_ms("hold_ms = 30000"), 33_000);
    assert_eq!(timeout_ms("hold_ms = '0.5 min'"), 33_000);
    assert_eq!(timeout_ms("hold_ms = 3600000"), 3_600_000);
    assert_eq!(timeout_ms("hold_ms = 30000\ncommand_timeout_ms = 500"), 500);
}

#[test]
fn all_keys_arrive() {
    let config = read(
        "id = 1\ndir = \"/d\"\nresp = \"127.0.0.1:1\"\npeer = \"[::1]:2\"\nhttp = \"host:3\"\npassword = \"x y\"\n\
         reads = \"read-index\"\n[timeouts]\nhold_ms = 17\nhandshake_ms = 18\n[limits]\nconnections = 19\nlog_bytes = 20\n",
    );
    let settings = config.unwrap().settings;
    assert_eq!(settings.folder, Path::new("/d"));
    assert_eq!(settings.bind.resp.as_deref(), Some("127.0.0.1:1"));
    assert_eq!(settings.bind.peer.as_deref(), Some("[::1]:2"));
    assert_eq!(settings.bind.http.as_deref(), Some("host:3"));
    assert_eq!(settings.password.as_deref(), Some("x y"));
    assert_eq!(settings.node.reads, Reads::ReadIndex);
    assert_eq!((settings.node.hold_ms, settings.limits.handshake_ms), (17, 18));
    assert_eq!((settings.limits.connections, settings.limits.log_bytes), (19, 20));
}

#[test]
fn mistakes_are_told_with_their_place() {
    let rows = [
        ("id = 1\ndir = \"d\"\nport = 7001\n", "3:1: unknown field `port`"),
        ("id = 1\ndir = \"d\"\n[limits]\nconections = 5\n", "4:1: unknown field `conections`"),
        ("id = \"one\"\ndir = \"d\"\n", "1:6: invalid type: string \"one\", expected u64"),
        ("id = 1\ndir = 5\n", "2:7: invalid type: integer `5`, expected"),
        ("id = -1\ndir = \"d\"\n", "1:6: invalid value: integer `-1`, expected u64"),
        ("id = 1\ndir = \"d\"\nresp = \"7001\"\n", "3:8: \"7001\" is not of the form host:port"),
        ("id = 1\ndir = \"d\"\npeer = \"h:70000\"\n", "3:8: \"h:70000\" is not of the form host:port"),
        (
            "id = 1\ndir = \"d\"\nreads = \"fast\"\n",
            "3:9: \"fast\": reads are \"lease\", \"read-index\" or \"stale\"",
        ),
        (
            "id = 1\ndir = \"d\"\n[timeouts]\n  hold_ms = true\n",
            "4:13: invalid type: boolean `true`, expected u64",
        ),
        ("id = 1\ndir = \"d\"\nlimits = 3\n", "3:10: invalid type: integer `3`, expected struct LimitTable"),
        ("id = 1\ndir = \"d\nhttp = 3\n", "2:9: "),
        ("id = 1\ndir = \"d\"\npassword = 12345\n", "3:12: put the password in quotes"),
        ("id = 1\ndir = \"d\"\nmaxmemory = \"1,5 GB\"\n", "3:13: \"1,5 GB\" is not a size"),
        ("parameters = \"timeout 5\"\n", "1:14: expected NAME=VALUE"),
        ("parameters = \"hz=5\"\n", "1:14: \"hz\" is not a parameter"),
        ("parameters = \"timeout=-1\"\n", "1:14: timeout: argument must be between 0"),
        ("parameters = \"timeout=1, TIMEOUT=2\"\n", "1:14: timeout is set twice"),
        ("parameters = \"maxmemory=1\"\n", "1:14: maxmemory has a setting of its own"),
        ("io_threads = '2'\n", "1:14: invalid type: string \"2\", expected usize; write a number, without"),
        ("id = 1\n", " no data directory is set"),
        ("id = 1\nid = 2\n", "2:1: duplicate key"),
    ];
    for (text, expected) in rows {
        let error = read(text).unwrap_err();
        assert_eq!(error.code, 2);
        let found = error.text.strip_prefix("there/keypact.toml:").unwrap_or(&error.text);
        assert!(found.starts_with(expected), "{text:?}\n  expected {expected}\n  found    {found}");
        assert!(!found.contains('\n'), "one line: {found}");
    }
}

#[test]
fn a_setting_of_redis_gets_its_counterpart() {
    let rows = [
        ("requirepass = 'hunter2'", "set `password` or `password_file`"),
        ("requirepass hunter2==", "set `password` or `password_file`"),
        ("[limits]\nmaxclients = 5", "set `connections` in [limits]"),
        ("maxmemory-policy = 'allkeys-lru'", "write `maxmemory_policy = ...`"),
        ("maxmemory 1gb", "write `maxmemory = ...`"),
        ("tls_key_file = 'k'", "set `tls_key` on each node"),
        ("slowlog_max_len = 5", "write `parameters = \"slowlog-max-len=VALUE\"`"),
        ("appendonly yes", "remove it (each node keeps its own log and checkpoints)"),
        ("tls_crt = 'c'", "unknown field `tls_crt`"),
    ];
    for (text, ending) in rows {
        let error = read(text).unwrap_err().text;
        assert!(error.ends_with(ending) && !error.contains("hunter2"), "{text}: {error}");
    }
}

#[test]
fn columns_count_characters() {
    let error = read("id = 1\ndir = \"ö\" bad\n").unwrap_err();
    assert!(error.text.starts_with("there/keypact.toml:2:11: "), "{}", error.text);
}

#[test]
fn the_password_comes_from_one_place() {
    let folder = std::env::temp_dir().join(format!("keypact-config-test-{}", std::process::id()));
    fs::create_dir_all(&folder).unwrap();
    let path = folder.join("keypact.toml");
    fs::write(folder.join("secret"), "from file\n").unwrap();
    fs::write(folder.join("empty"), "\n").unwrap();
    let with = |line: &str, variable: Option<&str>| {
        let text = format!("{RIGHT}{line}\n");
        parse(&path, &text, variable.map(|text| flag("password", text)).as_slice())
            .map(|config| config.settings.password)
    };
    let some = |text: &str| Some(text.to_owned());
    assert_eq!(with("", None).unwrap(), None);
    assert_eq!(with("password = \"a\"", None).unwrap(), some("a"));
    assert_eq!(with("password_file = \"secret\"", None).unwrap(), some("from file"));
    assert_eq!(with("password_file = \"secret\"", Some("variable")).unwrap(), some("variable"));
    assert_eq!(with("", Some("variable\n")).unwrap(), some("variable\n"));
    fs::write(folder.join("spaced"), " a\nb \n").unwrap();
    assert_eq!(with("password_file = \"spaced\"", None).unwrap(), some(" a\nb "));
    for (line, said) in [
        ("password = \"\"", "must have 1 to 512 bytes"),
        ("password_file = \"empty\"", "must have 1 to 512 bytes"),
        ("password_file = \"absent\"", "cannot read the password file"),
        ("password = \"a\"\npassword_file = \"secret\"", "are both set"),
    ] {
        let error = with(line, None).unwrap_err();
        assert!(error.text.contains(said), "{line}: {}", error.text);
    }
    fs::remove_dir_all(&folder).unwrap();
}

#[test]
fn what_we_write_we_read() {
    let template = Template {
        id: 3,
        cluster: "c",
        addresses: ["127.0.0.1:7003", "127.0.0.1:7103", "127.0.0.1:7203"],
        reads: Reads::Stale,
        password: Some("quote\" and \\ line\n"),
    };
    let config = read(&template.text_with(&[])).unwrap();
    assert_eq!((config.id, config.settings.node.reads), (Some(3), Reads::Stale));
    assert_eq!(config.settings.password.as_deref(), Some("quote\" and \\ line\n"));
}

/// Guards the comments: with all defaults uncommented the file is still right, and changes nothing; and no key is left out.
#[test]
fn the_defaults_in_the_comments_are_the_defaults() {
    let template = Template {
        id: 1,
        cluster: "c",
        addresses: ["h:1", "h:2", "h:3"],
        reads: Reads::Lease,
        password: None,
    };
    let text = template.text_with(&[]);
    let keys: Vec<&str> = numbers().into_iter().map(|row| row.0).collect();
    let mut shown = 0;
    let mut lines = Vec::new();
    for line in text.lines() {
        let bare = line.strip_prefix("# ").unwrap_or(line);
        let is_default = keys.iter().any(|key| bare.starts_with(&format!("{key} = ")));
        shown += usize::from(is_default);
        lines.push(if is_default { bare } else { line });
    }
    assert_eq!(shown, keys.len(), "each key is shown once");
    let config = read(&lines.join("\n")).unwrap().settings;
    let defaults = Settings::new("there/data");
    assert_eq!(format!("{:?}", config.limits), format!("{:?}", defaults.limits));
    assert_eq!(format!("{:?}", config.node), format!("{:?}", defaults.node));
}

fn numbers() -> Vec<(&'static str, String, &'static str)> {
    let defaults = read(RIGHT).unwrap();
    [TimeoutTable::rows(&defaults), LimitTable::rows(&defaults)].concat()
}

#[test]
fn common_mistakes_get_a_hint() {
    let rows = [
        ("[limits]\npassword = \"x\"", "above the first [table]"),
        ("hold_ms = 5", "in [timeouts]"),
        ("zone = \u{201c}a\u{201d}", "typographic quotes"),
        ("zone\u{a0}= \"a\"", "non-breaking"),
        ("password = \"a\\qb\"", "single quotes"),
    ];
    for (line, hint) in rows {
        let error = read(&format!("{RIGHT}{line}\n")).unwrap_err();
        assert!(error.text.contains(hint), "{line}: {}", error.text);
    }
}

#[test]
fn sizes_labels_and_addresses_are_read_as_people_write_them() {
    let text = "maxmemory = \"2 GB\"\nzone = \" a \"\nhttp = \"http://LocalHost:3/\"\n[limits]\ninput_bytes = \"4MiB\"\n";
    let Config { settings, options, .. } = read(&format!("{RIGHT}{text}")).unwrap();
    assert_eq!((options.maxmemory_bytes, options.input_bytes), (2 << 30, 4 << 20));
    assert_eq!((options.location.zone(), settings.bind.http.as_deref()), ("a", Some("localhost:3")));
}

#[test]
fn numeric_listen_addresses_of_the_first_release_are_accepted() {
    for (text, expected) in [(":::7001", "[::]:7001"), ("::1:7001", "[::1]:7001"), ("0:7001", "0:7001")] {
        let config = read(&format!("{RIGHT}resp = \"{text}\"")).unwrap();
        assert_eq!(config.settings.bind.resp.as_deref(), Some(expected));
    }
}
