//! Backup and restore of a running cluster, and the salvage of stopped nodes' data.
//!
//! A backup or restore belongs to one client connection, whose node coordinates it, and ends when that closes.

mod capture;
mod gossip_export;
pub(crate) mod indexes;
pub(crate) mod layout;
pub(crate) mod marker;
mod message;
mod restore;
mod round;
mod routing;
pub(crate) mod salvage;
mod sources;

use bytes::Bytes;
use capture::Capture;
use keypact_catalog::{Catalog, Feature, KeyspaceState, Restoring};
use keypact_data::{Command, describe};
use keypact_protocol::NodeId;
use keypact_resp::{ErrorReply, Value};
use keypact_router::Services;
use keypact_shared::api::io::LogLevel;
use keypact_shared::env::notices::Notice;
use keypact_shared::errors;
use keypact_shared::ids::SessionId;
use keypact_shared::peers::inquiry::Ids;
use keypact_support::sorted::SortedMap;
pub(crate) use layout::KeyspaceSummary;
use marker::Scope;
use message::Message;
use restore::Restore;
use sources::Sources;

use crate::feed::consumers::{self, FeedReader};

/// Names the record stream that this release reads and writes.
pub const FORMAT: &str = "keypact-backup-1";
/// The end of the error for a snapshot that a drain has taken away. That happens at most once for each replica that is dropped.
#[doc(hidden)]
pub const DRAINED: &str = "has moved during a drain";

const SECOND_NS: u64 = 1_000_000_000;
/// Small enough that encoding one does not delay clients noticeably.
const PAGE_BYTES: usize = 64 << 10;
/// Each backup keeps the old values of overwritten keys.
const BACKUPS_MAX: usize = 4;

fn wake_at(cx: &mut Services<'_>, at_ns: u64) {
    cx.set_timer_no_later(0, at_ns);
}

enum Job {
    Backup(Box<Capture>),
    Restore(Box<Restore>),
}

#[derive(Default)]
pub struct Backups {
    /// Each with the number of the connection's unanswered command.
    jobs: SortedMap<SessionId, (Job, Option<u64>)>,
    sources: Sources,
    tags: Ids,
    logged: Restoring,
}

impl Backups {
    pub fn command(&mut self, cx: &mut Services<'_>, session: SessionId, seq: u64, command: Command) {
        let reply = match command.spec().name {
            "backup|help" => describe::help("backup"),
            _ if !cx.catalog().supports(Feature::Backups) => errors::needs_upgrade(),
            "backup|info" => match self.jobs.get(&session) {
                Some((Job::Backup(capture), _)) => info(cx, Some(capture)),
                _ => info(cx, None),
            },
            "backup|catalog" => catalog_since(cx, command.argument(2).unwrap_or_default()),
            "backup|cursor" => match self.jobs.get(&session) {
                Some((Job::Backup(capture), _)) => capture.cursor.clone(),
                _ => Value::error("ERR", "this connection has no backup, or it timed out"),
            },
            "backup|begin" if marker::is_restore_unfinished(cx.catalog()) => errors::loading(),
            _ => match self.start(cx, session, &command) {
                Ok(()) => {
                    self.jobs.entry(session).and_modify(|(_, pending)| *pending = Some(seq));
                    return self.advance(cx);
                }
                Err(error) => {
                    self.end(cx, session);
                    error.into()
                }
            },
        };
        cx.reply(session, seq, reply);
    }

