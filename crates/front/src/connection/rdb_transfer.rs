//! `SYNC` as `redis-cli --rdb` uses it: one RDB file of the whole cluster, and no replication stream.
//!
//! The connection takes a backup from the node, page by page, and a worker converts each page. `SYNC` stays the connection's held command
//! until the end, so the next step runs only when the client has read enough.

use bytes::Bytes;
use keypact_data::Command;
use keypact_data::internal::{FileEncoder, FileFormat};
use keypact_node::SessionId;
use keypact_node::internal::library_source;
use keypact_resp::{ErrorReply, Value};

use super::registry::Clients;
use super::work::{WorkResult, Workers};

/// A large key enters the connection's output in pieces of this size.
const PIECE_BYTES: usize = 256 << 10;
const NO_REPLICAS: ErrorReply = ErrorReply::fixed(
    "ERR",
    "Keypact serves no replication stream; use redis-cli --rdb for a snapshot, or keypact export",
);

/// What the client has announced with `REPLCONF`.
#[derive(Clone, Copy, Default, Debug)]
pub(crate) struct SyncOptions {
    /// It reads a file of unknown length, up to a delimiter.
    reads_to_delimiter: bool,
    wants_only_file: bool,
    wants_only_functions: bool,
}

impl SyncOptions {
    /// `REPLCONF`.
    pub(crate) fn configure(&mut self, command: &Command) -> Result<Value, ErrorReply> {
        let words: Vec<_> = command.arguments().iter().skip(1).map(<[u8]>::to_ascii_lowercase).collect();
        let (pairs, []) = words.as_chunks() else { return Err(ErrorReply::fixed("ERR", "syntax error")) };
        for [name, value] in pairs {
            match (&name[..], &value[..]) {
                (b"capa", _) => self.reads_to_delimiter |= value == b"eof",
                (b"rdb-only", b"0" | b"1") => self.wants_only_file = value == b"1",
                (b"rdb-filter-only", b"functions") => self.wants_only_functions = true,
                // The client's version, which valkey-cli sends.
                (b"version", _) => {}
                _ => return Err(NO_REPLICAS),
            }
        }
        Ok(Value::ok())
    }
}

pub(crate) struct RdbTransfer {
    /// `None` while a worker has it, and after the last page.
    encoder: Option<Box<FileEncoder>>,
    /// Forty characters that end the file.
    delimiter: String,
    has_started: bool,
    is_encoded: bool,
    unsent: Bytes,
}

/// What a worker has made of a page.
pub struct Encoded {
    id: SessionId,
    /// `None` after the last page.
    encoder: Option<Box<FileEncoder>>,
    result: Result<Vec<u8>, ErrorReply>,
}

fn backup_command(words: &[&[u8]]) -> Command {
    Command::from_parts(words).expect("it is in the table")
}

impl RdbTransfer {
    pub(super) fn unsent_bytes(&self) -> usize {
        self.unsent.len()
    }

    /// Takes the next step of a connection's `SYNC`. Returns a command for the node, whose reply goes to [`RdbTransfer::on_reply`].
    pub(crate) fn step(
        clients: &mut Clients,
        id: SessionId,
        sync: Command,
        format: FileFormat,
    ) -> Option<Command> {
        match clients.current(id).rdb_transfer {
            None => RdbTransfer::begin(clients, id, sync, format),
            Some(_) => RdbTransfer::advance(clients, id, sync),
        }
    }

    fn begin(clients: &mut Clients, id: SessionId, sync: Command, format: FileFormat) -> Option<Command> {
        let delimiter = clients.platform.random_hex(40);
        let connection = clients.current(id);
        let options = connection.profile.sync_options;
        if !(options.wants_only_file && options.reads_to_delimiter) {
            clients.reply_now(id, Value::Error(NO_REPLICAS));
            return None;
        }
        let encoder = FileEncoder::new(format, library_source, !options.wants_only_functions);
        connection.rdb_transfer = Some(Box::new(RdbTransfer {
            encoder: Some(Box::new(encoder)),
            delimiter,
            has_started: false,
            is_encoded: false,
            unsent: Bytes::new(),
        }));
        connection.held = Some(sync);
        Some(backup_command(&[b"BACKUP", b"BEGIN", keypact_node::backup::FORMAT.as_bytes()]))
    }

