//! The record stream that a restore loads: a full backup, brought up to date with its changes, and perhaps narrowed to one keyspace.
//!
//! Keys that no change touches stream through. The others are rebuilt in memory, because a change may extend a deadline that has
//! passed by now. If they outgrow the limit, a pass gives up half of its keys by their hashes, and leaves them to the next.

use bytes::BytesMut;
use keypact_backup::{Keyspace, Reader};
use keypact_data::backup::{Replay, put_database, put_row};
use keypact_node::internal::sorted::SortedMap;
use keypact_resp::ErrorReply;

use super::entries::{self, Entry};
use super::layout::{Layout, names_without_feed};
use super::progress::Progress;
use super::records::{Data, Record, Records, invalid};
use super::session::Error;
use super::survey::Survey;

const SEND_BYTES: usize = 1 << 20;
/// A pass takes at least this many of the 2^64 hashes, so that one huge key does not cause endless passes.
const HASHES_MIN: u64 = 1 << 56;
/// Roughly what a key or an element takes in memory besides its bytes.
const ITEM_BYTES: usize = 64;

/// What the progress is called in the first pass, and in later ones.
type Labels = [&'static str; 2];

type Receiver<'a> = dyn FnMut(&[u8]) -> Result<(), Error> + 'a;

pub struct Contents<'a> {
    pub backup: &'a Reader,
    /// `None` to load the full backup as it is.
    pub survey: Option<&'a Survey>,
    pub memory_bytes: u64,
}

/// The keys that were sent.
#[derive(Default)]
pub struct Tally {
    pub keys: SortedMap<String, u64>,
    pub bytes: u64,
    /// Left out, because they now belong to another keyspace.
    pub foreign_keys: u64,
}

impl<'a> Contents<'a> {
    pub fn whole(backup: &'a Reader) -> Contents<'a> {
        Contents { backup, survey: None, memory_bytes: 0 }
    }

    pub fn keyspaces(&self) -> &'a [Keyspace] {
        self.survey.map_or(&self.backup.manifest().keyspaces, |survey| &survey.keyspaces)
    }