    fn start(
        &mut self,
        cx: &mut Services<'_>,
        session: SessionId,
        command: &Command,
    ) -> Result<(), ErrorReply> {
        let id = cx.boot_id().wrapping_add(self.tags.allocate());
        let argument = command.argument(2).unwrap_or_default();
        let job = match (command.spec().name, self.jobs.get_mut(&session).map(|(job, _)| job)) {
            ("backup|begin" | "backup|restore", _) if argument != FORMAT.as_bytes() => {
                return Err(ErrorReply::err(format!("unknown backup format; this node supports {FORMAT}")));
            }
            ("backup|begin", None) if self.sources.backups() >= BACKUPS_MAX => {
                return Err(ErrorReply::err(format!("at most {BACKUPS_MAX} backups can run at a time")));
            }
            ("backup|begin", None) => {
                Job::Backup(Box::new(Capture::new(id, extent_of(command)?, cx.now_ns())))
            }
            ("backup|restore", None | Some(Job::Restore(_))) => {
                let (scope, replaces) = Scope::parse(cx.catalog(), command)?;
                Job::Restore(Box::new(Restore::begin(cx, id, scope, replaces)?))
            }
            ("backup|abort", None | Some(Job::Restore(_))) => Job::Restore(Box::new(Restore::abort(cx, id)?)),
            ("backup|read", Some(Job::Backup(capture))) => {
                capture.read(cx);
                return Ok(());
            }
            ("backup|load", Some(Job::Restore(restore))) => return restore.load(cx, argument),
            ("backup|finish", Some(Job::Restore(restore))) => return restore.finish(cx),
            (_, None) => {
                return Err(ErrorReply::err("this connection has no backup or restore, or it timed out"));
            }
            (_, Some(_)) => {
                return Err(ErrorReply::err(
                    "unexpected step; this connection's backup or restore has ended",
                ));
            }
        };
        self.jobs.insert(session, (job, None));
        Ok(())
    }

    fn end(&mut self, cx: &mut Services<'_>, session: SessionId) {
        if let Some((Job::Backup(capture), _)) = self.jobs.remove(&session) {
            Message::Release { job: capture.job }.broadcast(cx);
        }
    }

    pub fn notice(&mut self, cx: &mut Services<'_>, notice: Notice) {
        match notice {
            Notice::Start | Notice::CatalogChanged => marker::log_change(cx, &mut self.logged),
            Notice::Timer(_) => self.sources.tick(cx),
            Notice::JobDone { output, .. } => self.sources.on_loaded(cx, output),
            Notice::Closed(session) => self.end(cx, session),
            Notice::Done { group, .. } if cx.is_lent(group) => return cx.postpone(group, notice),
            Notice::Done { group, tag, outcome } => self.sources.on_barrier(cx, group, tag, &outcome),
            Notice::Message { from, bytes } => self.receive(cx, from, &bytes),
            Notice::Reply { tag, value } => {
                for (job, _) in self.jobs.values_mut() {
                    if let Job::Restore(restore) = job {
                        restore.on_reply(cx, tag, &value);
                    }
                }
            }
            _ => return,
        }
        self.advance(cx);
    }

    fn receive(&mut self, cx: &mut Services<'_>, from: NodeId, bytes: &Bytes) {
        match Message::decode(bytes) {
            Some((Message::Lease { job, hold }, _)) => self.sources.renew(cx, job, hold),
            Some((Message::Release { job }, _)) => self.sources.release(cx, job),
            Some((Message::Ask(subject, question), _))
                if question.needs_partition() && cx.is_lent(subject.group) =>
            {
                cx.postpone(subject.group, Notice::Message { from, bytes: bytes.clone() })
            }
            Some((Message::Ask(subject, message::Question::Read), _))
                if cx
                    .partition(subject.group)
                    .is_some_and(|partition| partition.walks().export_awaits_disk(subject.job)) =>
            {
                cx.postpone_until_read(subject.group, Notice::Message { from, bytes: bytes.clone() })
            }
            Some((Message::Ask(subject, question), _)) => self.sources.ask(cx, from, subject, question),
            Some((Message::Answer(subject, answer), page)) => {
                for (job, _) in self.jobs.values_mut() {
                    match job {
                        Job::Backup(capture) if capture.job == subject.job => {
                            return capture.on_answer(cx, from, subject, answer, page);
                        }
                        Job::Restore(restore) if restore.job == subject.job => {
                            return restore.on_answer(from, subject, answer);
                        }
                        _ => {}
                    }
                }
            }
            None => cx.log(
                LogLevel::Warn,
                "peer",
                None,
                format!("ignored a malformed backup message from node {}", from.0),
            ),
        }
    }

    fn advance(&mut self, cx: &mut Services<'_>) {
        let mut ended = Vec::new();
        for (&session, (job, pending)) in &mut self.jobs {
            let (reply, is_last) = match job {
                Job::Backup(capture) => {
                    capture.advance(cx);
                    (capture.take_reply(cx), false)
                }
                Job::Restore(restore) => {
                    restore.advance(cx, &mut self.tags);
                    (restore.reply.take(), restore.is_last_command)
                }
            };
            let Some(reply) = reply else { continue };
            if let Value::Error(error) = &reply {
                cx.log(LogLevel::Warn, "backup", None, format!("a backup or restore failed: {error}"));
            }
            if is_last || matches!(reply, Value::Error(_) | Value::Null) {
                ended.push(session);
            }
            if let Some(seq) = pending.take() {
                cx.reply(session, seq, reply);
            }
        }
        ended.into_iter().for_each(|session| self.end(cx, session));
    }
}