    /// Sends the next piece of the file, or asks the node for the next page.
    fn advance(clients: &mut Clients, id: SessionId, sync: Command) -> Option<Command> {
        let connection = clients.current(id);
        connection.held = Some(sync);
        let transfer = connection.rdb_transfer.as_mut().expect("the caller has checked");
        if connection.is_at_eof {
            connection.close_after_replies();
        } else if !transfer.unsent.is_empty() {
            let piece = transfer.unsent.split_to(transfer.unsent.len().min(PIECE_BYTES));
            connection.output.push_raw(piece);
        } else if transfer.is_encoded {
            let delimiter = std::mem::take(&mut transfer.delimiter);
            connection.output.push_raw(delimiter.into());
            connection.close_after_replies();
        } else if transfer.encoder.is_some() {
            return Some(backup_command(&[b"BACKUP", b"READ"]));
        } else {
            // A worker has the encoder, and its result schedules the connection.
            return None;
        }
        clients.touch(id);
        None
    }

    /// Takes the reply to `BACKUP BEGIN` or `BACKUP READ`. Returns what the client gets instead, unless the reply is muted.
    pub(crate) fn on_reply(
        clients: &mut Clients,
        workers: &mut dyn Workers,
        id: SessionId,
        reply: Value,
    ) -> Value {
        let connection = clients.current(id);
        let transfer = connection.rdb_transfer.as_mut().expect("only a transfer awaits this");
        let page = match reply {
            Value::Error(_) if !transfer.has_started => {
                connection.rdb_transfer = None;
                connection.held = None;
                return reply;
            }
            _ if !transfer.has_started => {
                transfer.has_started = true;
                transfer.unsent = format!("$EOF:{}\r\n", transfer.delimiter).into();
                connection.mute_last();
                return Value::Null;
            }
            Value::Null => Ok(None),
            Value::Array(ref parts) if let [_, Value::Bulk(page)] = &parts[..] => Ok(Some(page.clone())),
            Value::Error(error) => Err(error),
            _ => unreachable!("BACKUP READ gives a page, a null or an error"),
        };
        let mut encoder =
            transfer.encoder.take().expect("a page is read only while no worker has the encoder");
        connection.mute_last();
        workers.run(Box::new(move || {
            let (result, encoder) = match page {
                Ok(Some(page)) => (encoder.encode(&page), Some(encoder)),
                Ok(None) => (encoder.finish(), None),
                Err(error) => (Err(error), None),
            };
            WorkResult::Encoded(Box::new(Encoded { id, encoder, result }))
        }));
        Value::Null
    }
}

impl Encoded {
    /// Gives the converted page to its connection, which sends it in its next steps.
    pub(crate) fn deliver(self, clients: &mut Clients, workers: &mut dyn Workers) {
        let Encoded { id, encoder, result } = self;
        let Some(connection) = clients.get_mut(id) else {
            return workers.discard(Box::new((encoder, result)));
        };
        let transfer = connection.rdb_transfer.as_mut().expect("a transfer ends with its connection");
        transfer.is_encoded = encoder.is_none();
        transfer.encoder = encoder;
        match result {
            Ok(bytes) => transfer.unsent = bytes.into(),
            // The protocol has no way to report an error now. The client notices that the delimiter is missing.
            Err(error) => {
                tracing::warn!(client = %connection.address, %error, "cannot finish an RDB file");
                connection.close_after_replies();
            }
        }
        clients.schedule(id);
    }
}
