//! Each table has the spellings of one kind of value, with the result or a part of the message.

use std::fmt::Debug;

use jiff::Timestamp;
use jiff::tz::TimeZone;

use super::key_file::KeyFile;
use super::moment::Context;
use super::{duration, size};

/// 2026-05-17T14:02:59Z, a Sunday.
const MOMENT_MS: u64 = 1_779_026_579_000;
const HOUR_MS: u64 = 3_600_000;
const BERLIN: &str = "CET-1CEST,M3.5.0,M10.5.0/3";

fn check_refusals<T: Debug>(parse: impl Fn(&str) -> Result<T, String>, rows: &[(&str, &str)]) {
    for (text, cause) in rows {
        let result = parse(text);
        assert!(result.as_ref().is_err_and(|message| message.contains(cause)), "{text:?}: {result:?}");
    }
}

/// An hour after the moment.
fn in_zone(rule: &str) -> Context {
    let now = Timestamp::from_millisecond((MOMENT_MS + HOUR_MS) as i64).unwrap();
    Context { now, local: Ok(TimeZone::posix(rule).unwrap()) }
}

#[test]
fn spellings_of_one_moment_agree() {
    let texts = [
        "1779026579",
        "+1779026579.",
        "@1779026579",
        "1779026579000",
        "2026-05-17T14:02:59Z",
        "2026-05-17t14:02:59z",
        "2026-05-17 14:02:59 UTC",
        "2026-05-17 16:02:59+02",
        "2026-05-17 19:32:59 +05:30",
        "2026-05-17T09:02:59\u{2212}0500",
        "2026-05-17 16:02:59 UTC+2",
        "2026-05-17 22:02:59 +0800 CST",
        "2026-05-17 07:02:59 PDT",
        "2026-05-17 14:02:59 (UTC)",
        " \"2026-5-17\u{a0}16:2:59\"\r\n",
        "2026/05/17 16:02:59",
        "17.05.2026, 16:02:59",
        "5/17/2026, 4:02:59\u{202f}PM",
        "May 17th, 2026 at 4:02:59 p.m.",
        "17 May 2026 16:02:59",
        "16:02:59 17 May 2026",
        "Sun May 17 14:02:59 UTC 2026",
        "Sun May 17 04:02:59 PM CEST 2026",
        "Sun May 17 17:02:59 +03 2026",
        "Sun 17 May 2026 12:02:59 PM -02",
        "Sun, 17 May 2026 14:02:59 GMT",
        "Sun May 17 2026 16:02:59 GMT+0200 (Central European Summer Time)",
        "[17/May/2026:14:02:59 +0000]",
        "20260517T140259Z",
        "20260517-160259",
        "today 16:02:59",
        "yesterday at 23:02:59 +09:00",
        "1 hour ago",
    ];
    for text in texts {
        assert_eq!(in_zone(BERLIN).parse(text), Ok(MOMENT_MS), "{text}");
    }
    let rows = [
        ("1779026579.123456", 123),
        ("2026-05-17 16:02:59,25", 250),
        ("2026-05-17T14:02:59.999999999999Z", 999),
        ("2026-05-17T14:02:60Z", 1_000),
        ("2026-05-17 16:03", 1_000),
        ("now", HOUR_MS),
    ];
    for (text, later_ms) in rows {
        assert_eq!(in_zone(BERLIN).parse(text), Ok(MOMENT_MS + later_ms), "{text}");
    }
}

#[test]
fn the_local_zone_explains_its_own_abbreviations() {
    assert_eq!(in_zone("CST-8").parse("Sun May 17 22:02:59 CST 2026"), Ok(MOMENT_MS));
    assert_eq!(in_zone("CST6").parse("Sun May 17 08:02:59 CST 2026"), Ok(MOMENT_MS));
    let repeated = |name| in_zone(BERLIN).parse(&format!("2026-10-25 02:30 {name}")).unwrap();
    assert_eq!(repeated("CET") - repeated("CEST"), HOUR_MS);
}

#[test]
fn a_doubtful_moment_is_refused_with_its_cause() {
    let rows = [
        ("05/06/2026 14:02", "2026-06-05 or 2026-05-06"),
        ("17/05/26 14:02", "four digits"),
        ("May 17 14:02:59", "four digits"),
        ("2026-05-17", "time of day is missing"),
        ("2026-05-17 +02:00", "expected"),
        ("14:02:59", "date is missing"),
        ("20260517140259", "Unix time or a date"),
        ("1779026579000000", "too large"),
        ("2026-05-17 14:02 IST", "ambiguous"),
        ("2026-05-17 14:02 CET", "not on CET"),
        ("2026-05-17 14:02 UTC PDT", "second time zone"),
        ("2026-05-17 14:02 +25:00", "not an offset"),
        ("2026-05-17 14:02 Mars/Olympus", "does not know"),
        ("2026-10-25 02:30", "add +02 or +01"),
        ("2026-03-29 02:30", "skipped"),
        ("Mon May 17 14:02:59 UTC 2026", "is a Sunday"),
        ("17 Mai 2026 14:02", "\"mai\""),
        ("2026-02-30 14:02", "not a date"),
        ("2026-05-17 24:02", "not a time of day"),
        ("2026-05-17 14:02 AM", "AM or PM"),
        ("2026-05-17 14:02:59 250", "expected"),
        ("1960-05-17T14:02:59Z", "before 1970"),
        ("1779026579.-5", "expected"),
        ("", "expected"),
    ];
    check_refusals(|text| in_zone(BERLIN).parse(text), &rows);
}

