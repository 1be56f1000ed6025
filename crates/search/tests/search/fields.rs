//! What an index takes from a document, and what a search returns of it.

use crate::harness::*;

fn with_hash(create: &str, fields: &[&str]) -> Partitions {
    let mut all = Partitions::new(2, create);
    all.write(&[&["HSET", "k"], fields].concat());
    all
}

#[test]
fn a_text_is_found_by_its_words() {
    for (language, text, found, missed) in [
        ("english", "it flies", "fly", "flier"),
        ("english", "red\nwine\tlist", "red wine list", "redwine"),
        ("english", r"wi\-fi a_b", r"wi\-fi a_b", "wi"),
        ("english", "ÉCOLE\0rest", "école", "rest"),
        ("indonesian", "bukunya", "buku", "nya"),
        ("chinese", "他在北京大学用Ｒｕｓｔ写程序。", "北京 程序 rust", "上海"),
        ("chinese", "明天，去北京开会", "北京开会", "上海开会"),
    ] {
        let mut all = with_hash(&format!("LANGUAGE {language} SCHEMA t TEXT"), &["t", text]);
        assert_eq!([found, missed].map(|query| all.search(query, "NOCONTENT")), ["1 k", "0"], "{text}");
    }
}

#[test]
fn a_document_names_its_language_and_its_payload() {
    let create = "LANGUAGE_FIELD l PAYLOAD_FIELD p SCHEMA t TEXT";
    let mut all = with_hash(create, &["t", "Häuser", "l", "German", "p", "extra"]);
    all.write(&["HSET", "other", "t", "Häuser", "l", "unknown"]);
    assert_eq!(all.search("haus", "LANGUAGE german WITHPAYLOADS"), "1 k extra t=Häuser");
}

#[test]
fn json_values_must_suit_their_field() {
    for (field, document, query, expected) in [
        ("$.a AS f TAG", r#"{"a":"x "}"#, "@f:{x}", "0"),
        ("$.a AS f TAG", r#"{"a":"x "}"#, r"@f:{x\ }", "1 k"),
        ("$.a AS f TAG SEPARATOR ;", r#"{"a":"x ; y"}"#, "@f:{x}", "1 k"),
        ("$.a AS f TAG", r#"{"a":true}"#, "@f:{true}", "1 k"),
        ("$.a AS f TAG", r#"{"a":[true]}"#, "@f:{true}", "1 k"),
        ("$.* AS f TAG", r#"{"a":["x"],"b":["y"]}"#, "@f:{y}", "1 k"),
        ("$.*[*] AS f TAG", r#"{"a":["x"],"b":[null,"y"]}"#, "@f:{y}", "1 k"),
        ("$.a AS f NUMERIC NOINDEX", r#"{"a":"1"}"#, "*", "1 k"),
        ("$.a AS f NUMERIC", r#"{"a":"1"}"#, "*", "0"),
        ("$.a AS f GEO", r#"{"a":"0,86"}"#, "@f:[0 86 1 km]", "1 k"),
        ("$.a AS f GEO", r#"{"a":"0,91"}"#, "*", "0"),
    ] {
        let mut all = Partitions::new(1, &format!("ON JSON SCHEMA {field}"));
        all.write(&["JSON.SET", "k", "$", document]);
        assert_eq!(all.search(query, "NOCONTENT"), expected, "{field} {document}");
    }
}

#[test]
fn only_named_numbers_and_sort_keys_are_normalized() {
    let mut all = with_hash("SCHEMA n NUMERIC t TEXT SORTABLE", &["n", "0.10", "t", "Big"]);
    for (options, expected) in [
        ("RETURN 2 n t", "1 k n=0.1 t=Big"),
        ("SORTBY n WITHSORTKEYS", "1 k #0.10000000000000001 n=0.10 t=Big"),
        ("SORTBY t WITHSORTKEYS RETURN 2 n t", "1 k $big t=Big n=0.1"),
        ("WITHSORTKEYS NOCONTENT", "1 k nil"),
    ] {
        assert_eq!(all.search("*", options), expected, "{options}");
    }
}

#[test]
fn matching_words_are_marked_and_summarized() {
    let body = "one two dogs three four five six seven eight nine ten eleven twelve bark  at night";
    let mut all = with_hash("SCHEMA t TEXT b TEXT", &["t", "The Dog, barking.", "b", body]);
    for (query, options, expected) in [
        ("dogs bark", "RETURN 1 t HIGHLIGHT", "t=The <b>Dog</b>, <b>barking</b>."),
        ("barki* | (dog cat)", "RETURN 1 t HIGHLIGHT TAGS [ ]", "t=The Dog, [barking]."),
        ("dog bark", "RETURN 1 b SUMMARIZE LEN 4 SEPARATOR /", "b=two dogs three four/twelve bark at/"),
        ("dog", "RETURN 1 b SUMMARIZE LEN 0 HIGHLIGHT", "b=<b>dogs</b>... "),
        ("*", "RETURN 1 b SUMMARIZE LEN 1 FRAGS 1", "b=one two"),
    ] {
        assert_eq!(all.search(query, options), format!("1 k {expected}"), "{query} {options}");
    }
    let mut all = with_hash("LANGUAGE chinese SCHEMA t TEXT", &["t", "他在北京大学读书"]);
    assert_eq!(all.search("大学", "HIGHLIGHT"), "1 k t=他在北京<b>大学</b>读书");
    assert_eq!(all.search("他在", "HIGHLIGHT"), "1 k t=<b>他在</b>北京大学读书");
    assert_eq!(all.search("大学", "SUMMARIZE"), "1 k t=大学读... ");
}

#[test]
fn an_empty_text_is_marked_and_an_alias_needs_return() {
    let mut all = with_hash("SCHEMA e TEXT INDEXEMPTY t AS u TEXT", &["e", "", "t", "x"]);
    assert_eq!(all.search(r#"@e:("")"#, "RETURN 1 e HIGHLIGHT SUMMARIZE"), "1 k e=<b></b>... ");
    assert_eq!(all.search("x", "HIGHLIGHT FIELDS 1 u"), "1 k e= t=x");
    assert_eq!(all.search("x", "HIGHLIGHT RETURN 1 u"), "1 k u=<b>x</b>");
}

#[test]
fn highlights_count_against_the_memory_of_queries() {
    let mut all = with_hash("SCHEMA t TEXT", &["t", &"x ".repeat(1_000)]);
    all.set_limit(1 << 20);
    assert!(all.search("x", &format!("HIGHLIGHT TAGS {} .", "<".repeat(10_000))).starts_with("OOM"));
}
