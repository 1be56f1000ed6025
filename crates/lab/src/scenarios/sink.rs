//! What the sinks of all wrapped protocols share.

/// Defines the methods of `Sink` whose arguments are the same for every protocol. Each forwards to the sink in the field `$host`.
macro_rules! forward_to {
    ($host:ident) => {
        fn reply(&mut self, reply: keypact_protocol::Reply) {
            self.$host.reply(reply);
        }

        fn reply_early(&mut self, reply: keypact_protocol::Reply) {
            self.$host.reply_early(reply);
        }

        fn deliver(&mut self, delivery: keypact_protocol::Delivery) {
            self.$host.deliver(delivery);
        }

        fn deliver_early(&mut self, delivery: keypact_protocol::Delivery) {
            self.$host.deliver_early(delivery);
        }

        fn checkpoint(&mut self, meta: bytes::Bytes) {
            self.$host.checkpoint(meta);
        }

        fn snapshot_out(&mut self, read: keypact_protocol::SnapshotRead) {
            self.$host.snapshot_out(read);
        }

        fn snapshot_in(&mut self, chunk: keypact_protocol::SnapshotChunk) {
            self.$host.snapshot_in(chunk);
        }
    };
}
pub(super) use forward_to;
