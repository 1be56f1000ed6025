//! Change feeds: the `FEED` commands (`docs/build/change-feeds.md`, `docs/decisions/0075-change-feeds.md`).
//!
//! ```text
//! at the client's node    task/        one call           plan.rs     its logs, from the cursor and the catalog
//!                         merge.rs     their order        lane.rs     one log          output.rs   the reply
//!                         questions.rs retries            consumers.rs  named cursors  cursor.rs
//!                         shared_reads.rs  one read for many blocked consumers
//! at a group's leader     holder.rs    answers            scans.rs    the scans of its replicas
//!                         history.rs   a log's records in memory and on disk
//! at every replica        retention/   the records on disk, for named consumers
//! ```
//! The logs are part of the partitions (`keypact_data`'s `feed`), and the catalog has their lineage.

pub(crate) mod consumers;
mod cursor;
mod history;
mod holder;
mod lane;
mod link;
mod merge;
mod message;
mod output;
mod plan;
mod questions;
mod request;
pub(crate) mod retention;
mod scans;
mod shared_reads;
mod task;

use bytes::Bytes;
pub(crate) use consumers::FeedReader;
use consumers::{Save, Survey, User};
use cursor::Cursor;
pub(crate) use cursor::cursor_at;
use holder::Holder;
use keypact_catalog::{Feature, Indexes, Table};
use keypact_data::{Command, describe};
use keypact_protocol::{GroupId, NodeId};
use keypact_resp::{ErrorReply, Value};
use keypact_router::Services;
use keypact_shared::api::io::LogLevel;
use keypact_shared::env::notices::Notice;
use keypact_shared::errors;
use keypact_shared::ids::SessionId;
use keypact_shared::peers::inquiry::Ids;
use keypact_support::sorted::{SortedMap, SortedSet};
use link::Link;
use message::{Envelope, Message};
use request::{Options, Origin, Selection, consumer_name};
pub(crate) use retention::RetentionReport;
use shared_reads::{Overlap, SharedReads};
use task::{Finished, Purpose, Ran, Task};

use crate::command::Caller;

const SECOND_NS: u64 = 1_000_000_000;
/// The period at which a node measures the lag of the named consumers.
const SURVEY_NS: u64 = 2 * SECOND_NS;

mod tag {
    pub(super) const TASKS: u64 = 0;
    pub(super) const SCANS: u64 = 1;
    pub(super) const SURVEY: u64 = 2;
    pub(super) const RETENTION: u64 = 3;
    pub(super) const PAUSES: u64 = 4;
    /// Jobs.
    pub(super) const MERGE: u64 = 0;
    pub(super) const ENCODING: u64 = 1;
    pub(super) const PINS: u64 = 2;
}

/// Who gets a task's result.
enum Recipient {
    Client(Caller),
    /// The cursor is stored first.
    Catalog(Caller, Save),
    /// The parked consumers get a shared read's error.
    ParkedConsumers,
    /// A survey, and the index of the consumer in it.
    Survey(u64, usize),
}

/// A change of the catalog in flight.
enum Change {
    Save(Save, Cursor),
    /// With whether the consumer existed.
    Forget(bool),
}

struct Running {
    task: Task,
    recipient: Recipient,
    wake_ns: u64,
    /// The logs under which it is among the watchers.
    watched: SortedSet<GroupId>,
    /// The answers that came while it was in a job.
    postponed: Vec<(NodeId, Envelope)>,
}

#[derive(Default)]
pub struct Feeds {
    link: Link,
    holder: Holder,
    shared_reads: SharedReads,
    tasks: SortedMap<u64, Running>,
    ids: Ids,
    by_session: SortedMap<SessionId, u64>,
    /// The tasks that have had input since they last advanced.
    active: SortedSet<u64>,
    wakes: SortedSet<(u64, u64)>,
    /// The tasks to tell when a log grows.
    watchers: SortedSet<(GroupId, u64)>,
    /// The catalog revision that the tasks were last told of.
    revision: u64,
    /// By tag.
    changes: SortedMap<u64, (Caller, Change)>,
    surveys: SortedMap<u64, Survey>,
    is_survey_due: bool,
    /// The result of the last survey without a client.
    consumers: Vec<FeedReader>,
}

