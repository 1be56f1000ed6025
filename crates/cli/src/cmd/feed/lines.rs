//! A feed's events as JSON lines.

use std::io::{self, Write};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use keypact_client::feed::{Change, Event};

/// Gathers the lines of a batch, and writes them when its cursor arrives.
pub(super) struct Lines<W> {
    output: W,
    /// Whole lines, followed by the last transaction's, which lacks its end.
    batch: Vec<u8>,
    is_copying: bool,
}

impl<W: Write> Lines<W> {
    pub(super) fn new(output: W) -> Lines<W> {
        Lines { output, batch: Vec::new(), is_copying: false }
    }

    pub(super) fn is_within_batch(&self) -> bool {
        !self.batch.is_empty()
    }

    pub(super) fn write(&mut self, event: &Event) -> io::Result<()> {
        let text = &mut self.batch;
        match event {
            Event::Transaction(transaction) => {
                if !text.is_empty() {
                    text.extend_from_slice(b"}\n");
                }
                field(text, r#"{"transaction":"#, transaction.id())?;
                write!(text, r#","time_ms":{}"#, transaction.time_ms())?;
                return change_list(text, &transaction.changes);
            }
            Event::Copy(changes) => {
                self.is_copying = true;
                if changes.is_empty() {
                    return Ok(());
                }
                text.extend_from_slice(br#"{"copy":true"#);
                change_list(text, changes)?;
            }
            Event::Cursor(cursor) => {
                if std::mem::take(&mut self.is_copying) {
                    text.extend_from_slice(br#"{"copy":true,"changes":[]"#);
                }
                if text.is_empty() {
                    return Ok(());
                }
                field(text, r#","cursor":"#, cursor.as_bytes())?;
            }
            _ => return Ok(()),
        }
        text.extend_from_slice(b"}\n");
        self.output.write_all(text)?;
        text.clear();
        self.output.flush()
    }
}

fn change_list(text: &mut Vec<u8>, changes: &[Change]) -> io::Result<()> {
    list(text, r#","changes":"#, changes, |text, change| {
        field(text, r#"{"keyspace":"#, &change.keyspace)?;
        write!(text, r#","database":{}"#, change.database)?;
        match &change.key {
            Some(key) => field(text, r#","key":"#, key)?,
            None => text.extend_from_slice(br#","key":null"#),
        }
        field(text, r#","operation":"#, &change.operation)?;
        list(text, r#","values":"#, &change.values, |text, value| field(text, "", value))?;
        field(text, r#","cause":"#, change.cause.as_str().as_bytes())?;
        text.write_all(b"}")
    })
}

fn list<T>(
    text: &mut Vec<u8>,
    prefix: &str,
    items: &[T],
    write: impl Fn(&mut Vec<u8>, &T) -> io::Result<()>,
) -> io::Result<()> {
    text.extend_from_slice(prefix.as_bytes());
    text.push(b'[');
    for (index, item) in items.iter().enumerate() {
        if index > 0 {
            text.push(b',');
        }
        write(text, item)?;
    }
    text.write_all(b"]")
}

/// A string if the bytes are UTF-8, and otherwise `{"base64": ...}`.
fn field(text: &mut Vec<u8>, prefix: &str, bytes: &[u8]) -> io::Result<()> {
    text.extend_from_slice(prefix.as_bytes());
    match str::from_utf8(bytes) {
        Ok(string) => Ok(serde_json::to_writer(text, string)?),
        Err(_) => write!(text, r#"{{"base64":"{}"}}"#, STANDARD.encode(bytes)),
    }
}
