//! Imports RDB files and append-only files. They are read in full first, so that a damaged one changes nothing.

use std::cell::Cell;
use std::io::{self, BufRead, Read};
use std::path::Path;

use keypact_data::rdb::aof::{Commands, Replay};
use keypact_data::rdb::decode::{Record, has_signature};
use keypact_resp::Arguments;

use super::locate::{Input, Located, about, locate, multi_part_stem};
use super::meter::{Meter, Pace};
use super::rdb::{self, Summary};
use super::writer::Writer;
use crate::clock::{Clock, unknown_time};
use crate::indexes::logged::{Omissions, report_module_data};
use crate::output::{agreeing, counted, note};

/// A diskless primary sends these hexadecimal digits before and after its RDB file. `redis-cli --rdb -` keeps the second copy.
const MARK_BYTES: usize = 40;
const MAX_FRAMING_BYTES: u64 = 256;
/// A command or transaction is held in memory until it ends. It may have this size, or [`MAX_EXPANSION`] times that of its file.
const MIN_UNIT_BYTES: u64 = 32 << 20;
const MAX_EXPANSION: u64 = 20;

pub(super) struct Files {
    /// Only the first can start with an RDB file.
    inputs: Vec<Input>,
    /// `None` if there are no commands.
    replay: Option<Replay>,
    omissions: Omissions,
}

/// What reading a file has found.
struct Contents {
    rdb: Option<Summary>,
    commands: u64,
    incomplete_bytes: u64,
}

impl Contents {
    /// Whether a server wrote its RDB file as the start of an append-only file.
    fn has_flag(&self, name: &str) -> bool {
        self.rdb.as_ref().is_some_and(|rdb| rdb.aux.get(name.as_bytes()).is_some_and(|value| value == b"1"))
    }
}

impl Files {
    /// A time to live in an append-only file counts from the target's time, as if the target loaded the file.
    pub(super) fn open(path: &Path, target_clock: Option<Clock>) -> io::Result<Files> {
        let Located { inputs, has_manifest } = locate(path)?;
        let mut replay = Replay::new(target_clock.map_or(0, Clock::now_ms).unsigned_abs());
        let mut has_commands = false;
        for (index, input) in inputs.iter().enumerate() {
            let preview = |command| {
                replay.preview(command);
                Ok(())
            };
            let contents =
                read(input, "checking", |source| rdb::read_file(source, &mut Writer::discarding()), preview)?;
            check(&contents, index, inputs.len(), has_manifest)
                .map_err(io::Error::other)
                .map_err(about(&input.name))?;
            let is_part = multi_part_stem(Path::new(&input.name)).is_some()
                || (contents.has_flag("aof-base") && contents.commands == 0);
            warn(&contents, is_part && !has_manifest);
            if let Some(base) = &contents.rdb {
                replay.note_server(&base.aux);
            }
            has_commands |= contents.commands > 0;
        }
        let mut omissions = Omissions::default();
        if has_commands {
            target_clock.ok_or_else(unknown_time)?;
            inputs.iter().try_for_each(|input| load(input, &mut replay, &mut omissions))?;
        }
        Ok(Files { inputs, replay: has_commands.then_some(replay), omissions })
    }

    pub(super) fn copy(&self, writer: &mut Writer) -> io::Result<()> {
        let meter = writer.meter();
        self.inputs.iter().for_each(|input| meter.expect(input.bytes));
        let mut source = self.inputs[0].reader(|bytes| meter.advance(bytes))?;
        let has_rdb = skip_to_contents(&mut source)?;
        let Some(replay) = &self.replay else {
            return if has_rdb { rdb::read_file(&mut source, writer).map(drop) } else { Ok(()) };
        };
        if has_rdb {
            copy_unchanged_keys(&mut source, replay, writer)?;
        }
        self.omissions.report(writer);
        replay.problems().for_each(|reason| writer.omit("a command of the append-only file", reason));
        replay.libraries().try_for_each(|code| writer.library(code))?;
        // The keys that commands have changed share the commands' bytes equally.
        let (bytes, keys) = (u128::from(meter.remaining()), replay.keys().count() as u128);
        for (at, replayed) in (0..).zip(replay.keys()) {
            meter.advance((bytes * (at + 1) / keys - bytes * at / keys) as u64);
            if writer.enter(replayed.database)? {
                writer.begin(replayed.key.to_vec(), replayed.expiry_ms);
                match replayed.payload {
                    Ok(payload) => rdb::read_payload(&mut &payload[..], writer)?,
                    Err(reason) => writer.fail(reason),
                }
                writer.finish()?;
            }
        }
        Ok(())
    }
}

fn check(contents: &Contents, index: usize, count: usize, has_manifest: bool) -> Result<(), &'static str> {
    let is_log = has_manifest
        || contents.commands > 0
        || contents.has_flag("aof-base")
        || contents.has_flag("aof-preamble");
    match (&contents.rdb, contents.incomplete_bytes) {
        (Some(_), _) if index > 0 => Err("the manifest lists it as an increment, but it is an RDB file"),
        (None, 0) if !is_log => Err("it is empty"),
        (Some(_), 1..) if !is_log => Err("more data follows the end of the RDB file"),
        (_, 1..) if !is_log || index + 1 < count => Err("the data is truncated"),
        _ => Ok(()),
    }
}

