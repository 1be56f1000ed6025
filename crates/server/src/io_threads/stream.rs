//! An I/O thread's state of one socket. The reactor makes the system calls.

use std::io;
use std::net::TcpStream;
use std::os::fd::AsFd;
use std::sync::Arc;

use bytes::{Buf, BytesMut};
use keypact_front::connection::parse_ahead::{Piece, parse_ahead};
use keypact_node::SessionId;

use super::channel::ACKNOWLEDGED_BYTES;
use super::mailbox::{Detached, Reports, Status};
use crate::platform::sockets::{Call, Sockets};
use crate::tls::Session;
use crate::wire::LinkId;
use crate::wire::frame_reader::{FrameReader, READ_TURN_BYTES};

/// The weight of a client's input that may wait for the main thread.
pub(super) const CLIENT_WINDOW_BYTES: usize = 64 << 10;
/// A client's read buffer grows by this much, and by eight times as much within a large value.
const READ_BYTES: usize = 16 << 10;
/// Less spare capacity than this is not worth a read.
const READ_BYTES_MIN: usize = 4 << 10;

/// Whose socket it is, and what its bytes become.
pub(crate) enum Decoder {
    Client(SessionId, BytesMut),
    Peer(LinkId, FrameReader),
}

impl Decoder {
    fn buffer(&mut self) -> &mut BytesMut {
        match self {
            Decoder::Client(_, buffer) => buffer,
            Decoder::Peer(_, reader) => reader.plaintext(),
        }
    }

    fn report(&self, status: Status, reports: &mut Reports) {
        match self {
            Decoder::Client(id, _) => reports.clients.push((*id, status)),
            Decoder::Peer(id, _) => reports.peers.push((*id, status)),
        }
    }
}

#[derive(Default)]
struct Reading {
    /// The socket may hold bytes of which the system will not notify again.
    is_readable: bool,
    has_hung_up: bool,
    is_hang_up_unreported: bool,
    has_ended: bool,
    /// As last reported.
    has_more: bool,
    /// The last read filled the buffer, and held no command.
    is_within_value: bool,
    /// The length of the buffer before the current read.
    start: usize,
    uncredited_weight: usize,
}

#[derive(Default)]
struct Writing {
    plaintext: BytesMut,
    is_full: bool,
    is_broken: bool,
    /// As last reported: the socket was full, and the output has not been empty since.
    is_blocked: bool,
    /// Plaintext whose records are not all sent.
    encrypted_bytes: usize,
    unreported_bytes: usize,
    is_flushing: bool,
}

pub(super) struct Stream {
    pub(super) socket: Arc<TcpStream>,
    decoder: Decoder,
    tls: Option<Session>,
    reading: Reading,
    writing: Writing,
    /// In the reactor's queue.
    pub(super) is_queued: bool,
    /// Served since the last [`Stream::shrink_if_idle`].
    is_active: bool,
}

impl Stream {
    pub(super) fn new(socket: Arc<TcpStream>, decoder: Decoder, tls: Option<Session>) -> Stream {
        // Input may have arrived with the end of the TLS handshake.
        let reading = Reading { is_readable: tls.is_some(), ..Reading::default() };
        Stream {
            socket,
            decoder,
            tls,
            reading,
            writing: Writing::default(),
            is_queued: false,
            is_active: false,
        }
    }

    pub(super) fn is_peer(&self) -> bool {
        matches!(self.decoder, Decoder::Peer(..))
    }

    pub(super) fn on_event(&mut self, event: &mio::event::Event) {
        if (event.is_read_closed() || event.is_error()) && !self.reading.has_hung_up {
            self.reading.has_hung_up = true;
            self.reading.is_hang_up_unreported = !self.is_peer();
        }
        self.reading.is_readable |= event.is_readable() || self.reading.has_hung_up;
        self.writing.is_full &= !(event.is_writable() || event.is_write_closed() || event.is_error());
    }

    pub(super) fn has_work(&self) -> bool {
        self.can_write()
            || self.reading.is_hang_up_unreported
            || (self.has_credit() && (self.reading.is_readable || self.has_block()))
    }

