//! Replaces a shard's keys at the target with an RDB file's.

use std::io::{self, BufReader};
use std::time::Duration;

use keypact_data::rdb::Detail;
use keypact_data::rdb::decode::{Record, SEARCH_INDEXES};
use keypact_node::internal::sorted::{SortedMap, SortedSet};

use super::deadlines::Postponed;
use super::queue::{Chunk, Reader};
use super::recopy::for_each_command;
use super::state::ImportState;
use super::task::Task;
use crate::copy::QUEUED_BATCHES;
use crate::host::channel::sync_channel;
use crate::host::thread;
use crate::indexes::PossibleAliases;
use crate::journal::Journal;
use crate::link::{Pipeline, number, permanent};
use crate::meter::Observed;
use crate::output::note;
use crate::target::{Target, is_fatal};
use crate::topology::scan_all;
use crate::unsupported::Unsupported;
use crate::writer::{Batch, Step, Writer};
use crate::{libraries, rdb};

const TICK: Duration = Duration::from_millis(5);
const LACKED_TYPES: [Unsupported; 2] = [Unsupported::Bloom, Unsupported::Other];

/// Deletes the shard's keys in one database, or in all that are followed.
pub(super) fn purge(
    task: &Task,
    database: Option<u64>,
    journal: &mut Journal,
    state: &mut ImportState,
) -> io::Result<()> {
    task.retry(|| {
        scan_all(&task.options.target, database.or(task.options.database), |target, database, keys| {
            task.check_cancelled()?;
            journal.keep_alive(task, state)?;
            let mut commands = Pipeline::default();
            keys.iter()
                .filter(|key| task.owns(database, key))
                .for_each(|key| commands.push(&[b"UNLINK", key]));
            target.require_all(database, &commands).map(drop)
        })
    })
}

/// Starts again if the target is away for long.
///
/// Returns the database in which the stream continues. A replica passes on its primary's stream without a new `SELECT`.
pub(super) fn load(
    task: &Task,
    file: &[Chunk],
    journal: &mut Journal,
    state: &mut ImportState,
) -> io::Result<u64> {
    task.retry(|| {
        purge(task, None, journal, state)?;
        // A function may have moved to another library, which could not be loaded beside the old one.
        libraries::mirror(&SortedMap::new(), &mut task.target(), &mut state.libraries)?;
        let mut target = Target::open(task.options.target.clone(), true)?
            .accepting_evictions(!state.evictable.is_empty())
            .listing_skipped_keys();
        // The end of the import decides whether the user has allowed that.
        target.allow_missing(&LACKED_TYPES);
        let max_argument_bytes = target.max_argument_bytes()?;
        let ((to_filter, decoded), (to_target, filtered)) = (sync_channel(1), sync_channel(QUEUED_BATCHES));
        let mut writer = Writer::new(to_filter, max_argument_bytes, true)
            .restricted_to(task.options.database)
            .with_stream_detail(Detail::All);
        let (mut postponed, mut alive) = (Postponed::default(), Ok(()));
        let (read, sent) = thread::scope(|scope| {
            let sender = scope.spawn(move || target.run(filtered));
            let reader = scope.spawn(move || copy_file(task, file, &mut writer));
            for batch in decoded {
                let batch = prepare(batch, &mut postponed, state);
                alive = task.check_cancelled().and_then(|()| journal.keep_alive(task, state));
                if alive.is_err() || to_target.send(batch).is_err() {
                    break;
                }
            }
            drop(to_target);
            while alive.is_ok() && !sender.is_finished() {
                alive = journal.keep_alive(task, state);
                thread::sleep(TICK);
            }
            let resume = |panic| -> ! { std::panic::resume_unwind(panic) };
            (
                reader.join().unwrap_or_else(|panic| resume(panic)),
                sender.join().unwrap_or_else(|panic| resume(panic)),
            )
        });
        let report =
            sent.map_err(|error| if is_fatal(&error.to_string()) { permanent(error) } else { error })?;
        alive?;
        let (database, aliases) =
            read.map_err(|error| permanent(format!("cannot read the source's snapshot: {error}")))?;
        let failed_keys = report.skipped_keys.iter().filter(|(_, cause)| !LACKED_TYPES.contains(cause));
        if report.failed > failed_keys.count() as u64 {
            return Err(permanent(format!("{} not copied; see above", report.failed)));
        }
        for (key, cause) in report.skipped_keys {
            task.progress().left_out.insert(key, cause);
        }
        (state.postponed, state.evicted) = (postponed, state.evicted.max(report.dropped));
        state.aliases = aliases;
        Ok(database)
    })
}

/// Returns the database of the stream, and the possible aliases if the file has indexes.
fn copy_file(task: &Task, file: &[Chunk], writer: &mut Writer) -> io::Result<(u64, Option<PossibleAliases>)> {
    let meter = writer.meter();
    meter.expect(file.iter().map(|chunk| chunk.length() as u64).sum());
    let observed = Observed(Reader::new(file), |bytes| meter.advance(bytes));
    let (mut input, mut warnings) = (BufReader::with_capacity(1 << 16, observed), SortedSet::new());
    let summary = rdb::read_records(&mut input, |file, record| match record {
        Record::Key(key) if !task.owns(key.database, &key.name) => file.skip_value(&key),
        Record::Key(key) => rdb::copy_key(file, &key, key.database, writer),
        Record::Library(code) => writer.library(&code),
        // A module that is merely loaded may write such data, and the user could not remove it.
        Record::ModuleData(reason) if warnings.insert(reason.clone()) && reason != SEARCH_INDEXES => {
            note(format!("warning: module data is not copied: {reason}"));
            Ok(())
        }
        _ => Ok(()),
    })?;
    writer.flush()?;
    let database = summary.aux.get(&b"repl-stream-db"[..]).and_then(|digits| number(digits)).unwrap_or(0);
    Ok((database, warnings.contains(SEARCH_INDEXES).then_some(summary.possible_aliases)))
}

/// Postpones a batch's deadlines, and records its libraries.
fn prepare(mut batch: Batch, postponed: &mut Postponed, state: &mut ImportState) -> Batch {
    for step in &mut batch.steps {
        // Expiry cannot explain the loss of a key whose deadline is postponed.
        if let Step::Key { expires_ms, .. } = step {
            *expires_ms = None;
        }
        if let Step::Library { code } = step {
            let header =
                String::from_utf8_lossy(code.split(|byte| *byte == b'\n').next().unwrap_or_default());
            state.libraries.extend(
                header.split_whitespace().find_map(|word| word.strip_prefix("name=")).map(str::to_owned),
            );
        }
    }
    let mut commands = Pipeline::default();
    for_each_command(batch.commands.split(), Some(postponed), |command| commands.push_all(command.iter()));
    Batch { commands: commands.bytes, ..batch }
}
