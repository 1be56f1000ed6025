//! Estimates grow with the work and only with it, and a detached read answers as its partition would.

use std::collections::BTreeSet;

use keypact_coordination::two_phase_commit::{
    Attempt, ParticipantBody, ParticipantRecord, TransactionId, Work,
};
use keypact_data::backup::{self, Operation};
use keypact_data::internal::{CostClass, Detached, cost_class, feed};
use keypact_data::transaction::{Record, Trial, locks_of, records_entry};
use keypact_data::{Command, CommandId, Flags, Partition, Place, Spec, entry, once, table};
use keypact_partitioning::range::KeyOrder;
use keypact_protocol::GroupId;
use keypact_resp::Value;

use crate::large::{CASES, apply, command, expand, loaded, setup, words};

const SMALL: usize = 100;
const LARGE: usize = 1000;
const SHORT_NS: u64 = 50_000;

fn parse(text: &str) -> Command {
    command(&words(text))
}

fn prepared(case: &str, size: usize) -> Partition {
    loaded(&setup(case, size))
}

fn rows() -> impl Iterator<Item = &'static Spec> {
    (0..table::MAX_IDS as u16).filter_map(|id| table::by_id(CommandId(id)))
}

/// A command of any row, also of one that no client can name.
fn of_row(name: &str, parts: &[&[u8]]) -> Command {
    let id = rows().find(|row| row.name == name).expect("the row exists").id;
    let (mut encoded, mut end) = ([&id.0.to_le_bytes()[..], &(parts.len() as u32).to_le_bytes()].concat(), 0);
    for part in parts {
        end += part.len() as u32;
        encoded.extend(end.to_le_bytes());
    }
    encoded.extend(parts.concat());
    Command::decode(encoded.into()).expect("the row takes these arguments")
}

fn with_text(partition: &mut Partition, head: &str, bytes: usize) {
    let line = [words(head), vec![vec![b'x'; bytes]]].concat();
    assert!(!matches!(apply(partition, &command(&line)), Value::Error(_)), "{head}");
}

/// States and entries that are not a line of words.
fn special_cases(size: usize) -> Vec<(Partition, Command)> {
    let (union, keys) = (parse("zunionstore new 2 zset zset2"), || prepared("_ key:*", size));
    let sets = || prepared("_ zset zset2", size);
    let watched = || {
        let (mut partition, names) =
            (keys(), (0..size).map(|index| format!("key:{index}")).collect::<Vec<_>>());
        apply(
            &mut partition,
            &entry::watch(1, true, 9000, &names.iter().map(String::as_bytes).collect::<Vec<_>>()),
        );
        partition
    };
    let expired = || {
        let mut partition = keys();
        (0..size).for_each(|index| _ = apply(&mut partition, &parse(&format!("pexpire key:{index} 5"))));
        partition.apply(partition.applied_index() + 1, 2000, 0, &parse("del none"));
        partition
    };
    let end = KeyOrder::Bytes.split_point(b"a");
    let range = |is_split: bool| {
        let mut partition = Partition::new([0; 16]);
        partition.initialize(&entry::set_range(KeyOrder::Bytes, None, None));
        (0..size / 4).for_each(|index| _ = apply(&mut partition, &parse(&format!("set key:{index} 1"))));
        if is_split {
            apply(&mut partition, &entry::set_range(KeyOrder::Bytes, None, Some(&end)));
        }
        partition
    };
    let effects = {
        let mut partition = sets();
        partition.begin_evaluation(1000, 0);
        partition.evaluate(&union);
        partition.end_evaluation().expect("the commands write")
    };
    let token = once::parse(&parse("once t")).expect("it is a token").0;
    let trimming = parse("zremrangebyrank zset 0 -2");
    vec![
        (sets(), entry::batch(None, &[parse("get a"), parse("zrange zset 0 -1")])),
        (sets(), entry::batch(None, std::slice::from_ref(&union))),
        (sets(), once::wrap(&token, &union)),
        (sets(), once::wrap(&token, &trimming)),
        (sets(), effects),
        commit(sets(), &union),
        (keys(), entry::fence(b"key:", 1)),
        (watched(), parse("flushall")),
        (watched(), parse("flushdb")),
        (watched(), entry::unwatch(1)),
        (watched(), entry::set_slots(0, 1)),
        (watched(), entry::set_range(KeyOrder::Bytes, None, None)),
        (watched(), backup::entry(1, 0, Operation::Clear)),
        (expired(), parse("dbsize")),
        (expired(), parse("randomkey")),
        (expired(), backup::entry(1, 0, Operation::Check)),
        (keys(), backup::entry(1, 0, Operation::Load(&vec![0; size]))),
        (range(false), parse("keyrange k - +")),
        (range(true), entry::export(&end, b"")),
        (range(true), entry::trim(&end)),
        (range(false), entry::import(&vec![0; size])),
    ]
}