    /// Reports both directions as failed.
    pub(super) fn fail(&mut self, error: &io::Error, reports: &mut Reports) {
        self.end_input(error.to_string(), reports);
        self.end_output(error, reports);
    }

    /// A client's empty buffers are freed even if it is active, because the memory budget does not count them.
    pub(super) fn shrink_if_idle(&mut self) {
        if std::mem::take(&mut self.is_active) && self.is_peer() {
            return;
        }
        for buffer in [self.decoder.buffer(), &mut self.writing.plaintext] {
            if buffer.is_empty() {
                *buffer = BytesMut::new();
            }
        }
        self.tls.iter_mut().for_each(Session::shrink);
    }
}

/// Input.
impl Stream {
    fn has_credit(&self) -> bool {
        let window = if self.is_peer() { READ_TURN_BYTES } else { CLIENT_WINDOW_BYTES };
        !self.reading.has_ended && self.reading.uncredited_weight < window
    }

    /// Whether compressed input waits, which goes before the next read.
    fn has_block(&self) -> bool {
        matches!(&self.decoder, Decoder::Peer(_, reader) if reader.has_block())
    }

    fn can_read(&self) -> bool {
        self.reading.is_readable && self.has_credit() && !self.has_block()
    }

    pub(super) fn credit(&mut self, weight: usize) {
        self.reading.uncredited_weight -= weight;
    }

    pub(super) fn begin_read(&mut self) -> Option<Call<'_>> {
        if !self.can_read() {
            return None;
        }
        match &mut self.decoder {
            Decoder::Client(_, buffer) if buffer.capacity() < READ_BYTES_MIN => {
                buffer.reserve(if self.reading.is_within_value { 8 * READ_BYTES } else { READ_BYTES })
            }
            Decoder::Client(..) => {}
            Decoder::Peer(_, reader) => reader.make_room(),
        }
        let buffer = self.decoder.buffer();
        if self.tls.is_some() {
            // An incomplete record leaves the spare capacity as it is, however small.
            buffer.reserve(READ_BYTES_MIN);
        }
        self.reading.start = buffer.len();
        Some(Call::Receive(self.socket.as_fd(), buffer))
    }

    /// `result` is that of [`Stream::begin_read`]'s call, if there was one.
    pub(super) fn end_read(&mut self, result: Option<io::Result<usize>>, reports: &mut Reports) {
        self.is_active = true;
        // The end of a waiting client's input may lie beyond its window.
        if std::mem::take(&mut self.reading.is_hang_up_unreported) && !self.reading.has_ended {
            self.decoder.report(Status::HungUp, reports);
        }
        let Some(result) = result else {
            if self.has_block() && self.has_credit() {
                self.decode(0, reports);
            }
            return;
        };
        let (reading, buffer, mut end) = (&mut self.reading, self.decoder.buffer(), None);
        match &result {
            Ok(0) => end = Some("closed by the peer".to_owned()),
            Ok(_) => reading.is_readable = reading.has_hung_up || buffer.capacity() == buffer.len(),
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => reading.is_readable = false,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => end = Some(error.to_string()),
        }
        if let Some(Err(error)) = self.tls.as_mut().map(|tls| tls.decrypt_from(reading.start, buffer)) {
            end = Some(error.to_string());
        }
        self.decode(result.unwrap_or(0), reports);
        if let Some(reason) = end {
            self.end_input(reason, reports);
        }
    }

    fn decode(&mut self, bytes: usize, reports: &mut Reports) {
        let mut weight = bytes;
        match &mut self.decoder {
            Decoder::Client(id, buffer) => parse_ahead(buffer, |piece| {
                weight += size_of::<Piece>();
                reports.pieces.push((*id, piece));
            }),
            Decoder::Peer(id, reader) => match reader.decode(|frame| reports.frames.push((*id, Ok(frame)))) {
                Ok(more) => weight += more,
                Err(cut) => {
                    reports.frames.push((*id, Err(cut)));
                    return self.end_input(cut.to_string(), reports);
                }
            },
        }
        let has_more = self.reading.is_readable;
        self.reading.is_within_value = has_more && weight <= bytes + 2 * size_of::<Piece>();
        if std::mem::replace(&mut self.reading.has_more, has_more) != has_more || weight > 0 {
            self.reading.uncredited_weight += weight;
            self.decoder.report(Status::Received { bytes, weight, has_more }, reports);
        }
    }

    fn end_input(&mut self, reason: String, reports: &mut Reports) {
        self.reading.has_ended = true;
        self.decoder.report(Status::Ended(reason), reports);
    }
}

