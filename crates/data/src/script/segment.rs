//! Runs a script that may call `SELECT`, for as long as its data commands stay in this partition.
//!
//! An interpreter cannot move to another node. So a script that uses several databases runs in *segments*: the next partition starts it
//! again, and answers the calls that it has made so far from a *transcript*, without executing them. A script that then makes other
//! calls is refused.
//!
//! ```text
//! transcript = seed, then a packed item for each call: (fingerprint, selected database, is a data command) and the reply
//! ```

use bytes::{Buf, Bytes};
use keypact_resp::{Arguments, ErrorReply, Value, binary};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::host::{Caller, Host};
use super::limits::Exceeded;
use super::vm::Vm;
use crate::containers::packed;
use crate::entry::script::{Call, Request};
use crate::entry::selecting::{Location, Redirect, SegmentEnd, SelectingCall};
use crate::{Command, Place};

/// The first cluster version whose scripts can use other databases.
pub(super) const SELECT_VERSION: u32 = 6;

const MALFORMED: ErrorReply = ErrorReply::fixed("ERR", "malformed script call");
const DIVERGED: ErrorReply = ErrorReply::fixed(
    "ERR",
    "Script made other calls when it was repeated for another database; they must not depend on os.clock or on a library's \
     variables; none of its writes were applied",
);

/// Runs one call of a script.
type Execute = fn(&mut Vm, &mut Host<'_>, &Call<'_>) -> Result<Value, ErrorReply>;

/// The state of a script that may leave the partition.
pub(super) struct Segment {
    /// The database that is selected when the script begins.
    pub(super) selected: u8,
    /// The database of this partition.
    database: u8,
    /// The calls of earlier segments that the script has yet to repeat.
    unrepeated: Bytes,
    /// The transcript of this segment; `None` if no other can follow.
    recorded: Option<Vec<u8>>,
    /// Whether the script has run a data command in any database, and in this one.
    has_used_data: bool,
    has_used_partition: bool,
    /// Where the command belongs at which the script was stopped.
    exit: Option<Location>,
    /// No segment has come before it.
    is_first: bool,
    /// It runs again, with its writes refused for a full disk.
    is_restarted: bool,
}

/// Runs a [`SelectingCall`]. If the whole request must be discarded, it leaves the reason in [`Host::violation`].
#[cold]
pub(super) fn run(
    vm: &mut Vm,
    host: &mut Host<'_>,
    command: &Command,
    execute: Execute,
) -> Result<Value, ErrorReply> {
    let selecting = SelectingCall::parse(command).ok_or(MALFORMED)?;
    let Some(Request::Call(call)) = Request::parse(&selecting.call) else { return Err(MALFORMED) };
    let mut unrepeated = selecting.transcript.clone();
    // `math.random` must return the same numbers in each segment.
    let first_seed = unrepeated.try_get_u64().ok();
    let head = if first_seed.is_some() { Vec::new() } else { host.seed.to_be_bytes().to_vec() };
    let own_seed = host.seed;
    host.seed = first_seed.unwrap_or(own_seed);
    host.segment = Some(Box::new(Segment {
        selected: selecting.selected,
        database: selecting.location().database,
        unrepeated,
        recorded: selecting.is_across().then_some(head),
        has_used_data: false,
        has_used_partition: false,
        exit: None,
        is_first: first_seed.is_none(),
        is_restarted: false,
    }));
    let result = execute(vm, host, &call);
    host.seed = own_seed.wrapping_add(1);
    host.budget.end_suspension();
    let segment = host.segment.take().expect("a segment lasts for its call");
    segment.end(&selecting, result, host)
}

impl Segment {
    /// Forgets the script's calls, so that it can run again. Returns false after earlier segments, which cannot be undone from here.
    pub(super) fn restart(&mut self) -> bool {
        if !self.is_first {
            return false;
        }
        if let Some(recorded) = &mut self.recorded {
            // The seed stays.
            recorded.truncate(size_of::<u64>());
        }
        self.has_used_partition = false;
        self.exit = None;
        self.is_restarted = true;
        true
    }

    fn end(
        self,
        call: &SelectingCall,
        result: Result<Value, ErrorReply>,
        host: &mut Host<'_>,
    ) -> Result<Value, ErrorReply> {
        if host.budget.failure().is_some() {
            return result;
        }
        if let Some(location) = self.exit {
            let database = location.database;
            let is_locked = database != self.database && call.index_of(database).is_some();
            if let Some(recorded) = self.recorded.filter(|_| is_locked) {
                return Ok(SegmentEnd::Suspended { database, recorded: recorded.into() }.into_reply());
            }
            let redirect = Redirect { position: call.position, location, has_used_data: self.has_used_data };
            return Err(host.violation.get_or_insert(redirect.to_error()).clone());
        }
        if !self.unrepeated.is_empty() {
            // The writes of the earlier segments must not be committed without the rest of the script.
            let error = result.err().unwrap_or(DIVERGED);
            return Err(host.violation.get_or_insert(error).clone());
        }
        if call.is_across() {
            return Ok(SegmentEnd::Returned(result.unwrap_or_else(Value::Error)).into_reply());
        }
        result
    }