fn relocation_cases(size: usize) -> Vec<(Partition, Command)> {
    use keypact_data::relocation::{self, Selector};
    let (keys, all) = (|| prepared("_ stream key:*", size / 4), Selector::All);
    let watched = || {
        let (mut partition, names) = (keys(), (0..size).map(|index| index.to_string()).collect::<Vec<_>>());
        let names: Vec<&[u8]> = names.iter().map(String::as_bytes).collect();
        apply(&mut partition, &entry::watch(1, true, 9000, &names));
        partition
    };
    vec![
        (keys(), relocation::check(&all)),
        (keys(), relocation::estimate(&all)),
        (keys(), relocation::import(1, 0, &vec![0; size])),
        (keys(), relocation::trim(1, 1, &all, false)),
        (watched(), relocation::fence(1, &all)),
        (watched(), relocation::activate(None)),
    ]
}

/// The steps of a transaction across partitions, staged effects, and the replies kept for resends.
fn node_cases(size: usize) -> Vec<(Partition, Command)> {
    let (list, export) = (|| prepared("_ list", size), of_row("entry-export-key", &[b"list"]));
    let (exported, mut sort) = (list().read(1000, &export), bytes::BytesMut::new());
    parse("sort list").encode(&mut sort);
    let mut answered = list();
    apply(
        &mut answered,
        &once::wrap(&once::Token::in_stream([1; 3], 1, 0, 1000, false), &parse("sort list")),
    );
    let (mut staging, header) = (Partition::new([0; 16]), [0; 32]);
    assert!(apply(&mut staging, &of_row("entry-stage", &[&header, &vec![0; 1000 * size]])).is_ok());
    vec![
        (staging, of_row("entry-staged-effects", &[&header])),
        (list(), export),
        (list(), of_row("entry-put-key", &[b"new", exported.as_bytes().expect("the key exists"), b""])),
        (list(), of_row("entry-put-fields", &[b"hash", &[0, 0].repeat(size)])),
        (list(), of_row("entry-probe", &[b"list", &sort])),
        (answered, once::expire_replies(1)),
        (list(), of_row("entry-keep-reads", &[b"", &vec![0; size]])),
    ]
}

fn feed_cases(size: usize) -> Vec<(Partition, Command)> {
    let pages = [feed::export(GroupId(1), b"", 1000 * size), feed::import(&vec![0; 1000 * size])];
    let mut recording = prepared("_ list", size);
    apply(&mut recording, &feed::configure(feed::Setting { version: 1, limit_bytes: 1 << 20 }));
    let empty = pages.into_iter().map(|command| (Partition::new([0; 16]), command));
    empty.chain([(recording, feed::rebase_clock(1))]).collect()
}

fn time_cases(size: usize) -> Vec<(Partition, Command)> {
    use keypact_data::internal::provisional;

    let mut partition = prepared("_ list", size);
    apply(&mut partition, &provisional::begin());
    apply(&mut partition, &parse("expire list 100"));
    vec![(partition, provisional::end())]
}

