//! How each dialect reads a query, and what the query then matches.

use crate::harness::*;

fn library(partitions: usize) -> Partitions {
    let mut all = Partitions::new(partitions, "SCHEMA t TEXT u TEXT g TAG n NUMERIC");
    for [key, t, u, g, n] in [
        ["a", "learning guide", "a bird flies in zürich", "ann@example.com", "1"],
        ["b", "dogs bark loudly", "fomr", "New York", "2"],
        ["c", "cat information", "dog", "bob-2,x y", "-3"],
    ] {
        all.write(&["HSET", key, "t", t, "u", u, "g", g, "n", n]);
    }
    all
}

#[test]
fn operators_reach_as_far_as_in_redis() {
    let mut all = library(1);
    for (query, first, second) in [
        ("-x|y", "NOT{ |{ x y } }", "|{ NOT{ x } y }"),
        ("-x y", "NOT{ &{ x y } }", "&{ NOT{ x } y }"),
        ("-x -y", "&{ NOT{ x } NOT{ y } }", "&{ NOT{ x } NOT{ y } }"),
        ("-x 1", "NOT{ &{ x 1 } }", "NOT{ &{ x 1 } }"),
        ("-@t:-x", "@t:x", "@t:x"),
        ("~x -y", "OPTIONAL{ &{ x NOT{ y } } }", "&{ OPTIONAL{ x } NOT{ y } }"),
        ("@t:x y", "@t:&{ @t:x @t:y }", "&{ @t:x y }"),
        ("@t:x yy*", "&{ @t:x PREFIX{yy*} }", "@t:&{ @t:x @t:PREFIX{yy*} }"),
        ("@t:x the y", "&{ @t:x y }", "&{ @t:x y }"),
        ("x|y @t:z", "&{ |{ x y } @t:z }", "|{ x &{ y @t:z } }"),
        ("w|x|y @t:z", "&{ |{ w x y } @t:z }", "&{ |{ w x y } @t:z }"),
        ("x (y z)", "&{ x &{ y z } }", "&{ y z x }"),
        ("@g:{x}|y", "TAG:@g { x y }", "|{ TAG:@g { x } y }"),
        ("x-1 _ .5", "&{ x -1 5 }", "&{ -1 .5 x }"),
        ("x y=>{$weight:.5e1}", "&{ x y } => { $weight: 50; }", "&{ x y => {$weight: 5;} }"),
    ] {
        for (dialect, expected) in [(1, first), (2, second)] {
            let tree = all.ask("FT.EXPLAIN", query, &format!("VERBATIM DIALECT {dialect}"), &[]);
            let tree = tree.replace("INTERSECT ", "&").replace("UNION ", "|");
            assert_eq!(
                tree.split_whitespace().collect::<Vec<_>>().join(" "),
                expected,
                "{query} in {dialect}"
            );
        }
    }
}

#[test]
fn words_tags_and_numbers_match_as_in_redis() {
    for mut all in [1, 3].map(library) {
        for (query, options, expected) in [
            ("fly", "", "1 a"),
            ("w'z?rich'", "", "1 a"),
            ("w'z??rich'", "", "0"),
            ("w'*?r*h'", "", "1 a"),
            ("l*", "", "0"),
            ("*fli", "", "1 a"),
            ("%form%", "", "1 b"),
            ("dogs<bark=loudly", "", "1 b"),
            ("-information", "", "2 a b"),
            ("\"guide bird\"", "", "1 a"),
            ("\"flies in zürich\"", "", "0"),
            ("\"flies in zürich\"", "DIALECT 1", "1 a"),
            ("loudly dog @n:[2 2]", "SLOP 1", "1 b"),
            ("loudly dog", "SLOP 0", "0"),
            ("loudly dog", "INORDER", "0"),
            ("\"dogs bark\" fomr", "SLOP 1 INORDER", "1 b"),
            ("@g:{$p}", r"PARAMS 2 p ann\@example\.com", "1 a"),
            ("-@g:{$p}", r"PARAMS 2 p bob\-2", "2 a b"),
            ("@g:{$p  york}", "PARAMS 2 p new", "1 b"),
            ("@g:{x.y}", "", "1 c"),
            ("@g:{ann@example.com}", "", "1 a"),
            ("@n:[-$p (+2]", "PARAMS 2 p 3", "2 a c"),
        ] {
            assert_eq!(all.search(query, &format!("{options} SORTBY __key NOCONTENT")), expected, "{query}");
        }
    }
}

#[test]
fn long_and_deep_queries_stay_within_the_stack() {
    let mut all = library(1);
    let deep = format!("{}cat{}", "x|y|cat (".repeat(126), ")".repeat(126));
    for query in ["ca* ".repeat(1_000), "@t:x|y|".repeat(500) + "cat", deep] {
        assert_eq!(all.search(&query, "NOCONTENT VERBATIM SCORER TFIDF"), "1 c");
    }
    for operator in ["-", "~", "@t:"] {
        assert!(all.search(&operator.repeat(10_000), "").contains("128 levels"));
    }
}