    /// The name, if one keyspace is restored.
    pub fn only(&self) -> Option<&'a str> {
        self.survey?.only.as_deref()
    }

    /// Passes on the stream in pieces that are cut anywhere. `layout` is that of the cluster. Returns `None` for an unchanged backup.
    pub fn send(&self, layout: &Layout, send: &mut Receiver<'_>) -> Result<Option<Tally>, Error> {
        self.stream(["restoring", "restoring more keys"], layout, send)
    }

    /// Visits the keys and tokens that the restore would send to a cluster with the backup's keyspaces.
    pub(super) fn inspect(&self, visit: &mut dyn FnMut(&Data<'_>)) -> Result<(), Error> {
        let (layout, mut records) = (Layout::new(self.keyspaces()), Records::default());
        let result = self.stream(["checking keys", "checking more keys"], &layout, &mut |bytes| {
            records.read(bytes, &mut |record| {
                if let Record::Data(data) = record {
                    visit(&data);
                }
                Ok(())
            })
        });
        result.map(drop)
    }

    fn stream(
        &self,
        labels: Labels,
        layout: &Layout,
        send: &mut Receiver<'_>,
    ) -> Result<Option<Tally>, Error> {
        let Some(survey) = self.survey else {
            return self.read_files(labels[0], send).map(|()| None);
        };
        let mut output =
            Output { layout, send, buffer: BytesMut::new(), last: None, tally: Tally::default() };
        if let Some(rows) = survey.rows.as_ref().filter(|_| survey.only.is_none()) {
            output.buffer.extend_from_slice(rows);
        }
        let mut next_hash = Some(0);
        while let Some(first) = next_hash {
            let limit_bytes = self.memory_bytes;
            let mut pass = Pass {
                survey,
                first,
                last: u64::MAX,
                keyspaces: SortedMap::new(),
                limit_bytes,
                added_bytes: 0,
            };
            self.read_full_backup(labels, &mut pass, &mut output)?;
            self.apply_changes(&mut pass)?;
            next_hash = pass.last.checked_add(1);
            pass.finish(&mut output)?;
        }
        send_copy(survey, &mut output)?;
        (output.send)(&output.buffer)?;
        Ok(Some(output.tally))
    }

    fn read_files(&self, label: &'static str, each: &mut Receiver<'_>) -> Result<(), Error> {
        let (mut progress, mut done) = (Progress::bytes(label, self.backup.manifest().bytes), 0);
        for file in self.backup.files() {
            let file = file?;
            each(&file)?;
            done += file.len() as u64;
            progress.set(done);
        }
        Ok(())
    }

    /// Loads the keys of the pass. The first pass also sends everything that no change touches.
    fn read_full_backup(
        &self,
        labels: Labels,
        pass: &mut Pass<'_>,
        output: &mut Output<'_, '_>,
    ) -> Result<(), Error> {
        let (survey, is_first) = (pass.survey, pass.first == 0);
        let (layout, mut records) = (Layout::new(&self.backup.manifest().keyspaces), Records::default());
        let sends_rows = is_first && survey.rows.is_none() && survey.only.is_none();
        let copied = names_without_feed(&self.backup.manifest().keyspaces);
        let mut copied_records = 0;
        self.read_files(if is_first { labels[0] } else { labels[1] }, &mut |file| {
            records.read(file, &mut |record| match record {
                Record::Row { table, key, value } => {
                    if sends_rows {
                        put_row(table, key, value, &mut output.buffer);
                    }
                    Ok(())
                }
                Record::Data(data) => {
                    if let Some(copy) = &survey.copy
                        && let Some(name) = layout.owner_among(&copied, data.database, data.key)
                    {
                        let is_sent = is_first && survey.includes(name) && copy.keeps_of_full(copied_records);
                        copied_records += 1;
                        return if is_sent { output.put(name, &data) } else { Ok(()) };
                    }
                    let owner = layout.owner(data.database, data.key).filter(|name| survey.includes(name));
                    let Some(name) =
                        owner.filter(|name| data.is_token || !survey.flushes.contains_key(*name))
                    else {
                        return Ok(());
                    };
                    match survey.touched(data.key).filter(|_| !data.is_command) {
                        Some(hash) => pass.change(name, hash, data.bytes.len(), |keys| keys.load(data.bytes)),
                        None if is_first => output.put(name, &data),
                        None => Ok(()),
                    }
                }
            })
        })
    }

    fn apply_changes(&self, pass: &mut Pass<'_>) -> Result<(), Error> {
        let survey = pass.survey;
        if survey.files == 0 {
            return Ok(());
        }
        let mut progress = Progress::files("replaying changes", survey.files);
        let mut flushes = survey.flushes.clone();
        for file in self.backup.changes(survey.files) {
            let (position, bytes) = file?;
            entries::visit(&bytes, |time_ms, entry| match entry {
                // Times are not sorted across partitions, but no transaction is earlier than one that it depends on.
                _ if time_ms > survey.until_ms => Ok(()),
                Entry::Change { keyspace, .. } if flushes.get(keyspace).is_some_and(|left| *left > 0) => {
                    Ok(())
                }
                Entry::Change { keyspace, operation, key, values } if survey.includes(keyspace) => {
                    let bytes =
                        key.len() + values.iter().map(|value| value.len() + ITEM_BYTES).sum::<usize>();
                    pass.change(keyspace, survey.hash(key), bytes, |keys| {
                        let name = operation.split(|byte| *byte == b' ');
                        let words: Vec<&[u8]> = name.chain([key]).chain(values.iter().copied()).collect();
                        keys.apply(&words, time_ms).map_err(|error| {
                            ErrorReply::err(format!(
                                "{} {}: {error}",
                                operation.escape_ascii(),
                                key.escape_ascii()
                            ))
                        })
                    })
                }
                Entry::Flush { keyspace } => {
                    flushes.entry(keyspace.to_owned()).and_modify(|left| *left -= 1);
                    Ok(())
                }
                _ => Ok(()),
            })?;
            progress.set(position.files);
        }
        Ok(())
    }
}