/// Prepares `write`, and returns the entry that commits it.
fn commit(mut partition: Partition, write: &Command) -> (Partition, Command) {
    let mut trial = Trial::new(&partition, 1000, &[]);
    trial.evaluate(&mut partition, 0, std::slice::from_ref(write));
    let work = Work { locks: locks_of(write), operations: trial.operations(&partition) };
    let attempt =
        Attempt { transaction: TransactionId { coordinator: GroupId(9), epoch: 1, number: 1 }, number: 1 };
    let bodies = [ParticipantBody::Lead, ParticipantBody::Prepare { attempt, writers: Vec::new(), work }];
    let prepare =
        records_entry(&bodies.map(|body| Record::Participant(ParticipantRecord { epoch: 1, body })));
    assert!(partition.estimates().cost_ns(&prepare) < SHORT_NS, "preparing applies nothing");
    apply(&mut partition, &prepare);
    let finish = partition.finish_entry_for(attempt, true);
    (partition, finish)
}

#[test]
fn the_estimate_of_every_row_that_can_be_long_grows_with_the_data() {
    let mut covered = BTreeSet::new();
    let mut check = |[small, large]: [(Partition, Command); 2]| {
        let costs = [&small, &large].map(|(partition, command)| partition.estimates().cost_ns(command));
        assert!(costs[1] > costs[0] + (costs[0] / 4).min(LARGE as u64), "{}: {costs:?}", large.1.spec().name);
        covered.insert(large.1.spec().name);
    };
    for case in CASES {
        check([SMALL, LARGE].map(|size| {
            let partition = prepared(case, if case.contains("@BITS") { 1 } else { size });
            let size = if case.contains("@BITS") { 1000 * size } else { size };
            let command = command(&expand(case, size, &partition));
            (partition, command)
        }));
    }
    for cases in [special_cases, node_cases, relocation_cases, feed_cases, time_cases] {
        cases(SMALL).into_iter().zip(cases(LARGE)).for_each(|(small, large)| check([small, large]));
    }
    let long = rows().filter(|row| cost_class(row) == CostClass::Data).map(|row| row.name);
    assert_eq!(
        long.filter(|name| !covered.contains(name)).collect::<Vec<_>>(),
        [""; 0],
        "rows without a case"
    );
    assert!(rows().all(|row| (cost_class(row) == CostClass::Node) == (row.place() == Place::Node)));
}

#[test]
fn ordinary_commands_on_large_values_are_short_and_estimating_counts_no_access() {
    let mut partition = prepared("_ list set zset stream pending geo hash key:*", 5000);
    apply(&mut partition, &parse("sadd tiny m1 m2"));
    apply(&mut partition, &parse("xgroup setid stream g $"));
    let before = partition.statistics();
    for line in [
        "get key:1",
        "lrange list 0 9",
        "ltrim list 1 -1",
        "lrem list 1 0",
        "lpos list 2919",
        "lpop list 10",
        "zrangebyscore zset -inf inf limit 0 10",
        "zrangebyscore zset 5 15 withscores",
        "zremrangebyrank zset 0 0",
        "zpopmin zset",
        "lmovem list new left right count 10 obo",
        "zmove zset new byscore 5 15",
        "zinterstore new 2 tiny zset",
        "xadd stream maxlen 5000 * f v",
        "xread streams stream 5000",
        "xreadgroup group g c streams stream >",
        "xreadgroup group g c count 10 streams pending 0",
        "xautoclaim pending g c 0 0 count 3",
        "xpending pending g",
        "xinfo stream pending full",
        "spop set",
        "sinter tiny set",
        "sdiff tiny set",
        "sunionstore set set tiny",
        "scan 0 match *key:1* count 10",
        "hscan hash 0",
        "hget hash m1",
        "geosearch geo fromlonlat 5 0.01 byradius 1 km",
        "geosearch geo fromlonlat 5 0.01 byradius 5000 km count 1 any",
        "del list set zset stream pending geo hash key:1 key:2",
        "rename list new",
        "dbsize",
        "flushall",
    ] {
        assert!(
            partition.estimates().cost_ns(&parse(line)) < SHORT_NS,
            "{line}: {}",
            partition.estimates().cost_ns(&parse(line))
        );
    }
    assert_eq!(partition.statistics(), before);
}