fn warn(contents: &Contents, is_lone_part: bool) {
    if contents.rdb.as_ref().is_some_and(|rdb| !rdb.has_checksum) {
        note("warning: the file was saved without a checksum");
    }
    if contents.incomplete_bytes > 0 {
        let bytes = counted(contents.incomplete_bytes, "byte");
        let are = agreeing(contents.incomplete_bytes, "is", "are");
        note(format!(
            "warning: the file ends within a command or transaction; its last {bytes} {are} ignored, as Redis would"
        ));
    }
    if is_lone_part {
        note(
            "warning: this is only one part of an append-only file, and the writes in its other increments are missing; to get \
             them, import the directory that holds the manifest",
        );
    }
}

/// Skips what a primary sends before its RDB file. Returns whether such a file follows, rather than commands.
fn skip_to_contents(source: &mut dyn BufRead) -> io::Result<bool> {
    loop {
        match source.fill_buf()? {
            start if has_signature(start) => return Ok(true),
            [] | [b'*' | b'#', ..] => return Ok(false),
            [b'\n' | b'$' | b'+', ..] => {
                Read::take(&mut *source, MAX_FRAMING_BYTES).skip_until(b'\n')?;
            }
            _ => {
                return Err(io::Error::other(
                    "not an RDB or append-only file; of compressed files, only gzip is read",
                ));
            }
        }
    }
}

/// Announces a pass over a file, and returns the function that reports how far it has come.
fn begin_pass(activity: &str, input: &Input) -> impl FnMut(u64) + use<> {
    let (label, meter, mut pace) = (format!("{activity} {}", input.name), Meter::default(), Pace::new());
    note(&label);
    meter.expect(input.bytes);
    move |bytes| {
        meter.advance(bytes);
        if let Some(percent) = meter.percent().filter(|_| pace.is_due()) {
            note(format!("{label}: {percent}%"));
        }
    }
}

/// Fails once `read_bytes`, which its user resets after each command, exceeds the limit. Only a compressed file can get there.
struct Bounded<'a> {
    source: &'a mut dyn BufRead,
    limit_bytes: u64,
    read_bytes: &'a Cell<u64>,
}

impl BufRead for Bounded<'_> {
    fn fill_buf(&mut self) -> io::Result<&[u8]> {
        if self.read_bytes.get() > self.limit_bytes {
            let limit = self.limit_bytes >> 20;
            return Err(io::Error::other(format!(
                "one command or transaction in it expands to over {limit} MiB; if you trust the file, decompress it first"
            )));
        }
        self.source.fill_buf()
    }

    fn consume(&mut self, length: usize) {
        self.read_bytes.set(self.read_bytes.get() + length as u64);
        self.source.consume(length);
    }
}

impl Read for Bounded<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.fill_buf()?.read(buffer).inspect(|length| self.consume(*length))
    }
}

/// Reads one file: its RDB part with `read_rdb`, and each command with `take`.
fn read(
    input: &Input,
    activity: &str,
    read_rdb: impl FnOnce(&mut dyn BufRead) -> io::Result<Summary>,
    mut take: impl FnMut(Arguments) -> io::Result<()>,
) -> io::Result<Contents> {
    let read = || {
        let mut source = input.reader(begin_pass(activity, input))?;
        let rdb = skip_to_contents(&mut source)?.then(|| read_rdb(&mut source)).transpose()?;
        if source.fill_buf()?.first().is_some_and(u8::is_ascii_hexdigit) {
            let mut mark = [0; MARK_BYTES];
            if source.read_exact(&mut mark).is_err() || !mark.iter().all(u8::is_ascii_hexdigit) {
                return Err(io::Error::other("more data follows the end of the RDB file"));
            }
        }
        let (limit_bytes, unit_bytes) =
            (MIN_UNIT_BYTES.max(input.bytes.saturating_mul(MAX_EXPANSION)), Cell::new(0));
        let mut source = Bounded { source: &mut source, limit_bytes, read_bytes: &unit_bytes };
        let (mut commands, mut count) =
            (Commands::new(&mut source, rdb.as_ref().map_or(0, |rdb| rdb.bytes)), 0);
        while let Some(command) = commands.next_command()? {
            unit_bytes.set(0);
            take(command)?;
            count += 1;
        }
        Ok(Contents { rdb, commands: count, incomplete_bytes: commands.incomplete_bytes() })
    };
    read().map_err(about(&input.name))
}

fn load(input: &Input, replay: &mut Replay, omissions: &mut Omissions) -> io::Result<()> {
    replay.begin_file();
    let replay = std::cell::RefCell::new(replay);
    let load_base = |source: &mut dyn BufRead| {
        let mut replay = replay.borrow_mut();
        rdb::read_records(source, |file, record| match record {
            Record::Key(key) if replay.holds(&key.name) => replay.load(file, &key),
            Record::Key(key) => file.skip_value(&key),
            Record::Library(code) => {
                replay.add_library(&code);
                Ok(())
            }
            Record::ModuleData(_) | Record::End { .. } => Ok(()),
        })
    };
    let apply = |command| if omissions.take(&command) { Ok(()) } else { replay.borrow_mut().apply(command) };
    read(input, "replaying", load_base, apply).map(drop)
}

/// Copies the keys of the base that no command names.
fn copy_unchanged_keys(source: &mut dyn BufRead, replay: &Replay, writer: &mut Writer) -> io::Result<()> {
    let copied = rdb::read_records(source, |file, record| match record {
        Record::Key(key) => match replay.destination(key.database).filter(|_| !replay.holds(&key.name)) {
            Some(database) => rdb::copy_key(file, &key, database, writer),
            None => file.skip_value(&key),
        },
        Record::ModuleData(reason) => {
            report_module_data(&reason, writer);
            Ok(())
        }
        Record::Library(_) | Record::End { .. } => Ok(()),
    });
    copied.map(drop)
}