    /// The recorded reply to the next call, if it was this one.
    fn repeat(&mut self, fingerprint: [u8; 8], caller: &mut Caller<'_>) -> Option<Value> {
        let mut reader = packed::Reader(&self.unrepeated);
        let (head, reply) = reader.next()?;
        let &[database, is_data] = head.strip_prefix(&fingerprint)? else { return None };
        let reply = binary::decode(self.unrepeated.slice_ref(reply))?;
        self.unrepeated = self.unrepeated.slice_ref(reader.0);
        caller.database = database;
        self.note_call(database, is_data != 0);
        Some(reply)
    }

    fn note_call(&mut self, database: u8, is_data: bool) {
        self.has_used_data |= is_data;
        self.has_used_partition |= is_data && database == self.database;
    }

    /// Returns the bytes that the transcript has grown by.
    fn record(&mut self, fingerprint: [u8; 8], database: u8, is_data: bool, reply: &Value) -> usize {
        self.note_call(database, is_data);
        let Some(recorded) = &mut self.recorded else { return 0 };
        let head = [&fingerprint[..], &[database, is_data.into()]].concat();
        let mut encoded = Vec::new();
        binary::encode(reply, &mut encoded);
        packed::push(recorded, (&head, &encoded));
        head.len() + encoded.len()
    }
}

impl Host<'_> {
    fn segment_mut(&mut self) -> &mut Segment {
        self.segment.as_mut().expect("the script runs in a segment")
    }

    /// `redis.call` in a segment. The caller's next check of the budget stops a script that must not continue here.
    #[inline(never)]
    pub(super) fn call_in_segment(
        &mut self,
        arguments: Option<Arguments>,
        resp3: bool,
        caller: &mut Caller<'_>,
    ) -> Value {
        let parts = arguments.iter().flat_map(Arguments::iter);
        let fingerprint = parts.fold(resp3.into(), |hash, part| xxh3_64_with_seed(part, hash)).to_le_bytes();
        if !self.segment_mut().unrepeated.is_empty() {
            return self.segment_mut().repeat(fingerprint, caller).unwrap_or_else(|| {
                self.violation.get_or_insert(DIVERGED);
                self.budget.exceed(Exceeded::Suspended);
                Value::Null
            });
        }
        let command = arguments.clone().and_then(|arguments| Command::parse(arguments).ok());
        let data_command = command.filter(|command| command.spec().place() == Place::Partition);
        let is_elsewhere = data_command.as_ref().is_some_and(|it| !self.belongs_here(it, caller.database));
        caller.partition_database = (!is_elsewhere).then_some(caller.database);
        // The memory limits of this partition say nothing about another.
        let may_grow = caller.may_grow;
        caller.may_grow |= is_elsewhere;
        let result = self.execute(arguments, resp3, caller);
        if is_elsewhere {
            caller.may_grow = may_grow;
        }
        // A write that only this partition knows to refuse ties the script to it, as the write itself would.
        let is_tied = self.segment_mut().is_restarted && !is_elsewhere;
        let is_data = data_command.is_some() && (result.is_ok() || is_tied);
        let reply = result.unwrap_or_else(Value::Error);
        if self.segment_mut().exit.is_none() {
            self.output_bytes += self.segment_mut().record(fingerprint, caller.database, is_data, &reply);
        }
        reply
    }

    /// The script's first data command in a database chooses its partition there. Later ones must keep to that.
    fn belongs_here(&mut self, command: &Command, database: u8) -> bool {
        let environment = self.environment;
        let segment = self.segment_mut();
        let is_local = |key| Command::from_parts(&[b"exists", key]).is_ok_and(|it| environment.is_local(&it));
        database == segment.database
            && (segment.has_used_partition || command.keys().next().is_none_or(is_local))
    }

    /// Stops the script at a command that it may run, but not in this partition.
    pub(super) fn suspend(&mut self, command: &Command, database: u8) {
        let key = command.keys().next().map(Bytes::copy_from_slice);
        self.segment_mut().exit.get_or_insert(Location { database, key });
        self.budget.exceed(Exceeded::Suspended);
    }
}
