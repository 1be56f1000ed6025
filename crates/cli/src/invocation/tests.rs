//! `tests/e2e/test_secrets.py` runs the binary. These tests only parse, so they can afford every flag with every spelling.

use clap::Command;

use super::*;
use crate::{Arguments, command_line};

/// Each of its pieces must stay hidden.
const PASSWORD: &str = "Zq1,Zq2@Zq3/Zq4#Zq5%41 Zq6\"Zq7=Zq8";

/// Every command and subcommand, with the words that lead to it.
fn commands(path: Vec<String>, command: &Command) -> Vec<(Vec<String>, &Command)> {
    let inner = command
        .get_subcommands()
        .flat_map(|inner| commands([&path[..], &[inner.get_name().to_owned()]].concat(), inner));
    inner.chain([(path.clone(), command)]).collect()
}

fn usage_error(arguments: &[String]) -> String {
    match Arguments::try_parse_from(arguments) {
        Ok(_) => String::new(),
        Err(error) => without_secrets::<Arguments>(error, &words(arguments)).to_string(),
    }
}

fn usage_error_of(line: &str) -> String {
    usage_error(&line.split(' ').map(str::to_owned).collect::<Vec<_>>())
}

#[test]
fn no_usage_error_of_any_flag_quotes_a_piece_of_a_password() {
    let whole = command_line();
    let url = format!("redis://ada:{PASSWORD}@127.0.0.1:1");
    let mut masked = 0;
    for (path, command) in commands(vec!["keypact".to_owned()], &whole) {
        let flags = command.get_arguments().filter_map(clap::Arg::get_long);
        for argument in flags.map(|flag| format!("--{flag}={url}")).chain([url.clone()]) {
            let error = usage_error(&[&path[..], &[argument]].concat());
            assert!(!error.to_lowercase().contains("zq"), "{path:?}: {error}");
            masked += usize::from(error.contains(MASK));
        }
    }
    assert!(masked > 200, "only {masked} errors quoted their argument");
}

#[test]
fn a_misplaced_password_is_not_quoted() {
    let lines = [
        "keypact status --password one Zq1",
        "keypact status --password=one Zq1",
        "keypact status --password --Zq1",
        "keypact status --password -Z",
        "keypact status --password:Zq1",
        "keypact status KEYPACT_PASSWORD=Zq1",
        "keypact status --endpoints redis://:one Zq1@db:1",
        "keypact serve --join-token one Zq1",
        "keypact redis://:Zq1@db",
    ];
    for line in lines {
        let error = usage_error_of(line);
        assert!(error.starts_with("error: ") && !error.contains('Z'), "{line}: {error}");
    }
}

#[test]
fn an_error_still_names_what_is_no_secret() {
    assert!(usage_error_of("keypact status --password Zq1 --port x1").contains("'x1'"));
    assert!(usage_error_of("keypact status --password Zq1 --prot 1").contains("'--prot'"));
    assert!(usage_error_of("keypact status --endpoints redis://ada:Zq1@db:1").contains("KEYPACT_PASSWORD"));
}

#[test]
fn the_help_shows_the_value_of_no_variable() {
    let whole = command_line();
    for (path, command) in commands(Vec::new(), &whole) {
        for argument in command.get_arguments().filter(|argument| argument.get_env().is_some()) {
            assert!(argument.is_hide_env_values_set(), "{path:?} {argument}");
        }
    }
}

#[test]
fn every_flag_for_a_secret_is_known_by_its_name() {
    let whole = command_line();
    for (path, command) in commands(Vec::new(), &whole) {
        for argument in command.get_arguments() {
            let value =
                argument.get_value_names().and_then(<[_]>::first).map_or("", clap::builder::Str::as_str);
            let is_secret = argument.get_action().takes_values()
                && ["SECRET", "PASSWORD", "TOKEN", "PASSPHRASE"].contains(&value);
            let flag = argument.get_long().unwrap_or_default();
            assert_eq!(secrets::is_secret_name(flag), is_secret, "{path:?} --{flag}");
        }
    }
}
