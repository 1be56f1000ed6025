//! Passes one connection's queue through compression and TLS to its socket.

use std::io;

use keypact_protocol::Lsn;

use super::Link;
use crate::io_threads::Socket;
use crate::tls::Session;
use crate::wire::compression::{self, Compressor};
use crate::wire::frame;

/// Bytes written to one connection in one batch.
const WRITE_BYTES: usize = 4 << 20;

impl Link {
    pub(super) fn queued_bytes(&self) -> usize {
        self.segment_bytes + self.tail.len() - self.written
    }

    pub(super) fn probe(&mut self, synced: Lsn) {
        self.announced = synced;
        if self.has_probes {
            frame::encode_probe(synced, &mut self.tail);
        }
    }

    /// Passes the next queued bytes through compression and TLS, where those are used.
    pub(super) fn encode(&mut self) {
        if let Some(compressor) = &mut self.compressor {
            let taken = compressor.fill(&self.segments.front().unwrap_or(&self.tail)[self.written..]);
            self.dequeue(taken);
        }
        if let Some(tls) = &mut self.tls {
            let queued = &self.segments.front().unwrap_or(&self.tail)[self.written..];
            let taken = tls.encrypt(self.compressor.as_ref().map_or(queued, Compressor::unsent));
            self.advance_plaintext(taken);
        }
    }

    pub(super) fn unsent(&self) -> Option<&[u8]> {
        let queued = &self.segments.front().unwrap_or(&self.tail)[self.written..];
        let plaintext = self.compressor.as_ref().map_or(queued, Compressor::unsent);
        let unsent = self.tls.as_ref().map_or(plaintext, Session::unsent);
        (!unsent.is_empty() && !self.is_full).then_some(&unsent[..unsent.len().min(WRITE_BYTES)])
    }

    /// Writes the start of [`Link::unsent`], which is not empty.
    pub(super) fn try_write(&self) -> io::Result<usize> {
        match &self.socket {
            Socket::Main(socket) => socket.try_write(self.unsent().unwrap_or_default()),
            Socket::Threaded(channel) => channel.try_write(self.unsent().unwrap_or_default()),
        }
    }

    pub(super) fn advance(&mut self, bytes: usize) {
        if bytes > 0 {
            self.blocked_ticks = 0;
        }
        match &mut self.tls {
            Some(tls) => tls.advance(bytes),
            None => self.advance_plaintext(bytes),
        }
        self.encode();
    }

    fn advance_plaintext(&mut self, bytes: usize) {
        match &mut self.compressor {
            Some(compressor) => compressor.advance(bytes),
            None => self.dequeue(bytes),
        }
    }

    fn dequeue(&mut self, bytes: usize) {
        self.written += bytes;
        if self.written < self.segments.front().unwrap_or(&self.tail).len() {
            return;
        }
        self.written = 0;
        match self.segments.pop_front() {
            Some(segment) => self.segment_bytes -= segment.len(),
            None => self.tail.clear(),
        }
    }

    pub(super) fn write(&mut self) -> io::Result<()> {
        self.encode();
        let limit_bytes = if self.compressor.is_some() { compression::TURN_BYTES } else { WRITE_BYTES };
        let queued_bytes = self.queued_bytes();
        while queued_bytes - self.queued_bytes() < limit_bytes && self.unsent().is_some() {
            match self.try_write() {
                Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
                Ok(bytes) => self.advance(bytes),
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }
}