fn map<const N: usize>(fields: [(&'static str, Value); N]) -> Value {
    Value::Map(fields.into_iter().map(|(name, value)| (Value::bulk(name), value)).collect())
}

/// The reply to `FEED INFO`. With `LATEST` it has ids, which tell a keyspace from a dropped one of the same name.
/// While there are indexes it has their revision, so that a follower need not poll the catalog for them.
fn info(cx: &Services<'_>, is_latest: bool) -> Value {
    let keyspaces = cx.catalog().topology().user_keyspaces().filter(|it| it.can_be_followed());
    let index_revision =
        Indexes::exist(cx.catalog().tables(), None).then(|| cx.catalog().tables().revision(Table::Indexes));
    let rows = keyspaces.map(|keyspace| {
        let name = ("keyspace", Value::bulk(keyspace.name.clone()));
        let database = ("database", Value::Integer(cx.catalog().databases().number_of(keyspace).into()));
        let size = ("size", Value::Integer(keyspace.policy.feed_bytes() as i64));
        let id = is_latest.then(|| ("id", Value::Integer(keyspace.id.0.into())));
        let revision =
            index_revision.map(|revision| ("index_revision", Value::Integer(revision.cast_signed())));
        let fields = [name, database, size].into_iter().chain(id).chain(revision);
        Value::Map(fields.map(|(name, value)| (Value::bulk(name), value)).collect())
    });
    Value::Array(rows.collect())
}

/// Whether a restore of the cluster, or of a keyspace that the command names, is unfinished.
fn is_restoring(cx: &Services<'_>, command: &Command) -> bool {
    let is_selected = |id| {
        let selection = Selection::parse(command.argument(2).unwrap_or_default());
        let keyspaces = selection.and_then(|selection| selection.resolve(cx.catalog()));
        keyspaces.is_ok_and(|keyspaces| keyspaces.iter().any(|keyspace| keyspace.id == id))
    };
    cx.catalog().routes().restoring().is_cluster
        || cx.catalog().routes().restoring().keyspace.is_some_and(is_selected)
}

impl Feeds {
    pub fn consumers(&self) -> &[FeedReader] {
        &self.consumers
    }

    pub fn retention_report(&self) -> RetentionReport {
        self.holder.retention.report()
    }

    fn blocking_task(&self, session: SessionId) -> Option<u64> {
        self.by_session.get(&session).copied().filter(|id| self.tasks[id].task.may_block())
    }

    /// Whether the connection is in a `FEED READ` with `BLOCK`.
    pub fn is_blocked(&self, session: SessionId) -> bool {
        self.blocking_task(session).is_some()
    }

    /// The number of such connections. O(calls).
    pub fn blocked_count(&self) -> usize {
        self.by_session.values().filter(|id| self.tasks[id].task.may_block()).count()
    }

    /// Ends such a call as its timeout would, or with an error. Returns whether there was one.
    pub fn unblock(&mut self, cx: &mut Services<'_>, session: SessionId, error: Option<ErrorReply>) -> bool {
        let Some(id) = self.blocking_task(session) else { return false };
        if let Some(error) = error {
            self.finish(cx, id, Err(error));
        } else {
            self.tasks.entry(id).and_modify(|running| running.task.end_block());
            self.active.insert(id);
            self.flush(cx);
        }
        true
    }

    pub fn command(&mut self, cx: &mut Services<'_>, caller: Caller, command: &Command) {
        let reply = match command.spec().name {
            "feed|help" => describe::help("feed"),
            _ if !cx.catalog().supports(Feature::ChangeFeeds) => errors::needs_upgrade(),
            "feed|info" if command.arguments().len() == 2 => info(cx, false),
            "feed|readers" => return self.survey(cx, Some(caller)),
            "feed|read" | "feed|scan" if is_restoring(cx, command) => errors::loading(),
            _ => match self.begin(cx, caller, command) {
                Ok(()) => return,
                Err(error) => error.into(),
            },
        };
        cx.reply(caller.session, caller.seq, reply);
    }

    fn begin(&mut self, cx: &mut Services<'_>, caller: Caller, command: &Command) -> Result<(), ErrorReply> {
        let argument = |index| command.argument(index).unwrap_or_default();
        let name = command.spec().name;
        let selection = if name == "feed|info" { Selection::All } else { Selection::parse(argument(2))? };
        let mut recipient = Recipient::Client(caller);
        let (purpose, origin, options) = match name {
            "feed|info" if command.arguments().len() == 3 && argument(2).eq_ignore_ascii_case(b"LATEST") => {
                (Purpose::Describe, Origin::Now, Options::default())
            }
            "feed|info" => return Err(ErrorReply::fixed("ERR", "syntax error")),
            "feed|read" => (Purpose::Read, Origin::of_read(cx, argument(3))?, Options::parse(command, true)?),
            "feed|scan" => {
                (Purpose::Scan, Origin::of_scan(cx, argument(3))?, Options::parse(command, false)?)
            }
            "feed|lag" => {
                (Purpose::Lag { is_strict: true }, Origin::of_read(cx, argument(3))?, Options::default())
            }
            "feed|save" => {
                let key = consumers::key_of(&selection, &consumer_name(argument(3))?);
                let origin = Origin::of_read(cx, argument(4))?;
                recipient = Recipient::Catalog(caller, Save::new(cx, User::of(command), key, &origin));
                (Purpose::Resolve, origin, Options::default())
            }
            _ => {
                let key = consumers::key_of(&selection, &consumer_name(argument(3))?);
                let exists = cx.catalog().tables().get(Table::FeedReaders, &key).is_some();
                let entry = consumers::forget(cx, &User::of(command), key)?;
                self.change_catalog(cx, caller, entry, Change::Forget(exists));
                return Ok(());
            }
        };
        let id = self.start(recipient, |id| Task::new(cx, id, purpose, selection, origin, options));
        self.by_session.insert(caller.session, id);
        Ok(())
    }

    fn start(&mut self, recipient: Recipient, task: impl FnOnce(u64) -> Task) -> u64 {
        let id = self.ids.allocate();
        let running = Running {
            task: task(id),
            recipient,
            wake_ns: u64::MAX,
            watched: SortedSet::new(),
            postponed: Vec::new(),
        };
        self.tasks.insert(id, running);
        self.active.insert(id);
        id
    }

    fn remove(&mut self, id: u64) -> Option<Running> {
        let running = self.tasks.remove(&id)?;
        self.wakes.remove(&(running.wake_ns, id));
        running.watched.iter().for_each(|log| _ = self.watchers.remove(&(*log, id)));
        if let Recipient::Client(caller) | Recipient::Catalog(caller, ..) = &running.recipient {
            self.by_session.remove(&caller.session);
        }
        self.shared_reads.remove(id);
        self.unpark(id);
        Some(running)
    }

    /// Takes a consumer from its shared read, if it has one. A shared read ends with its last consumer.
    fn unpark(&mut self, id: u64) {
        if let Some(shared_read) = self.shared_reads.leave(id) {
            self.remove(shared_read);
        }
    }

    fn change_catalog(&mut self, cx: &mut Services<'_>, caller: Caller, entry: Bytes, change: Change) {
        let id = self.ids.allocate();
        self.changes.insert(id, (caller, change));
        cx.change_catalog(id, entry);
    }

    fn save(&mut self, cx: &mut Services<'_>, caller: Caller, mut save: Save, cursor: Cursor) {
        match save.entry(cx, &cursor) {
            Ok(entry) => self.change_catalog(cx, caller, entry, Change::Save(save, cursor)),
            Err(error) => cx.reply(caller.session, caller.seq, error.into()),
        }
    }

    fn finish_change(&mut self, cx: &mut Services<'_>, tag: u64, outcome: Value) {
        let Some((caller, change)) = self.changes.remove(&tag) else { return };
        let reply = match change {
            Change::Save(save, cursor) if save.may_repeat(&outcome) => {
                return self.save(cx, caller, save, cursor);
            }
            Change::Forget(has_existed) if outcome.is_ok() => Value::Integer(has_existed.into()),
            _ => outcome,
        };
        cx.reply(caller.session, caller.seq, reply);
    }

    fn survey(&mut self, cx: &mut Services<'_>, caller: Option<Caller>) {
        let id = self.ids.allocate();
        let mut survey = Survey::new(cx, caller);
        let purpose = Purpose::Lag { is_strict: caller.is_some() };
        for index in 0..survey.consumers.len() {
            let FeedReader { keyspaces, cursor, .. } = &survey.consumers[index];
            match (Selection::parse(keyspaces.as_bytes()), Origin::of_read(cx, cursor.as_bytes())) {
                (Ok(selection), Ok(origin)) => {
                    let task = |id| Task::new(cx, id, purpose, selection, origin, Options::default());
                    self.start(Recipient::Survey(id, index), task);
                }
                (Err(error), _) | (_, Err(error)) => survey.record(index, Err(error)),
            }
        }
        self.surveys.insert(id, survey);
        self.finish_survey(cx, id);
    }

    fn finish_survey(&mut self, cx: &mut Services<'_>, id: u64) {
        if !self.surveys.get(&id).is_some_and(Survey::is_complete) {
            return;
        }
        let survey = self.surveys.remove(&id).expect("it was just found");
        match survey.caller {
            Some(caller) => cx.reply(caller.session, caller.seq, survey.to_value()),
            None => {
                cx.holds_mut().has_unread_closed_feed = survey.has_unread_closed_feed;
                self.holder.retention.observe(&survey.consumers, cx.now_ns());
                self.consumers = survey.consumers;
                self.is_survey_due = false;
                self.schedule_survey(cx, SURVEY_NS);
            }
        }
    }

    /// A cluster without named consumers has no timer.
    fn schedule_survey(&mut self, cx: &mut Services<'_>, delay_ns: u64) {
        let has_consumers =
            !self.consumers.is_empty() || cx.catalog().tables().rows(Table::FeedReaders).next().is_some();
        if has_consumers && !self.is_survey_due {
            self.is_survey_due = true;
            cx.set_timer(tag::SURVEY, cx.now_ns() + delay_ns);
        }
    }

    pub fn notice(&mut self, cx: &mut Services<'_>, notice: Notice) {
        match notice {
            Notice::Message { from, bytes } if !self.link.receive(from, &bytes) => cx.log(
                LogLevel::Warn,
                "peer",
                None,
                format!("ignored a malformed feed message from node {}", from.0),
            ),
            Notice::Done { group, tag, outcome } => {
                self.holder.resume(cx, &mut self.link, group, tag, outcome)
            }
            Notice::FeedGrown { group } | Notice::Leadership { group } => {
                self.holder.report_change(&mut self.link, group)
            }
            Notice::Unreachable(_) => {
                let watchers = core::mem::take(&mut self.watchers);
                watchers.into_iter().for_each(|(log, id)| self.tell_changed(log, id));
            }
            Notice::Start | Notice::CatalogChanged => {
                self.schedule_survey(cx, 1);
                if self.revision != cx.catalog().revision() {
                    self.revision = cx.catalog().revision();
                    self.active.extend(self.tasks.keys());
                    self.holder.retention.delete_excluded(cx);
                }
            }
            Notice::FeedTrimmed => self.holder.retention.collect(cx, None),
            Notice::FeedFiles(event) => {
                self.holder.retention.on_file_event(cx, &mut self.link, event);
                self.holder.resume_loaded(cx, &mut self.link);
            }
            Notice::Timer(tag::RETENTION) => {
                self.holder.retention.tick(cx, &mut self.link);
                self.holder.resume_loaded(cx, &mut self.link);
            }
            Notice::Timer(tag::SCANS) => self.holder.scans.expire(cx),
            Notice::Timer(tag::PAUSES) => self.holder.resume_paused(cx, &mut self.link),
            Notice::Timer(tag::SURVEY) => self.survey(cx, None),
            Notice::Timer(_) => {
                self.active.extend(self.wakes.range(..=(cx.now_ns(), u64::MAX)).map(|(_, id)| *id));
                self.set_timer(cx);
            }
            Notice::JobDone { tag: tag::ENCODING, output } => link::on_encoded(cx, output),
            Notice::JobDone { tag: tag::PINS, output } => {
                self.holder.resume_pinned(cx, &mut self.link, output)
            }
            Notice::JobDone { output, .. } => {
                let (id, ran): (u64, Ran) = output.take();
                let Some(running) = self.tasks.get_mut(&id) else { return cx.jobs_mut().discard(ran) };
                running.task.on_merged(cx, ran);
                self.link.incoming.extend(running.postponed.drain(..));
                self.active.insert(id);
            }
            Notice::Reply { tag, value } => self.finish_change(cx, tag, value),
            Notice::Closed(session) => {
                if let Some(mut running) =
                    self.by_session.get(&session).copied().and_then(|id| self.remove(id))
                {
                    running.task.abandon_scan(cx, &mut self.link);
                }
            }
            _ => {}
        }
    }

    fn tell_changed(&mut self, log: GroupId, id: u64) {
        if let Some(running) = self.tasks.get_mut(&id) {
            running.watched.remove(&log);
            running.task.on_changed(log);
            self.active.insert(id);
        }
    }

    fn receive(&mut self, cx: &mut Services<'_>, from: NodeId, (message, payload): Envelope) {
        match message {
            Message::Ask(ask) => self.holder.ask(cx, &mut self.link, from, ask),
            Message::Lease { scan, first, is_open } => self.holder.scans.renew(cx, scan, first, is_open),
            Message::Changed(log) => {
                let watchers: Vec<_> =
                    self.watchers.extract_if((log, 0)..=(log, u64::MAX), |_| true).collect();
                watchers.into_iter().for_each(|(_, id)| self.tell_changed(log, id));
            }
            Message::Answer(subject, answer) => {
                let Some(running) = self.tasks.get_mut(&subject.task) else { return };
                if running.task.is_in_job() {
                    return running.postponed.push((from, (Message::Answer(subject, answer), payload)));
                }
                running.task.on_answer(cx, &mut self.link, (from, subject), answer, payload);
                self.active.insert(subject.task);
            }
            about_segments => {
                let payload = payload.into_iter().next().unwrap_or_default();
                self.holder.retention.receive(cx, &mut self.link, from, about_segments, payload);
                self.holder.resume_loaded(cx, &mut self.link);
            }
        }
    }

    #[inline]
    pub fn has_input(&self) -> bool {
        !self.active.is_empty() || !self.link.is_idle()
    }

    /// Handles the messages that have arrived, advances the tasks that had input, and sends what all of that has produced.
    pub fn flush(&mut self, cx: &mut Services<'_>) {
        while let Some((from, envelope)) = self.link.incoming.pop_front() {
            self.receive(cx, from, envelope);
        }
        while let Some(id) = self.active.pop_first() {
            self.advance(cx, id);
        }
        self.set_timer(cx);
        self.link.flush(cx);
    }

    fn advance(&mut self, cx: &mut Services<'_>, id: u64) {
        let Some(running) = self.tasks.get_mut(&id) else { return };
        if let Some(cursor) = self.shared_reads.cursor_of(id) {
            if running.task.is_block_over(cx) {
                self.finish(cx, id, Ok(Finished::of_read(cx, cursor, Vec::new())));
            }
            return;
        }
        let parked_consumers = self.shared_reads.begin_advance(id);
        if let Some(result) = running.task.advance(cx, &mut self.link, parked_consumers.as_ref()) {
            return self.finish(cx, id, result);
        }
        // Before the answers, because the report of a change may overtake one.
        for log in running.task.asked_logs().filter(|log| running.watched.insert(*log)) {
            self.watchers.insert((log, id));
        }
        // A lone consumer would gain nothing, and learn of a change one round trip later.
        let parked = (self.by_session.len() > 1).then(|| running.task.park(cx, &mut self.link)).flatten();
        self.wakes.remove(&(running.wake_ns, id));
        running.wake_ns = match parked {
            Some(_) => running.task.block_end_ns().expect("only a blocked reader is parked"),
            None => running.task.wake_ns(cx),
        };
        self.wakes.insert((running.wake_ns, id));
        if let Some((selection, cursor, filter)) = parked {
            let task = |shared_read| Task::shared_read(cx, shared_read, selection.clone(), cursor.clone());
            let shared_read = self.start(Recipient::ParkedConsumers, task);
            self.shared_reads.add(shared_read, &selection, cursor.clone(), (id, filter));
            self.settle_shared_read(cx, shared_read, cursor, Vec::new());
        } else if let Some((cursor, concerned)) = parked_consumers.and_then(|_| running.task.take_progress())
        {
            self.settle_shared_read(cx, id, cursor, concerned);
        }
    }

    /// Notes where a shared read has stopped, and lets the consumers continue that want the next transaction.
    fn settle_shared_read(&mut self, cx: &Services<'_>, id: u64, cursor: Cursor, concerned: Vec<u64>) {
        if let Overlap::Merged { target, raised } = self.shared_reads.record_place(id, cursor) {
            self.remove(id);
            raised.into_iter().for_each(|cursor| self.resume(cx, target, cursor));
        }
        self.active.extend((!concerned.is_empty()).then_some(id));
        for consumer in concerned {
            // It may have left while a job had the merge.
            let Some(cursor) = self.shared_reads.cursor_of(consumer).cloned() else { continue };
            self.resume(cx, consumer, cursor);
            self.unpark(consumer);
        }
    }

    fn resume(&mut self, cx: &Services<'_>, id: u64, cursor: Cursor) {
        let running = self.tasks.get_mut(&id).expect("a task that ends is taken from the shared reads");
        running.task.resume(cx, &mut self.link, cursor);
        self.active.insert(id);
    }

    /// For the next task that is not due yet.
    fn set_timer(&self, cx: &mut Services<'_>) {
        if let Some((at_ns, _)) = self.wakes.range((cx.now_ns() + 1, 0)..(u64::MAX, 0)).next() {
            cx.set_timer_no_later(tag::TASKS, *at_ns);
        }
    }

    fn finish(&mut self, cx: &mut Services<'_>, id: u64, result: Result<Finished, ErrorReply>) {
        let parked_consumers = self.shared_reads.remove(id);
        let Some(Running { recipient, .. }) = self.remove(id) else { return };
        let (caller, reply) = match (recipient, result) {
            (Recipient::ParkedConsumers, result) => {
                let Err(error) = result else { unreachable!("a shared read has no changes and no timeout") };
                return parked_consumers
                    .into_iter()
                    .for_each(|consumer| self.finish(cx, consumer, Err(error.clone())));
            }
            (Recipient::Survey(survey, index), result) => {
                let lag = result
                    .map(|it| if let Finished::Lag(lag) = it { lag } else { unreachable!("it measures") });
                self.surveys.entry(survey).and_modify(|survey| survey.record(index, lag));
                return self.finish_survey(cx, survey);
            }
            (Recipient::Catalog(caller, save), Ok(Finished::Cursor(cursor))) => {
                return self.save(cx, caller, save, cursor);
            }
            (Recipient::Client(caller) | Recipient::Catalog(caller, ..), result) => match result {
                Ok(Finished::Reply(reply)) => (caller, reply),
                Ok(Finished::Lag(lag)) => {
                    let fields =
                        [("lag_bytes", lag.bytes), ("lag_ms", lag.age_ms), ("complete_ms", lag.complete_ms)];
                    (caller, map(fields.map(|(name, number)| (name, Value::Integer(number as i64)))))
                }
                Ok(Finished::Cursor(_)) => unreachable!("only a save resolves a cursor"),
                Err(error) => (caller, error.into()),
            },
        };
        cx.reply(caller.session, caller.seq, reply);
    }
}
