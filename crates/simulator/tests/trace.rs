//! Runs that differ in nothing but one byte of a message, a reply or a state must have different trace hashes.

use bytes::Bytes;
use keypact_protocol::{Context, DecodeError, NodeId, Wire};
use keypact_simulator::{
    Applied, ClientEffects, ClientId, Clients, Disk, Effects, Loss, Process, ProcessInput, Random, Setup,
    StartRefused, Swarm, Tally, Violation, World,
};

#[derive(Clone, Copy, Debug, Default)]
struct Contents {
    message: u8,
    reply: u8,
    state: u64,
}

#[derive(Clone, Debug)]
struct Byte(u8);

impl Wire for Byte {
    fn encode(&self, out: &mut Vec<u8>) {
        out.push(self.0);
    }

    fn decode(bytes: Bytes) -> Result<Byte, DecodeError> {
        Ok(Byte(bytes[0]))
    }
}

struct Nothing;

impl Disk for Nothing {
    fn crash(&mut self, _: Loss, _: &mut Random) {}
}

/// Sends one message and one reply when it starts, and then ignores its inputs.
impl Process for Contents {
    type Config = Contents;
    type Disk = Nothing;
    type Message = Byte;
    type Request = ();
    type Reply = u8;

    fn start(
        config: &Contents,
        id: NodeId,
        _: &mut Nothing,
        _: u64,
        _: Context,
        out: &mut Effects<Self>,
    ) -> Result<Self, StartRefused> {
        out.send(NodeId(3 - id.0), keypact_simulator::Traffic::Bulk, Byte(config.message));
        out.reply(ClientId(0), config.reply);
        Ok(*config)
    }

    fn step(
        &mut self,
        batch: &mut Vec<ProcessInput<Self>>,
        _: &mut Nothing,
        _: Context,
        _: &mut Effects<Self>,
    ) {
        batch.clear();
    }

    fn applied(&self) -> Option<Applied> {
        Some(Applied { index: 1, digest: self.state })
    }
}

type Out = ClientEffects<Contents>;

impl Clients<Contents> for Nothing {
    fn len(&self) -> u32 {
        1
    }

    fn start(&mut self, _: &[NodeId], _: &mut Random, _: &mut Out) {}

    fn wake(&mut self, _: u64, _: ClientId, _: u64, _: &mut Random, _: &mut Out) {}

    fn reply(&mut self, _: u64, _: ClientId, _: NodeId, _: u8, _: &mut Random, _: &mut Out) {}

    fn refused(&mut self, _: u64, _: ClientId, _: NodeId, (): (), _: &mut Random, _: &mut Out) {}

    fn liveness_begins(&mut self, _: u64, _: &mut Random, _: &mut Out) {}

    fn satisfied(&self) -> bool {
        true
    }

    fn waiting_for(&self) -> String {
        String::new()
    }

    fn tally(&self) -> Tally {
        Tally::default()
    }

    fn judge(&self, _: &[&Contents]) -> Result<(), Violation> {
        Ok(())
    }
}

fn trace_hash(contents: Contents) -> u64 {
    let (configs, disks) = (vec![contents; 2], vec![Nothing, Nothing]);
    let mut world = World::new(
        Setup::<Contents, _, _> { swarm: Swarm::calm(2), configs, disks, clients: Nothing, observer: () },
        1,
    );
    assert_eq!(world.run(), Ok(()));
    world.trace_hash()
}

#[test]
fn the_trace_hash_covers_messages_replies_and_states() {
    let plain = Contents::default();
    assert_eq!(trace_hash(plain), trace_hash(plain));
    for changed in
        [Contents { message: 1, ..plain }, Contents { reply: 1, ..plain }, Contents { state: 1, ..plain }]
    {
        assert_ne!(trace_hash(changed), trace_hash(plain), "{changed:?}");
    }
}