/// Sends those keys of a periodic copy that are not in the full backup.
fn send_copy(survey: &Survey, output: &mut Output<'_, '_>) -> Result<(), Error> {
    let Some(copy) = &survey.copy else { return Ok(()) };
    copy.visit(&mut |name, data| if survey.includes(name) { output.put(name, data) } else { Ok(()) })
}

/// The changed keys whose hashes are in a range.
struct Pass<'a> {
    survey: &'a Survey,
    first: u64,
    last: u64,
    keyspaces: SortedMap<String, Replay>,
    limit_bytes: u64,
    /// Since the memory was last measured.
    added_bytes: u64,
}

impl Pass<'_> {
    /// Runs `change` if the key's hash is in the range. It adds about `bytes` at most.
    fn change(
        &mut self,
        keyspace: &str,
        hash: u64,
        bytes: usize,
        change: impl FnOnce(&mut Replay) -> Result<(), ErrorReply>,
    ) -> Result<(), Error> {
        if !(self.first..=self.last).contains(&hash) {
            return Ok(());
        }
        let keys = match self.keyspaces.get_mut(keyspace) {
            Some(keys) => keys,
            None => {
                let hash_key = (u128::from(hash) << 64 | u128::from(self.survey.hash(b""))).to_le_bytes();
                self.keyspaces.entry(keyspace.to_owned()).or_insert(Replay::new(hash_key))
            }
        };
        change(keys).map_err(|error| invalid(&error))?;
        self.added_bytes += (bytes + ITEM_BYTES) as u64;
        if self.added_bytes > self.limit_bytes / 16 {
            self.added_bytes = 0;
            self.shrink();
        }
        Ok(())
    }

    fn shrink(&mut self) {
        while self.keyspaces.values().map(Replay::memory_bytes).sum::<u64>() > self.limit_bytes
            && self.last - self.first > HASHES_MIN
        {
            self.last = self.first.midpoint(self.last);
            let (survey, last) = (self.survey, self.last);
            self.keyspaces.values_mut().for_each(|keys| keys.retain(&|key| survey.hash(key) <= last));
        }
    }

    fn finish(self, output: &mut Output<'_, '_>) -> Result<(), Error> {
        for (name, keys) in self.keyspaces {
            let mut records = Records::default();
            for page in keys.into_pages() {
                records.read(&page, &mut |record| match record {
                    Record::Data(data) => output.put(&name, &data),
                    Record::Row { .. } => Ok(()),
                })?;
            }
        }
        Ok(())
    }
}

struct Output<'a, 'b> {
    layout: &'a Layout,
    send: &'a mut Receiver<'b>,
    buffer: BytesMut,
    /// The database and the key of the previous record.
    last: Option<(u8, Vec<u8>)>,
    tally: Tally,
}

impl Output<'_, '_> {
    fn put(&mut self, keyspace: &str, data: &Data<'_>) -> Result<(), Error> {
        let unknown =
            || Error::Invalid(format!("the backup has keys of keyspace {keyspace:?}, but not its policy"));
        let database = self.layout.database(keyspace).ok_or_else(unknown)?;
        if self.last.as_ref().is_none_or(|(last, _)| *last != database) {
            put_database(database, &mut self.buffer);
            self.last = None;
        }
        let starts_key = self.last.as_ref().is_none_or(|(_, key)| key != data.key);
        if starts_key {
            let mut key = self.last.take().map(|(_, key)| key).unwrap_or_default();
            data.key.clone_into(&mut key);
            self.last = Some((database, key));
        }
        let count = u64::from(starts_key && !data.is_token);
        if self.layout.owner(database, data.key) != Some(keyspace) {
            self.tally.foreign_keys += count;
            return Ok(());
        }
        match self.tally.keys.get_mut(keyspace) {
            Some(keys) => *keys += count,
            None => _ = self.tally.keys.insert(keyspace.to_owned(), count),
        }
        self.tally.bytes += data.bytes.len() as u64;
        self.buffer.extend_from_slice(data.bytes);
        if self.buffer.len() >= SEND_BYTES {
            (self.send)(&self.buffer)?;
            self.buffer.clear();
        }
        Ok(())
    }
}
