//! Writes the RDB file for `SAVE` and `BGSAVE`. Backup scripts copy it, and a server without persistence loads it at its next start.

use std::fs::{self, File, OpenOptions};
use std::io::{self, BufRead, BufReader, Read, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};

use keypact_server::Identity;

use super::store::Store;

const CHUNK_BYTES: usize = 256 << 10;

/// Replaces the store's RDB file with the node's data. After an error, the previous file is unchanged.
pub(super) fn write(connection: UnixStream, operator_password: &str, store: &Store) -> io::Result<()> {
    let temporary = temporary_path();
    let result =
        receive(connection, operator_password, &temporary).and_then(|()| store.adopt_dump(&temporary));
    if result.is_err() {
        remove_unfinished();
    }
    result
}

fn temporary_path() -> PathBuf {
    format!("temp-{}.rdb", std::process::id()).into()
}

/// Removes what a failed or interrupted save has written.
pub(super) fn remove_unfinished() {
    // Usually there is no such file.
    let _ = fs::remove_file(temporary_path());
}

fn receive(mut connection: UnixStream, operator_password: &str, path: &Path) -> io::Result<()> {
    let mut file = OpenOptions::new().write(true).create(true).truncate(true).mode(0o600).open(path)?;
    let user = Identity::OPERATOR;
    let commands = format!("AUTH {user} {operator_password}\r\nREPLCONF capa eof rdb-only 1\r\nSYNC\r\n");
    connection.write_all(commands.as_bytes())?;
    let mut replies = BufReader::new(connection);
    let delimiter = read_delimiter(&mut replies)?;
    copy_until(delimiter.as_bytes(), &mut replies, &mut file)?;
    file.sync_all()
}

/// Skips the replies that precede the file, and returns the text that follows it.
fn read_delimiter(replies: &mut impl BufRead) -> io::Result<String> {
    for line in replies.lines() {
        let line = line?;
        if let Some(delimiter) = line.strip_prefix("$EOF:") {
            return Ok(delimiter.to_owned());
        } else if let Some(refusal) = line.strip_prefix('-') {
            return Err(io::Error::other(refusal.to_owned()));
        }
    }
    Err(io::ErrorKind::UnexpectedEof.into())
}

fn copy_until(delimiter: &[u8], source: &mut impl Read, file: &mut File) -> io::Result<()> {
    let mut chunk = vec![0; CHUNK_BYTES];
    // The last bytes are held back, since they may be the start of the delimiter.
    let mut unwritten = Vec::new();
    while unwritten != delimiter {
        let received = source.read(&mut chunk)?;
        if received == 0 {
            return Err(io::Error::other("the node could not finish the file; see the log"));
        }
        unwritten.extend_from_slice(&chunk[..received]);
        let complete = unwritten.len().saturating_sub(delimiter.len());
        file.write_all(&unwritten[..complete])?;
        unwritten.drain(..complete);
    }
    Ok(())
}
