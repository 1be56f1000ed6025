//! Windows and the end of a connection, with a real thread and socket.

use std::io::{Read, Write};
use std::net::Shutdown;
use std::time::Duration;

use keypact_node::SessionId;
use tokio::runtime::Runtime;

use super::stream::CLIENT_WINDOW_BYTES;
use super::*;
use crate::testing::{ends, runtime};

struct Fixture {
    threads: IoThreads,
    news: Arc<Notify>,
    runtime: Runtime,
}

impl Fixture {
    fn new() -> (Fixture, Channel, TcpStream) {
        let (runtime, news) = (runtime(), Arc::new(Notify::new()));
        let mut threads = IoThreads::spawn(1, news.clone(), None).unwrap();
        let (ours, theirs) = ends(&runtime).unwrap();
        let channel = threads.channel(ours.into_std().unwrap());
        channel.start(Decoder::Client(SessionId(1), bytes::BytesMut::new()), None);
        (Fixture { threads, news, runtime }, channel, theirs)
    }

    fn next_reports(&mut self) -> Reports {
        self.threads.flush();
        let news = async { tokio::time::timeout(Duration::from_secs(60), self.news.notified()).await };
        self.runtime.block_on(news).unwrap();
        self.threads.take_reports().unwrap()
    }

    /// Writes until the socket is full, and returns what was taken.
    fn fill(&mut self, channel: &mut Channel) -> Vec<u8> {
        let (block, mut sent, mut is_full) = (b"0123456".repeat(10_000), Vec::new(), false);
        while !is_full {
            while let Ok(bytes) = channel.try_write(&block) {
                sent.extend_from_slice(&block[..bytes]);
            }
            for (_, status) in self.next_reports().clients {
                let Status::Written { bytes, is_blocked } = status else { panic!("{status:?}") };
                channel.on_written(bytes, is_blocked);
                is_full = is_blocked;
            }
        }
        sent
    }
}

#[test]
fn the_default_leaves_two_cores_to_the_other_threads() {
    assert_eq!([1, 2, 3, 4, 6, 8, 96].map(crate::options::default_io_threads), [0, 0, 0, 2, 3, 4, 4]);
}

#[test]
fn input_arrives_whole_and_never_far_ahead_of_its_credit() {
    let (mut fixture, mut channel, mut theirs) = Fixture::new();
    let sent = b"0123456".repeat(1 << 20);
    let (mut received, mut owed, mut has_ended) = (Vec::new(), 0, false);
    std::thread::scope(|scope| {
        scope.spawn(|| theirs.write_all(&sent).and_then(|()| theirs.shutdown(Shutdown::Write)).unwrap());
        while !has_ended {
            let reports = fixture.next_reports();
            reports.pieces.iter().for_each(|(_, piece)| received.extend_from_slice(piece.bytes()));
            for (_, status) in reports.clients {
                match status {
                    Status::Received { weight, .. } => {
                        assert!(owed < CLIENT_WINDOW_BYTES, "a read began with {owed} bytes uncredited");
                        owed += weight;
                    }
                    other => has_ended = matches!(other, Status::Ended(_)),
                }
            }
            if owed >= CLIENT_WINDOW_BYTES {
                channel.credit(std::mem::take(&mut owed));
            }
        }
    });
    assert!(received == sent);
}

#[test]
fn a_detached_socket_returns_with_exactly_its_unsent_output() {
    let (mut fixture, mut channel, mut theirs) = Fixture::new();
    let sent = fixture.fill(&mut channel);
    channel.detach(b"last".to_vec());
    drop(channel);
    let Detached { socket, unsent, is_at_eof } =
        std::iter::repeat_with(|| fixture.next_reports().detached).flatten().next().unwrap();
    drop(Arc::into_inner(socket).unwrap());
    let mut received = Vec::new();
    theirs.read_to_end(&mut received).unwrap();
    assert!(!is_at_eof && unsent.len() <= channel::WRITE_WINDOW_BYTES + 4);
    assert!([received, unsent].concat() == [&sent[..], b"last"].concat());
}

#[test]
fn output_is_sent_before_the_threads_stop() {
    let (fixture, channel, mut theirs) = Fixture::new();
    assert_eq!(channel.try_write(b"+OK\r\n").unwrap(), 5);
    drop((channel, fixture));
    let mut received = Vec::new();
    theirs.read_to_end(&mut received).unwrap();
    assert_eq!(received, b"+OK\r\n");
}