#[test]
fn a_large_element_is_long_and_its_neighbours_are_not() {
    let mut partition = Partition::new([0; 16]);
    for head in ["set flat", "append paged", "hset hash big", "rpush list a", "sadd set", "zadd zset 0"] {
        with_text(&mut partition, head, 4 << 20);
    }
    apply(&mut partition, &parse("hset hash small 1"));
    let long =
        ["get paged", "append flat x", "setbit flat 0 1", "hget hash big", "rpop list", "lindex list 1"];
    for line in
        long.into_iter().chain(["spop set", "srandmember set", "bzpopmin zset 0", "getrange paged 0 -1"])
    {
        assert!(partition.estimates().cost_ns(&parse(line)) > 1_000_000, "{line}");
    }
    for line in ["get flat", "append paged x", "hget hash small", "lpop list", "getrange paged 0 9"] {
        assert!(partition.estimates().cost_ns(&parse(line)) < SHORT_NS, "{line}");
    }
    partition.assert_invariants();
}

#[test]
fn a_part_of_a_batch_pays_for_what_earlier_parts_put_into_its_key() {
    let partition = prepared("_ list stream", LARGE);
    let cost = |lines: &[&str]| {
        partition
            .estimates()
            .cost_ns(&entry::batch(None, &lines.iter().map(|line| parse(line)).collect::<Vec<_>>()))
    };
    let direct = cost(&["sort list"]);
    assert!(cost(&["rename list a", "copy a b", "sort b"]) > direct / 2);
    assert!(cost(&["xgroup create stream late 0", "xreadgroup group late c streams stream >"]) > 1_000_000);
    assert!(cost(&["setrange a 9000 x", "set b y", "append b y", "lcs a a"]) > 10_000_000);
    assert!(cost(&["rpush list x", "ltrim list 1 -1", "lrange list 0 9"]) < SHORT_NS);
    for pair in
        [["incr a", "get a"], ["xadd stream maxlen 1000 * f v", "xlen stream"], ["setbit a 80000 1"; 2]]
    {
        assert!(cost(&pair.repeat(1000)) < 5_000_000, "{pair:?} does not cost more each time");
    }
}

#[test]
fn one_long_part_of_a_batch_says_nothing_about_the_others() {
    let mut partition = prepared("_ list", SMALL);
    with_text(&mut partition, "set a", 9_000);
    let cost = |parts: &[Command]| partition.estimates().cost_ns(&entry::batch(None, parts));
    let mut parts = vec![parse("lcs a a")];
    let alone_ns = cost(&parts);
    assert!(alone_ns > 10_000_000);
    parts.extend((0..100).map(|_| parse("incr n")));
    assert!((alone_ns..2 * alone_ns).contains(&cost(&parts)));
    assert!(cost(&vec![parse("lcs a a"); 100]) > 90 * alone_ns);
}

#[test]
fn no_arguments_make_an_estimate_panic() {
    let partition = prepared("_ list set zset pending hash phrase", 600);
    let pool = words(
        "list set zset pending hash phrase g c 0 1 2 -1 9223372036854775807 -9223372036854775807 \
         -9223372036854775808 - + > $ * count streams group limit left min #9223372036854775807 full idle ",
    );
    let mut state = 1u64;
    let mut draw = |bound: usize| {
        state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        (state >> 33) as usize % bound
    };
    for row in rows().filter(|row| row.place() == Place::Partition) {
        for _ in 0..60 {
            let count = usize::from(row.arity.unsigned_abs()) - 1 + if row.arity < 0 { draw(4) } else { 0 };
            let parts: Vec<_> =
                (0..count).map(|index| &pool[draw(if index == 0 { 12 } else { pool.len() })][..]).collect();
            assert!(partition.estimates().cost_ns(&of_row(row.name, &parts)) > 0);
        }
    }
}