/// Output.
impl Stream {
    pub(super) fn unsent_bytes(&self) -> usize {
        self.writing.plaintext.len() + self.tls.as_ref().map_or(0, |tls| tls.unsent().len())
    }

    fn can_write(&self) -> bool {
        self.unsent_bytes() > 0 && !self.writing.is_full && !self.writing.is_broken
    }

    pub(super) fn push(&mut self, bytes: &[u8]) {
        if !self.writing.is_broken {
            self.writing.plaintext.extend_from_slice(bytes);
        }
    }

    pub(super) fn begin_write(&mut self) -> Option<Call<'_>> {
        if !self.can_write() {
            return None;
        }
        if let Some(tls) = &mut self.tls {
            let bytes = tls.encrypt(&self.writing.plaintext);
            self.writing.encrypted_bytes += bytes;
            self.writing.advance(bytes);
        }
        Some(Call::Send(
            self.socket.as_fd(),
            self.tls.as_ref().map_or(&self.writing.plaintext, Session::unsent),
        ))
    }

    /// `result` is that of [`Stream::begin_write`]'s call, if there was one.
    pub(super) fn end_write(&mut self, result: Option<io::Result<usize>>, reports: &mut Reports) {
        match (result, &mut self.tls) {
            (None, _) => return,
            (Some(Ok(bytes)), Some(tls)) => {
                tls.advance(bytes);
                if tls.unsent().is_empty() {
                    self.writing.unreported_bytes += std::mem::take(&mut self.writing.encrypted_bytes);
                }
            }
            (Some(Ok(bytes)), None) => {
                self.writing.advance(bytes);
                self.writing.unreported_bytes += bytes;
            }
            (Some(Err(error)), _) => match error.kind() {
                io::ErrorKind::WouldBlock => self.writing.is_full = true,
                io::ErrorKind::Interrupted => {}
                _ => return self.end_output(&error, reports),
            },
        }
        self.report_written(reports);
    }

    pub(super) fn flush(&mut self, reports: &mut Reports) {
        self.writing.is_flushing = true;
        if !self.writing.is_broken {
            self.report_written(reports);
        }
    }

    fn report_written(&mut self, reports: &mut Reports) {
        let step_bytes = if self.writing.is_flushing { 1 } else { ACKNOWLEDGED_BYTES };
        let is_blocked = self.writing.is_full || (self.writing.is_blocked && self.unsent_bytes() > 0);
        let was_blocked = std::mem::replace(&mut self.writing.is_blocked, is_blocked);
        // Any progress of a slow reader shows that it is alive.
        if is_blocked || was_blocked || self.writing.unreported_bytes >= step_bytes {
            let bytes = std::mem::take(&mut self.writing.unreported_bytes);
            self.decoder.report(Status::Written { bytes, is_blocked }, reports);
        }
    }

    fn end_output(&mut self, error: &io::Error, reports: &mut Reports) {
        (self.writing.is_broken, self.writing.plaintext) = (true, BytesMut::new());
        self.decoder.report(Status::Broken(error.to_string()), reports);
    }

    /// Sends what the socket takes at once.
    pub(super) fn close(mut self, sockets: &mut Sockets) {
        while let Some(call) = self.begin_write() {
            let result = sockets.make(&mut [call]).next();
            self.end_write(result, &mut Reports::default());
        }
    }

    pub(super) fn detach(mut self, last_output: &[u8]) -> Detached {
        self.push(last_output);
        let plaintext = &self.writing.plaintext;
        let unsent = self.tls.map_or_else(|| plaintext.to_vec(), |tls| tls.finish(plaintext));
        Detached { socket: self.socket, unsent, is_at_eof: self.reading.has_ended }
    }
}

impl Writing {
    fn advance(&mut self, bytes: usize) {
        if bytes < self.plaintext.len() { self.plaintext.advance(bytes) } else { self.plaintext.clear() }
    }
}
