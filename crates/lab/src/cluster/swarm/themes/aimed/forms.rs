//! The pipelines by which probes append to a key and read it. Each takes another path through a node.
//!
//! `$a` and `$b` are two keys, mostly in different partitions. `$id` is the number of the write, and `$word` comes from an earlier reply.

use self::Word::{Added, Contents, Length, Popped, Token, Unchecked};

/// What one of the [words](super::words) of an answer means.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Word {
    /// The length of `$a` (0) or `$b` (1) after the write.
    Length(usize),
    /// The value of `$a` or `$b`. The values of both keys in one answer are from one moment.
    Contents(usize),
    /// A session token that covers the write.
    Token,
    /// A member that has left the set beside `$a`.
    Popped,
    /// The reply to adding that member again, which must be 1.
    Added,
    Unchecked,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Form {
    pub(super) template: &'static str,
    pub(super) words: &'static [Word],
}

impl Form {
    pub(super) fn has(self, text: &str) -> bool {
        self.template.contains(text)
    }

    /// The index of the reply that tells the outcome of the write.
    pub(super) fn write_index(self) -> Option<usize> {
        let find = |text| self.template.split("; ").position(|command| command.contains(text));
        find("EXEC").or_else(|| find("$id"))
    }
}

const fn form(template: &'static str, words: &'static [Word]) -> Form {
    Form { template, words }
}

/// These two take the short path.
pub(super) const APPEND: Form = form("APPEND $a $id", &[Length(0)]);
pub(super) const GET: Form = form("GET $a", &[Contents(0)]);

pub(super) const FOLLOWER_READ: Form = form("READONLY; GET $a; READWRITE", &[Contents(0)]);
pub(super) const SESSION_READ: Form = form("READONLY; SESSION SET $word; GET $a", &[Contents(0)]);
/// A leader answers this under its lease if it still has the member.
pub(super) const ADD_AGAIN: Form = form("SADD $a-set $word", &[Added]);

pub(super) const WRITES: &[Form] = &[
    form("ONCE $id APPEND $a $id", &[Length(0)]),
    form("APPEND $a $id; SESSION GET", &[Length(0), Token]),
    form("GET $a; APPEND $a $id; GET $a", &[Contents(0), Length(0), Contents(0)]),
    form("READONLY; APPEND $a $id; GET $a; READWRITE", &[Length(0), Contents(0)]),
    form("EVAL return(redis.call('append',KEYS[1],ARGV[1])) 1 $a $id", &[Length(0)]),
    form(
        "ONCE $id EVAL return(redis.call('append',KEYS[1],ARGV[1])) 1 $a $id; GET $a",
        &[Length(0), Contents(0)],
    ),
    form("MULTI; APPEND $a $id; SPOP $a-set; SADD $a-set $id; EXEC", &[Length(0), Popped, Unchecked]),
    form("MULTI; APPEND $a $id; APPEND $b $id; EXEC; SESSION GET", &[Length(0), Length(1), Token]),
    form("MULTI; ONCE $id; APPEND $a $id; APPEND $b $id; EXEC", &[Length(0), Length(1)]),
    form("MULTI; GET $a; GET $b; APPEND $a $id; EXEC", &[Contents(0), Contents(1), Length(0)]),
];

pub(super) const READS: &[Form] = &[
    FOLLOWER_READ,
    form("READONLY; SESSION SET LATEST; GET $a", &[Contents(0)]),
    form("MGET $a $a-none", &[Contents(0), Unchecked]),
    form("MGET $a $b", &[Contents(0), Contents(1)]),
    form("MULTI; GET $a; EXEC", &[Contents(0)]),
    form("EVAL return(redis.call('get',KEYS[1])) 1 $a", &[Contents(0)]),
    form("EVAL_RO return(redis.call('get',ARGV[1])) 1 $a-none $a", &[Contents(0)]),
];

/// Transactions that write nothing.
pub(super) const SNAPSHOTS: &[Form] = &[
    form("MGET $a $b", &[Contents(0), Contents(1)]),
    form("MULTI; GET $a; GET $b; EXEC", &[Contents(0), Contents(1)]),
    form("MULTI; GET $a; GET $b; DEL $a-none; EXEC", &[Contents(0), Contents(1), Unchecked]),
    form("MULTI; EVAL return(redis.call('get',KEYS[1])) 1 $a; GET $b; EXEC", &[Contents(0), Contents(1)]),
];