#[test]
fn every_read_of_named_keys_gives_the_same_reply_when_detached() {
    let short = "get phrase,mget phrase none,strlen phrase,getrange phrase 1 5,substr phrase 1 5,exists set none,\
        touch set,type set,ttl set,pttl set,expiretime set,pexpiretime set,object encoding set,object refcount set,\
        object idletime set,object freq set,memory usage set,hget hash m1,hmget hash m1 x,hlen hash,hstrlen hash m1,\
        hexists hash m1,llen list,lindex list 3,scard set,sismember set m1,zcard zset,zscore zset m1,zmscore zset m1,\
        zrank zset m1,zrevrank zset m1,zcount zset 1 9,zlexcount lex - +,xlen stream,getbit phrase 3,\
        bitfield_ro phrase get u8 0,pfcount none,geopos geo m1,geodist geo m1 m2,geohash geo m1,sort_ro list,\
        smembers list,digest phrase,get moved:a,bf.card filter,bf.info filter,bf.scandump filter 1,\
        ft.suglen suggestions";
    let mut covered = BTreeSet::new();
    for case in CASES.iter().copied().chain(short.split(',')) {
        if table::find(case.split(' ').next().unwrap().as_bytes()).unwrap().is_write() {
            continue;
        }
        let [mut detached, mut direct] = [(); 2].map(|()| prepared(case, 100));
        let read = command(&expand(case, 100, &direct));
        for partition in [&mut detached, &mut direct] {
            for entry in [parse("expire set 100"), entry::rebase_clock(400), entry::fence(b"moved:", 1)] {
                apply(partition, &entry);
            }
        }
        let Some(copy) = detach(&detached, 9000, &read) else {
            assert!(
                read.spec().is_write() || read.covers_keyspace() || read.reads_undeclared_keys(),
                "{case}"
            );
            continue;
        };
        assert_eq!(copy.read(9000, &read), direct.read(9000, &read), "{case}");
        let idle = |partition: &Partition| {
            let key = read.keys().next().unwrap();
            partition.read(9000, &Command::from_parts(&[b"object", b"idletime", key]).unwrap())
        };
        assert_eq!(idle(&detached), idle(&direct), "{case}");
        assert!(detached.statistics().hits > 0 || direct.statistics().hits == 0, "{case}");
        covered.insert(read.spec().name);
    }
    let reads = table::TABLE.iter().filter(|row| row.flags.contains(Flags::READONLY) && row.has_keys());
    let missing = reads.filter(|row| row.place() == Place::Partition && !covered.contains(row.name));
    assert_eq!(missing.map(|row| row.name).collect::<Vec<_>>(), [""; 0]);
}

#[test]
fn detached_reads_draw_anew_and_do_not_see_later_writes() {
    let (mut partition, read) = (prepared("_ set", 600), parse("srandmember set 20"));
    let copies = [(); 2].map(|()| detach(&partition, 1000, &read).unwrap());
    apply(&mut partition, &parse("spop set 600"));
    let [first, second] = copies.map(|copy| copy.read(1000, &read));
    assert!(matches!(&first, Value::Array(members) if members.len() == 20) && first != second);
    assert_eq!(partition.statistics().hits, 2);
    assert!(detach(&partition, 1000, &parse(&format!("mget{}", " k".repeat(600)))).is_none());
}

fn detach(partition: &Partition, wall_ms: u64, read: &Command) -> Option<Detached> {
    Detached::prepare(partition, wall_ms, read).map(|build| build(Default::default()))
}
