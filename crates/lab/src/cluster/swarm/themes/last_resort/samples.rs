//! One of each thing that the manual says a backup holds. Two backups that omit the same thing are equal, so these are read as a client would.

use keypact_data::Command;

/// A command that stores something, and one whose reply shows it.
pub(super) type Sample = (&'static str, &'static str);

/// Every node has these, so no recovery may lose them.
pub(super) const DEFINITIONS: [Sample; 6] = [
    ("ACL SETUSER clerk on >secret ~s1:* +get", "ACL GETUSER clerk"),
    ("SCRIPT LOAD return(7)", "SCRIPT EXISTS bc70ae583496ef68242126e5f723b4224435af02"),
    (
        "FUNCTION LOAD #!lua|name=kept\nredis.register_function('eight',function()return(8)end)",
        "FUNCTION LIST WITHCODE",
    ),
    ("TOPIC CREATE news ORDER causal", "TOPIC LIST"),
    ("FT.CREATE items ON HASH PREFIX 1 s1:item SCHEMA size NUMERIC", "FT._LIST"),
    ("CONFIG SET notify-keyspace-events Ex", "CONFIG GET notify-keyspace-events"),
];

/// These are added to the recovered cluster.
pub(super) const KEYS: [Sample; 11] = [
    ("SET text value EX 90000", "PEXPIRETIME text"),
    ("HSET s1:item size 3 colour red", "FT.SEARCH items @size:[3|3] NOCONTENT"),
    ("HEXPIRE s1:item 90000 FIELDS 1 colour", "HPEXPIRETIME s1:item FIELDS 2 size colour"),
    ("RPUSH s2:list a b a c", "LRANGE s2:list 0 -1"),
    ("SADD s1:set a 1", "SMISMEMBER s1:set a 1 b"),
    ("ZADD ranks 1.5 a -inf b", "ZRANGE ranks 0 -1 WITHSCORES"),
    ("XADD s2:stream 5-1 field value", "XRANGE s2:stream - +"),
    ("XGROUP CREATE s2:stream readers 0", "XINFO GROUPS s2:stream"),
    ("JSON.SET s2:document $ {\"a\":[1,null]}", "JSON.GET s2:document"),
    ("BF.ADD filter item", "BF.EXISTS filter item"),
    ("ONCE token EX 80000 INCR s1:count", "ONCE token EX 80000 INCR s1:count"),
];

/// Parses a command in which spaces separate the words, and a bar stands for a space within a word.
pub(super) fn command(text: &str) -> Command {
    let words: Vec<String> = text.split(' ').map(|word| word.replace('|', " ")).collect();
    let words: Vec<&[u8]> = words.iter().map(String::as_bytes).collect();
    Command::from_parts(&words).unwrap_or_else(|error| panic!("the command {text} is invalid: {error}"))
}