fn extent_of(command: &Command) -> Result<layout::Extent, ErrorReply> {
    match (command.argument(3), command.argument(4)) {
        (None, _) => Ok(layout::Extent::Everything),
        (Some(word), None) if word.eq_ignore_ascii_case(b"NOFEED") => Ok(layout::Extent::WithoutFeed),
        _ => Err(ErrorReply::fixed("ERR", "syntax error")),
    }
}

/// `BACKUP CATALOG`: the time and the revision. If that is above `known`, also the revision of the last `SWAPDB`, the keyspaces and the rows.
fn catalog_since(cx: &Services<'_>, known: &[u8]) -> Value {
    let Some(known) = str::from_utf8(known).ok().and_then(|text| text.parse::<u64>().ok()) else {
        return Value::error("ERR", "value is not an integer or out of range");
    };
    let catalog = cx.catalog();
    let revision = layout::revision(cx.catalog());
    let mut reply = vec![Value::Integer(cx.wall_ms() as i64), Value::Integer(revision as i64)];
    if revision > known {
        reply.push(Value::Integer(catalog.databases().swap_revision() as i64));
        reply.push(layout::to_value(layout::summaries(catalog, &|_| 0)));
        reply.push(Value::Bulk(layout::rows(catalog).freeze()));
    }
    Value::Array(reply)
}

fn info(cx: &Services<'_>, backup: Option<&Capture>) -> Value {
    let catalog = cx.catalog();
    let nodes = catalog.data_nodes().filter(|member| !catalog.topology().is_draining(member.node_id()));
    let edges = nodes.clone().filter(|member| catalog.locations().is_edge(member.node_id()));
    // A keyspace that is being adopted is one of the relocations.
    let is_unsettled = |state| matches!(state, KeyspaceState::Creating | KeyspaceState::Dropping);
    let is_changing = catalog.topology().split().is_some()
        || catalog.topology().user_keyspaces().any(|keyspace| is_unsettled(keyspace.state))
        || Scope::Cluster.awaits_relocation(catalog);
    // A restore cannot load keys into a closed keyspace.
    let mut keyspaces = layout::summaries(catalog, &|_| 0);
    keyspaces.retain(|each| {
        catalog.topology().user_keyspace(each.name.as_bytes()).is_some_and(|it| !it.is_closed())
    });
    let fields = [
        ("restoring", Value::Integer(marker::is_restore_unfinished(catalog).into())),
        ("backing_up", Value::Integer((cx.holds().moves_until_ns > cx.now_ns()).into())),
        ("changing", Value::Integer(is_changing.into())),
        ("nodes", Value::Integer(catalog.locations().count_services(nodes) as i64)),
        ("value_limit", Value::Integer(cx.options().config.value_limit_bytes as i64)),
        ("keyspaces", layout::to_value(keyspaces)),
        ("time_ms", Value::Integer(cx.wall_ms().cast_signed())),
        ("edges", Value::Integer(catalog.locations().count_services(edges) as i64)),
    ];
    let skipped = backup.map(|capture| ("skipped_nodes", capture.describe_skipped(cx)));
    let readers = catalog.supports(Feature::InheritedReaders).then(|| ("readers", describe_readers(catalog)));
    let fields = fields.into_iter().chain(skipped).chain(readers);
    Value::Map(fields.map(|(name, value)| (Value::bulk(name), value)).collect())
}

/// Each named reader's name and keyspaces, and the earlier cluster that it followed or else null.
fn describe_readers(catalog: &Catalog) -> Value {
    let describe = |reader: FeedReader| {
        let earlier = reader.earlier_cluster().map_or(Value::Null, |id| Value::bulk(id.to_owned()));
        Value::Array(vec![Value::bulk(reader.name), Value::bulk(reader.keyspaces), earlier])
    };
    Value::Array(consumers::stored_in(catalog).map(describe).collect())
}
