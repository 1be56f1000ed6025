//! An RDB file: a signature with the version, records, an end marker, and a checksum.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, BufRead};
use std::ops::RangeInclusive;

use keypact_partitioning::hash::Slot;

use super::module_data::{self, skip_module_fields};
use super::{Dialect, Input, Rules, Sink, invalid, read_value};

/// Redis Enterprise's counterpart of [`IDLE`].
const RAM_IDLE: u8 = 107;
/// Valkey's: slots that the node is receiving from another.
const SLOT_IMPORT: u8 = 243;
/// Redis's: data that modules have attached to the next key.
const KEY_METADATA: u8 = 243;
const SLOT_INFO: u8 = 244;
pub(crate) const FUNCTION: u8 = 245;
/// Written by the release candidates of Redis 7.0.
const EARLY_FUNCTION: u8 = 246;
const MODULE_AUX: u8 = 247;
const IDLE: u8 = 248;
const FREQUENCY: u8 = 249;
const AUX: u8 = 250;
const RESIZE: u8 = 251;
const EXPIRY_MS: u8 = 252;
const EXPIRY_SECONDS: u8 = 253;
const SELECT: u8 = 254;
const END: u8 = 255;

const FIRST_VERSION_WITH_CHECKSUM: u32 = 5;
/// Further and longer auxiliary fields are dropped.
const MAX_AUX_FIELDS: usize = 256;
const MAX_AUX_BYTES: usize = 1_024;
const SLOTS: usize = 16_384;

pub enum Record {
    /// Its value must be read next, with [`File::value`].
    Key(Key),
    /// The source of a function library.
    Library(Vec<u8>),
    /// Data of a module that is not a key's value, and why it was skipped.
    ModuleData(String),
    /// The source is at the first byte after the file.
    End { has_checksum: bool },
}

pub struct Key {
    pub database: u64,
    pub name: Vec<u8>,
    /// Unix milliseconds.
    pub expiry_ms: Option<i64>,
    tag: u8,
}

pub struct File<'a> {
    input: Input<'a>,
    dialect: Dialect,
    version: u32,
    database: u64,
    /// Of the next key.
    expiry_ms: Option<i64>,
    /// By slot; empty if there is none. The keys of these slots are incomplete copies, and another node still serves them.
    importing: Vec<bool>,
    /// The auxiliary fields so far, such as `redis-ver` and `repl-offset`. Numbers are in decimal.
    pub aux: BTreeMap<Vec<u8>, Vec<u8>>,
    /// The aliases of search indexes so far, among other names.
    pub possible_aliases: BTreeSet<Vec<u8>>,
}

/// Whether a file that starts with these bytes claims to be an RDB file.
pub fn has_signature(start: &[u8]) -> bool {
    start.starts_with(b"REDIS") || start.starts_with(b"VALKEY")
}

impl<'a> File<'a> {
    /// Reads the signature. A version that is newer than the decoder is an error only once an unknown type occurs.
    pub fn open(source: &'a mut dyn BufRead) -> io::Result<File<'a>> {
        let mut input = Input::new(source, Rules::IMPORT);
        let header: [u8; 9] = input.array()?;
        let (dialect, digits) = match header.strip_prefix(b"VALKEY") {
            Some(digits) => (Dialect::Valkey, Some(digits)),
            None => (Dialect::Redis, header.strip_prefix(b"REDIS")),
        };
        let version = digits.and_then(|digits| str::from_utf8(digits).ok()?.parse().ok());
        let version = version.ok_or_else(|| invalid("not an RDB file"))?;
        Ok(File {
            input,
            dialect,
            version,
            database: 0,
            expiry_ms: None,
            importing: Vec::new(),
            aux: BTreeMap::new(),
            possible_aliases: BTreeSet::new(),
        })
    }

    /// The bytes read so far.
    pub fn offset(&self) -> u64 {
        self.input.offset
    }

    pub fn record(&mut self) -> io::Result<Record> {
        loop {
            let input = &mut self.input;
            match input.byte()? {
                END => {
                    let has_checksum =
                        self.version >= FIRST_VERSION_WITH_CHECKSUM && input.verify_checksum()?;
                    return Ok(Record::End { has_checksum });
                }
                SELECT => self.database = input.length()?,
                EXPIRY_MS => {
                    self.expiry_ms = Some(i64::from_le_bytes(input.array()?)).filter(|at_ms| *at_ms != -1)
                }
                EXPIRY_SECONDS => {
                    self.expiry_ms = Some(i64::from(u32::from_le_bytes(input.array()?)) * 1_000)
                }
                FREQUENCY => input.skip(1)?,
                IDLE | RAM_IDLE => input.skip_lengths(1)?,
                RESIZE => input.skip_lengths(2)?,
                SLOT_INFO => input.skip_lengths(3)?,
                AUX => self.read_aux()?,
                FUNCTION => return input.name().map(Record::Library),
                EARLY_FUNCTION => return read_early_library(input).map(Record::Library),
                MODULE_AUX => {
                    if let Some(reason) = module_data::read_record(input, &mut self.possible_aliases)? {
                        return Ok(Record::ModuleData(reason));
                    }
                }
                SLOT_IMPORT if self.dialect == Dialect::Valkey => self.read_slot_import()?,
                KEY_METADATA => {
                    for _ in 0..input.length()? {
                        input.skip(4).and_then(|()| skip_module_fields(input))?;
                    }
                    return Ok(Record::ModuleData(
                        "the metadata that modules attach to keys is not supported".into(),
                    ));
                }
                tag @ 0x40.. => {
                    return Err(invalid(format!(
                        "record {tag} is unknown: the data is damaged, or from a newer server"
                    )));
                }
                tag => {
                    let key = Key {
                        database: self.database,
                        name: input.name()?,
                        expiry_ms: self.expiry_ms.take(),
                        tag,
                    };
                    if self.importing.is_empty() || !self.importing[usize::from(Slot::of(&key.name).number())]
                    {
                        return Ok(Record::Key(key));
                    }
                    self.skip_value(&key)?;
                }
            }
        }
    }

    /// Reads the value of the key that [`File::record`] has just returned.
    pub fn value(&mut self, key: &Key, sink: Sink<'_>) -> io::Result<()> {
        read_value(&mut self.input, key.tag, self.dialect, sink)
    }

    /// The same, but only checks the value's structure.
    pub fn skip_value(&mut self, key: &Key) -> io::Result<()> {
        self.value(key, &mut |_| Ok(()))
    }

    fn read_aux(&mut self) -> io::Result<()> {
        if let (Some(name), Some(value)) = (self.input.string()?, self.input.string()?)
            && name.len() + value.len() <= MAX_AUX_BYTES
            && self.aux.len() < MAX_AUX_FIELDS
        {
            self.aux.insert(name, value);
        }
        Ok(())
    }

    /// The name of the migration, and its ranges of slots.
    fn read_slot_import(&mut self) -> io::Result<()> {
        self.input.string()?;
        self.importing.resize(SLOTS, false);
        for _ in 0..self.input.length()? {
            let slots = RangeInclusive::new(self.input.length()? as usize, self.input.length()? as usize);
            self.importing.get_mut(slots).ok_or_else(super::damaged)?.fill(true);
        }
        Ok(())
    }
}

/// Name, engine, an optional description, and code without the `#!` line.
fn read_early_library(input: &mut Input<'_>) -> io::Result<Vec<u8>> {
    let name = input.name()?;
    let engine = input.name()?;
    if input.length()? != 0 {
        input.string()?;
    }
    Ok([&b"#!"[..], &engine, b" name=", &name, b"\n", &input.name()?].concat())
}
