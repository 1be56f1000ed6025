//! A coordinator and two participants over UDP, with logs in files: `cargo run -p keypact-coordination --example two_phase_commit_udp`.
//! Each transaction stores a note at both participants or at neither. The second aborts, because g3 has that note and rejects duplicates.

use keypact_coordination::protocol::{GroupId, RequestId, Wire, bytes::Bytes};
use keypact_coordination::two_phase_commit::*;
use std::{error::Error, fs::File, io::Write, net::UdpSocket, time::Duration, time::SystemTime};

const PORT: u16 = 47_310; // plus the group's number
type Ended = Result<(), Box<dyn Error>>;
/// The host of a single-member group. A replicated group would use a shared log, such as Raft's, instead of the file.
struct Host<R> {
    socket: UdpSocket,
    records: Vec<R>, // Not yet written.
    answered: u64,
}
impl<R: Wire> Outlet<R> for Host<R> {
    fn append(&mut self, record: R) {
        self.records.push(record);
    }
    fn send(&mut self, to: GroupId, message: Message) {
        let _ = self.socket.send_to(&message.framed(), ("127.0.0.1", PORT + to.0 as u16)); // Lost messages are retransmitted.
    }
    fn prove(&mut self, _: u64, _: u64) {} // This example has no read-only participants.
    fn answer(&mut self, request: RequestId, outcome: Outcome) {
        println!("{request}: {outcome:?}");
        self.answered += 1;
    }
}
/// Runs a state machine until it has reported two outcomes, which participants never do. `step` passes it an input.
fn drive<R: Wire>(group: u64, mut step: impl FnMut(Input<R>, u64, &mut Host<R>)) -> Ended {
    let path = std::env::temp_dir().join(format!("two-phase-commit-udp-{group}.log"));
    let mut log = File::options().append(true).create(true).open(&path)?;
    let (mut rest, mut inputs, mut buffer) = (Bytes::from(std::fs::read(path)?), vec![], [0; 1_400]);
    while let Some(record) = R::take_framed(&mut rest)? {
        inputs.push(Input::Applied(record));
    }
    log.set_len(log.metadata()?.len() - rest.len() as u64)?; // Drop a torn record; nothing depended on it.
    let now_ns = || SystemTime::UNIX_EPOCH.elapsed().map_or(0, |since| since.as_nanos() as u64);
    inputs.push(Input::Lead { epoch: now_ns() }); // Greater than every earlier epoch.
    let socket = UdpSocket::bind(("127.0.0.1", PORT + group as u16))?;
    socket.set_read_timeout(Some(Duration::from_millis(20)))?;
    let mut host = Host { socket, records: vec![], answered: 0 };
    while host.answered < 2 {
        inputs.drain(..).for_each(|input| step(input, now_ns(), &mut host));
        for record in host.records.drain(..) {
            log.write_all(&record.framed())?;
            inputs.push(Input::Applied(record));
        }
        log.sync_data()?;
        if let (true, Ok((length, from))) = (inputs.is_empty(), host.socket.recv_from(&mut buffer)) {
            let from = GroupId(from.port().wrapping_sub(PORT).into());
            let message = Message::take_framed(&mut Bytes::copy_from_slice(&buffer[..length]))?;
            inputs.extend(message.map(|message| Input::Message { from, message }));
        }
        inputs.push(Input::Tick);
    }
    Ok(())
}

struct Notes(Vec<Bytes>); // Without duplicates.
impl Store for Notes {
    fn admits(&self, note: &[u8]) -> bool {
        !self.0.iter().any(|known| known == note)
    }
    fn read(&self, _: &[u8]) -> Bytes {
        self.0.concat().into()
    }
    fn apply(&mut self, note: &Bytes) -> Bytes {
        self.0.push(note.clone());
        self.read(note)
    }
}

fn main() -> Ended {
    for (group, first) in [(2, "two "), (3, "three ")] {
        let config = ParticipantConfig::new(GroupId(group));
        let mut machine = Participant::new(config.clone(), ParticipantTable::new(config.table_limits()));
        let mut notes = Notes(vec![first.into()]);
        let step = move |input, now_ns, host: &mut _| drop(machine.handle(input, now_ns, &mut notes, host));
        std::thread::spawn(move || {
            drive(group, step).unwrap_or_else(|error| eprintln!("g{group}: {error}"));
            std::process::exit(1)
        });
    }
    let mut machine = Coordinator::new(CoordinatorConfig::new(GroupId(1)), CoordinatorTable::default(), 7);
    let mut notes = [format!("{} ", std::process::id()), "three ".into()].into_iter().zip(1..);
    drive(1, |input, now_ns, host| {
        let _: Decision = machine.handle(input, now_ns, host);
        while machine.leads()
            && let Some((note, request)) = notes.next()
        {
            println!("r{request}: storing the note {note}at g2 and g3");
            let locks = vec![Lock { key: note.clone().into(), mode: Mode::Exclusive }];
            let work = Work { locks, operations: note.into() };
            let parts = [2, 3].map(|to| Part { participant: GroupId(to), work: work.clone() });
            machine.begin(RequestId(request), parts.into(), now_ns, host);
        }
    })
}
