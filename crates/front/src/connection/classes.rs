//! Sorts commands into classes, which decide who answers a command and what it must wait for.
//!
//! For example, `GET` is `Fast` and goes straight to the node, while `INFO` is `Server` and waits until the connection's earlier
//! commands are answered. The rules that depend only on a command and its connection's state are here too.

use keypact_data::internal::Owner;
use keypact_data::table::{self, Spec};
use keypact_data::{Command, Flags};
use keypact_node::Node;
use keypact_resp::{ErrorReply, Version};

use super::profile::Profile;
use crate::users::permissions::{changes_named_reader, is_keypact};

const SELECT_REFUSED: &str =
    "the last SELECT on this connection failed, so this command was not run; SELECT a valid database first";

/// How the dispatcher treats a command.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Class {
    /// Goes to the node and takes constant time.
    Fast,
    /// Goes to the node.
    Data,
    /// Goes to the node and may wait without a deadline.
    Blocking,
    /// Goes to the node, and may be a dry run, whose reply the server completes.
    KeyspaceChange,
    /// Goes to the node, whose reply may name keys that the user may not read: any other `KEYSPACE` command, for example.
    Report,
    /// Goes to the node with the name of its user.
    NamedReader,
    /// The server answers it, independently of earlier commands.
    Immediate,
    /// The server answers it once earlier commands are answered.
    Server,
    Select,
    Subscription,
    Multi,
    Exec,
    Discard,
    Watch,
    Reset,
    Quit,
    Sync,
}

impl Class {
    fn uses_data(self) -> bool {
        use Class::{Blocking, Data, Fast, KeyspaceChange, NamedReader, Report, Watch};
        matches!(self, Fast | Data | Blocking | KeyspaceChange | Report | NamedReader | Watch)
    }
}

/// The [`Class`] of each command id.
pub(crate) struct Classes(Vec<Class>);

impl Classes {
    /// With `is_standalone`, the server answers `CLUSTER`, with an error.
    pub(crate) fn new(is_standalone: bool) -> Classes {
        let mut classes = vec![Class::Data; table::MAX_IDS];
        for spec in table::TABLE.iter() {
            let is_refused = is_standalone && spec.container() == Some("cluster");
            classes[usize::from(spec.id.0)] = if is_refused { Class::Server } else { classify(spec) };
        }
        Classes(classes)
    }

    #[inline]
    pub(crate) fn is_fast(&self, command: &Command) -> bool {
        self.0[usize::from(command.id().0)] == Class::Fast
    }

    #[inline]
    pub(crate) fn of(&self, command: &Command) -> Class {
        match self.0[usize::from(command.id().0)] {
            Class::Blocking if omits_block_option(command) => Class::Data,
            class => class,
        }
    }
}

/// Whether the command would block only with the option `BLOCK`, and does not have it.
#[inline]
fn omits_block_option(command: &Command) -> bool {
    matches!(command.spec().name, "xread" | "xreadgroup" | "feed|read")
        && !command.arguments().iter().any(|word| word.eq_ignore_ascii_case(b"BLOCK"))
}

fn classify(spec: &Spec) -> Class {
    match spec.name {
        "ping" | "echo" => Class::Immediate,
        "select" => Class::Select,
        "multi" => Class::Multi,
        "exec" => Class::Exec,
        "discard" => Class::Discard,
        "watch" => Class::Watch,
        "reset" => Class::Reset,
        "quit" => Class::Quit,
        "sync" => Class::Sync,
        "set" | "once" | "client|caching" => Class::Fast,
        "wait" | "waitaof" | "feed|read" => Class::Blocking,
        "keyspace|create" | "keyspace|alter" | "keyspace|drop" => Class::KeyspaceChange,
        name if name.ends_with("subscribe") => Class::Subscription,
        _ if is_server_command(spec) => Class::Server,
        "txn|info" | "backup|info" => Class::Report,
        _ if spec.container() == Some("keyspace") => Class::Report,
        _ if changes_named_reader(spec) => Class::NamedReader,
        _ if spec.flags.contains(Flags::BLOCKING) => Class::Blocking,
        _ if spec.flags.contains(Flags::FAST) => Class::Fast,
        _ => Class::Data,
    }
}

/// A script counts unless the node knows that it only reads.
pub(super) fn may_write(command: &Command, node: &Node) -> bool {
    let spec = command.spec();
    (spec.is_write() || spec.flags.contains(Flags::MAY_REPLICATE)) && !node.is_read_only_script(command)
}

/// Why the connection's state forbids a command.
#[inline]
pub(crate) fn refusal(profile: &Profile, command: &Command, class: Class) -> Option<ErrorReply> {
    let spec = command.spec();
    if profile.sentinel.is_some()
        && let Some(error) = super::sentinel_port::refusal(command)
    {
        return Some(error);
    }
    if profile.account.is_none() && !spec.flags.contains(Flags::NO_AUTH) && !is_keypact(command, "join") {
        return Some(ErrorReply::fixed("NOAUTH", "Authentication required."));
    }
    if profile.is_subscribed
        && profile.version == Version::Resp2
        && !matches!(class, Class::Subscription | Class::Reset | Class::Quit)
        && spec.name != "ping"
    {
        return Some(ErrorReply::err(format!(
            "Can't execute '{}': only (P|S)SUBSCRIBE / (P|S)UNSUBSCRIBE / PING / QUIT / RESET are allowed in this context",
            spec.name
        )));
    }
    if profile.is_select_refused && class.uses_data() {
        return Some(ErrorReply::err(SELECT_REFUSED));
    }
    None
}

/// Whether the server answers this command, and not the node.
pub(crate) fn is_server_command(spec: &Spec) -> bool {
    matches!(spec.owner(), Some(Owner::Server | Owner::Acl)) || spec.name.ends_with("|help")
}
