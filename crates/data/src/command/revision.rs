//! Lets a command of an earlier release gain options and change its behaviour.
//!
//! Every replica must execute a logged command alike, whatever its release, and so must a later replay. The log therefore says which
//! behaviour is meant. A *revised* command follows Redis 7.4 and later. Any other follows Redis 7.0, and refuses newer options.
//!
//! The mark is a bit of the encoded command number, which earlier releases do not know, so it needs cluster version 3. A command gets
//! it in two ways: from [`Command::parse`] if it has a newer option, and from [`Command::revise`] once the cluster has that version.
//!
//! An *extended* write may load values of the types that cluster version 4 adds. Without that mark, `RESTORE` and the entries of a backup's
//! restore refuse such values, as earlier releases did when they logged them. Those releases set the same bit only in reads.
//! An extended `PFADD` patches a sparse value if the partition has a feed, where earlier releases stored and recorded all of it again.
//! An extended write may also produce a [large string](super::large).
//!
//! The *version 5 mark* selects all that a released command does differently from cluster version 5 on. A row asks for it with
//! `changed_in_version_5`, and a handler tests it with `View::is_version_5`. The mark is a number `n` from 1 to 15, which also gives the
//! command a [headroom](crate::command::allowance) of 2^`n` MiB.

use super::{Command, Mark};
use crate::entry::transaction::Request;
use crate::entry::{self, once, script};
use crate::table::{Family, Place};

/// The cluster version that introduces revised commands.
pub(crate) const REVISED_VERSION: u32 = 3;
/// The cluster version that introduces extended writes and trailers.
pub(crate) const EXTENDED_VERSION: u32 = 4;
/// The cluster version that introduces the mark with a headroom.
pub(crate) const HEADROOM_VERSION: u32 = 5;
const MIB: usize = 1 << 20;

#[doc(hidden)]
impl Command {
    /// Whether the command follows Redis 7.4 and later, rather than 7.0.
    #[inline]
    pub fn is_revised(&self) -> bool {
        self.marks.has(Mark::Revised) || self.spec.min_cluster_version() >= REVISED_VERSION
    }

    /// Selects the current behaviour. Every member of the cluster must support version 3. The commands of version 1 have gained
    /// only options, so they keep their encoding.
    #[inline]
    pub fn revise(&mut self) {
        let has_changed = match self.spec.place() {
            Place::Partition => self.spec.min_cluster_version() == 2 && self.spec.family != Family::Internal,
            Place::Node => self.spec.name == "once",
        };
        if has_changed {
            self.marks = self.marks.with(Mark::Revised, true);
        }
    }

    /// Marks a write as extended: it may load values of every type, and patch a sparse HyperLogLog. Every member of the cluster must
    /// support `Feature::ExtendedWrites`.
    pub fn extend(&mut self) {
        self.last_mark |= self.spec.is_write();
        self.marks = self.marks.with(Mark::CarriesExtended, self.spec.place() == Place::Node);
    }

    /// Whether its row asks for the version 5 mark.
    #[inline(always)]
    pub fn is_changed_in_version_5(&self) -> bool {
        self.spec.is_changed_in_version_5
    }

    /// Whether it has the version 5 mark.
    #[inline(always)]
    pub fn is_version_5(&self) -> bool {
        self.marks.headroom_class() != 0
    }

    /// Sets the version 5 mark, or with `None` removes it. The headroom is rounded down to a power of two from 2 MiB to 32 GiB. Every member
    /// of the cluster must support that version.
    pub fn mark_version_5(&mut self, headroom_bytes: Option<usize>) {
        let class = headroom_bytes.map_or(0, |bytes| (bytes / MIB).max(2).ilog2().min(15));
        self.marks = self.marks.with_headroom_class(class as u8);
    }

    /// The memory that it may take beyond the size of its arguments and its data. Without the mark, there is no such limit.
    pub(crate) fn headroom_bytes(&self) -> usize {
        if self.is_version_5() { MIB << self.marks.headroom_class() } else { usize::MAX }
    }

    /// The same command as Redis 7.0 understands it.
    pub(crate) fn unrevised(&self) -> Command {
        Command { marks: self.marks.with(Mark::Revised, false), ..self.clone() }
    }

    /// Gives a command that was derived from `original` the same marks.
    pub fn inherit_from(&mut self, original: &Command) {
        self.set_resp3(original.is_resp3());
        if original.last_mark && !original.spec.is_write() {
            self.set_no_touch();
        }
        if original.is_revised() {
            self.revise();
        }
        if self.is_changed_in_version_5() {
            self.marks = self.marks.with_headroom_class(original.marks.headroom_class());
        }
        let allows_large =
            original.marks.has(Mark::CarriesExtended) || (original.last_mark && original.spec.is_write());
        if allows_large && self.may_need_large_values() {
            self.extend();
        }
    }

    /// The cluster version that the command needs, with its options and the commands that it carries. Decodes all of those.
    pub fn required_version(&self) -> u32 {
        let of_marks = match self.marks.has(Mark::Revised) {
            _ if entry::whole::is_whole_batch(self) => entry::refusals::METERED_VERSION,
            _ if self.is_version_5() => HEADROOM_VERSION,
            _ if self.sequence.is_some() || (self.last_mark && self.spec.is_write()) => EXTENDED_VERSION,
            true => REVISED_VERSION,
            false => 1,
        };
        let own = self.spec.min_cluster_version().max(of_marks);
        if self.spec.family != Family::Internal {
            return own;
        }
        let parts = once::unwrap(self)
            .map(|(_, inner)| vec![inner])
            .or_else(|| Some(entry::unpack_batch(self).or_else(|| script::unpack_transaction(self))?.1))
            .or_else(|| Request::carried_commands(self));
        parts.iter().flatten().map(Command::required_version).fold(own, u32::max)
    }
}

