//! Replaces a shard's keys at the target with an RDB file's.

use std::io::{self, BufReader};
use std::sync::mpsc::sync_channel;

use super::deadlines::Postponed;
use super::queue::{Chunk, Reader};
use super::recopy::for_each_command;
use super::state::State;
use super::task::Task;
use crate::migrate::link::{Pipeline, permanent};
use crate::migrate::target::{Target, is_fatal};
use crate::migrate::topology::scan_all;
use crate::migrate::writer::{Batch, Step, Writer};
use crate::migrate::{QUEUED_BATCHES, rdb};

/// Deletes the shard's keys in one database, or in all that are followed.
pub(super) fn purge(task: &Task, database: Option<u64>) -> io::Result<()> {
    task.retry(|| {
        scan_all(&task.options.target, database.or(task.options.database), |target, database, keys| {
            task.check_cancelled()?;
            let mut commands = Pipeline::default();
            keys.iter()
                .filter(|key| task.owns(database, key))
                .for_each(|key| commands.push(&[b"UNLINK", key]));
            target.require_all(database, &commands).map(drop)
        })
    })
}

/// Starts again if the target is away for long.
pub(super) fn load(task: &Task, file: &[Chunk], state: &mut State) -> io::Result<()> {
    task.retry(|| {
        purge(task, None)?;
        let mut target = Target::open(task.options.target.clone(), true)?;
        let max_argument_bytes = target.max_argument_bytes()?;
        let ((to_filter, decoded), (to_target, filtered)) = (sync_channel(1), sync_channel(QUEUED_BATCHES));
        let mut writer = Writer::new(to_filter, max_argument_bytes, true);
        writer.keep_expired(true);
        let mut postponed = Postponed::default();
        let (read, sent) = std::thread::scope(|scope| {
            let sender = scope.spawn(move || target.run(filtered));
            let reader = scope.spawn(move || {
                rdb::read_file(&mut BufReader::with_capacity(1 << 16, Reader::new(file)), &mut writer)?;
                writer.flush()
            });
            for batch in decoded {
                let batch = prepare(task, batch, &mut postponed, state);
                if task.check_cancelled().is_err() || to_target.send(batch).is_err() {
                    break;
                }
            }
            drop(to_target);
            let resume = |panic| -> ! { std::panic::resume_unwind(panic) };
            (
                reader.join().unwrap_or_else(|panic| resume(panic)),
                sender.join().unwrap_or_else(|panic| resume(panic)),
            )
        });
        let report =
            sent.map_err(|error| if is_fatal(&error.to_string()) { permanent(error) } else { error })?;
        task.check_cancelled()?;
        read.map_err(|error| permanent(format!("cannot read the source's snapshot: {error}")))?;
        if report.failed > 0 {
            return Err(permanent(format!("{} not copied; see above", report.failed)));
        }
        state.postponed = postponed;
        Ok(())
    })
}

/// Postpones a batch's deadlines, or empties it if its database is not followed.
fn prepare(task: &Task, mut batch: Batch, postponed: &mut Postponed, state: &mut State) -> Batch {
    let mut has_library = false;
    for step in &batch.steps {
        if let Step::Library { code } = step {
            let header =
                String::from_utf8_lossy(code.split(|byte| *byte == b'\n').next().unwrap_or_default());
            state.libraries.extend(
                header.split_whitespace().find_map(|word| word.strip_prefix("name=")).map(str::to_owned),
            );
            has_library = true;
        }
    }
    if !has_library && !task.follows(batch.database) {
        return Batch::default();
    }
    let mut commands = Pipeline::default();
    for_each_command(batch.commands.split(), Some(postponed), |command| commands.push_all(command.iter()));
    Batch { commands: commands.bytes, ..batch }
}