#[test]
fn durations_are_read() {
    let rows = [
        ("0", 0),
        ("500ms", 500),
        ("+5s", 5_000),
        (" 1.5 Seconds ", 1_500),
        ("90min", 90 * 60_000),
        ("1h30m", 90 * 60_000),
        ("1H30M", 90 * 60_000),
        ("1 hour, 30 minutes", 90 * 60_000),
        ("01:30:00", 90 * 60_000),
        ("PT1H30M", 90 * 60_000),
        (".5d", 12 * HOUR_MS),
        ("7D", 168 * HOUR_MS),
        ("P7D", 168 * HOUR_MS),
        ("p1dt30m", 24 * HOUR_MS + 30 * 60_000),
        ("1w", 168 * HOUR_MS),
        ("4294967295d", 4_294_967_295 * 24 * HOUR_MS),
    ];
    for (text, ms) in rows {
        assert_eq!(duration::parse(text).map(|duration| duration.as_millis()), Ok(ms.into()), "{text}");
    }
    let refusals = [
        ("7", "unit is missing"),
        ("1h30", "each number"),
        ("6M", "minutes or months"),
        ("1 month", "vary in length"),
        ("P1Y", "vary in length"),
        ("P1M", "vary in length"),
        ("PT", "expected"),
        ("P", "expected"),
        ("1:30", "hours and minutes"),
        ("1,500s", "1500 or 1.500"),
        ("-1s", "negative"),
        ("18446744073709551615m", "too long"),
        ("99999999999999999999s", "too large"),
        ("1s!", "expected"),
        ("s", "expected"),
        ("", "expected"),
    ];
    check_refusals(duration::parse, &refusals);
}

#[test]
fn a_bare_number_counts_the_unit_of_its_flag() {
    for (text, seconds) in [("7", 7), ("10m", 600), ("1ms", 1), ("18446744073709551615", u64::MAX)] {
        assert_eq!(duration::seconds(text), Ok(seconds), "{text}");
    }
    let parse = duration::within::<u16>(duration::MILLISECOND, 0..=400);
    assert_eq!(
        [parse("80"), parse("0.4s"), parse("1s")],
        [Ok(80), Ok(400), Err("expected 0ms to 400ms".into())]
    );
    assert_eq!(["1e1", "500us"].map(duration::fractional_milliseconds), [Ok(10.0), Ok(0.5)]);
}

#[test]
fn sizes_are_read() {
    for text in ["0", "7", "7b", "7k", "7 KB", "7Ki", "7m", "7MiB", "7G", " 7gb "] {
        assert_eq!(size::parse(text).ok(), keypact_server::parse_bytes(text), "{text}");
    }
    let rows = [
        ("1.5gb", 3 << 29),
        ("0.1k", 100),
        ("2 TB", 2 << 40),
        ("1,048,576 bytes", 1 << 20),
        ("1_025", 1_025),
    ];
    for (text, bytes) in rows {
        assert_eq!(size::parse(text), Ok(bytes), "{text}");
        assert_eq!(keypact_server::parse_bytes(&size::for_node(bytes)), Some(bytes), "{text}");
    }
    assert_eq!(size::parse_rate("50 MB/s"), Ok(50 << 20));
    let refusals = [
        ("1,500mb", "1500 or 1.500"),
        ("1,5gb", "as in 1.5"),
        ("1.5", "fraction"),
        ("-1", "negative"),
        ("99999999999gb", "too large"),
        ("1.000.000", "expected"),
        ("1\u{e9}", "expected"),
        ("gb", "expected"),
    ];
    check_refusals(size::parse, &refusals);
}

#[test]
fn key_files_are_read_in_any_encoding() {
    let text = "# caf\u{e9}\r\n\r  \"age1a\" \t# the first\nPublic key: age1b";
    let utf16 = |mark: &str, bytes: fn(u16) -> [u8; 2]| {
        format!("{mark}{text}").encode_utf16().flat_map(bytes).collect()
    };
    let files: [Vec<u8>; 6] = [
        text.into(),
        format!("\u{feff}{text}").into(),
        text.chars().map(|c| c as u8).collect(),
        utf16("\u{feff}", u16::to_le_bytes),
        utf16("\u{feff}", u16::to_be_bytes),
        utf16("", u16::to_le_bytes),
    ];
    for bytes in files {
        assert_eq!(KeyFile(bytes).age_lines(), ["", "", "age1a", "age1b"]);
    }
}