#[cfg(test)]
mod tests {
    use keypact_resp::Value;

    use super::*;
    use crate::Partition;

    fn parse(line: &str) -> Command {
        Command::from_parts(&line.split(' ').map(str::as_bytes).collect::<Vec<_>>()).unwrap()
    }

    /// What an earlier release logs for the command.
    fn as_released(command: &Command) -> Command {
        let bytes = command.unrevised().to_bytes();
        assert_eq!(bytes[..2], command.id().0.to_le_bytes());
        Command::decode(bytes).unwrap()
    }

    fn partition() -> Partition {
        let mut partition = Partition::new([0; 16]);
        for line in
            ["SET k 1", "HSET h f v", "ZADD z 0.1 m", "GEOADD g 1 1 m", "XADD s 1 f v", "XGROUP CREATE s g 0"]
        {
            partition.initialize(&parse(line));
        }
        partition
    }

    #[test]
    fn a_newer_option_is_marked_and_replays_as_refused_without_the_mark() {
        for line in [
            "SET k 2 IFEQ 1",
            "SET k 2 EX 5 ifne 0",
            "SET k 2 IFDNE 0000000000000000",
            "BITOP DIFF d k k",
            "BITOP one d k",
            "BITCOUNT k 0",
            "ZRANK z m WITHSCORE",
            "ZSCAN z 0 COUNT 5 NOSCORES",
            "HSCAN h 0 NOVALUES",
            "ZUNIONSTORE d 1 z AGGREGATE COUNT",
            "ZINTER 1 z WEIGHTS 2 AGGREGATE COUNT",
            "GEOSEARCHSTORE d g BYPOLYGON 3 0 0 4 0 0 4",
            "XADD s NOMKSTREAM MAXLEN ~ 5 LIMIT 5 ACKED * f v",
            "XADD s IDMP p 1 * f v",
            "XTRIM s MINID = 5 DELREF",
            "XREAD COUNT 1 STREAMS s s 0 +",
            "XREADGROUP GROUP g c COUNT 1 CLAIM 5 STREAMS s >",
        ] {
            let (command, mut partition) = (parse(line), partition());
            let before = partition.state_hash();
            assert!(matches!(partition.apply(1, 1, 0, &as_released(&command)), Value::Error(_)), "{line}");
            assert_eq!(partition.state_hash(), before, "{line}");
            let logged = Command::decode(command.to_bytes()).unwrap();
            assert!(logged.is_revised(), "{line}");
            assert!(!matches!(partition.apply(2, 1, 0, &logged), Value::Error(_)), "{line}");
        }
    }

    #[test]
    fn data_that_is_spelled_like_an_option_is_not_marked() {
        for line in [
            "SET ifeq ifeq EX 5",
            "BITOP AND diff one",
            "ZSCAN z 0 MATCH noscores",
            "ZUNION 2 aggregate count",
            "XADD acked * idmp delref",
            "XREAD STREAMS + 0",
            "XREADGROUP GROUP claim claim STREAMS claim >",
            "GEOSEARCH bypolygon FROMMEMBER bypolygon BYRADIUS 1 m",
        ] {
            assert!(!parse(line).is_revised(), "{line}");
        }
    }

    #[test]
    fn changed_behaviour_follows_the_mark() {
        let (mut command, partition) = (parse("ZSCORE z m"), partition());
        assert_eq!(partition.read(1, &command), Value::bulk("0.10000000000000001"));
        command.revise();
        assert_eq!(partition.read(1, &command), Value::bulk("0.1"));
    }

    #[test]
    fn the_marks_of_the_header_are_independent_and_inherited() {
        let marks =
            |command: &Command| [command.is_resp3(), command.marks.has(Mark::Revised), command.last_mark];
        for bits in 0..8 {
            let [resp3, revised, no_touch] = [1, 2, 4].map(|bit| bits & bit != 0);
            let own = crate::command::Marks::default().with(Mark::Resp3, resp3).with(Mark::Revised, revised);
            let bytes = Command { marks: own, last_mark: no_touch, ..parse("ZSCORE z m") }.to_bytes();
            assert_eq!(Command::first_key(&bytes), Some(&b"z"[..]));
            let (decoded, mut derived) = (Command::decode(bytes).unwrap(), parse("ZCARD z"));
            derived.inherit_from(&decoded);
            assert_eq!([marks(&decoded), marks(&derived)], [[resp3, revised, no_touch]; 2]);
        }
    }

    #[test]
    fn the_required_version_is_found_inside_every_envelope() {
        let cases = [
            ("SET k 2 NX", 1),
            ("HLEN k", 2),
            ("SET k 2 IFEQ 1", 3),
            ("DELEX k", 3),
            ("BF.CARD k", 4),
            ("FT.SUGLEN k", 5),
            ("ONLY-IN-TESTS k", 6),
        ];
        for (line, expected) in cases {
            assert_eq!(
                Command::decode(parse(line).to_bytes()).unwrap().required_version(),
                expected,
                "{line}"
            );
            let commands = [parse("GET k"), parse(line), parse("GET k")];
            let token = once::parse(&parse("ONCE t")).unwrap().0;
            let request = Request { commands: vec![(0, parse(line))], ..Request::default() };
            let batch = entry::batch(None, &commands);
            let envelopes = [
                once::wrap(&token, &parse(line)),
                once::wrap(&token, &batch),
                once::wrap(&token, &script::transaction(None, &commands)),
                batch,
                script::transaction(None, &commands),
                request.to_command(),
            ];
            for envelope in envelopes {
                let own = envelope.spec.min_cluster_version();
                assert!(own <= 2);
                assert_eq!(envelope.required_version(), expected.max(own), "{envelope:?}");
            }
        }
    }
}
