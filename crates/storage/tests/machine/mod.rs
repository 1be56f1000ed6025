//! One node's log on an in-memory disk, with a model of what recovery must return.

use std::collections::BTreeMap;

use keypact_protocol::{GroupId, Lsn};
use keypact_storage::{
    Appender, Disk, MemoryDisk, Record, Recovered, StorageError, Wal, WalOptions, checksum,
};

/// A seeded generator (splitmix64), so that the tests repeat.
#[derive(Clone, Debug)]
pub(crate) struct Random(pub(crate) u64);

impl Random {
    pub(crate) fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut z = self.0;
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        z ^ (z >> 31)
    }

    pub(crate) fn below(&mut self, n: u64) -> u64 {
        self.next() % n
    }
}

pub(crate) fn small_options() -> WalOptions {
    WalOptions { segment_bytes: 4096, frame_bytes_max: 1024, seed: 7, ..WalOptions::default() }
}

/// Recovers a log, and returns it with its records.
pub(crate) fn recover(
    disk: &MemoryDisk,
    options: WalOptions,
) -> Result<(Recovered<MemoryDisk>, Vec<Record>), StorageError> {
    let mut records = Vec::new();
    let recovered = Wal::recover(disk.clone(), options, |record| records.push(record))?;
    Ok((recovered, records))
}

/// A record as it was appended.
pub(crate) type Appended = (GroupId, Vec<u8>);

pub(crate) struct Machine {
    pub(crate) disk: MemoryDisk,
    pub(crate) options: WalOptions,
    pub(crate) wal: Option<Wal<MemoryDisk>>,
    pub(crate) appender: Appender,
    /// For each LSN, the record most recently appended with it.
    pub(crate) appended: BTreeMap<u64, Appended>,
    /// The last LSN reported as durable.
    pub(crate) durable: Lsn,
    pub(crate) kept_from: Lsn,
    /// Whether syncs may fail.
    pub(crate) faulty: bool,
}

impl Machine {
    pub(crate) fn new(options: WalOptions) -> Self {
        Self::on(MemoryDisk::new(), options)
    }

    pub(crate) fn on(disk: MemoryDisk, options: WalOptions) -> Self {
        let (recovered, records) = recover(&disk, options).expect("an empty disk");
        assert!(records.is_empty() && recovered.report.created);
        Self {
            disk,
            options,
            wal: Some(recovered.wal),
            appender: recovered.appender,
            appended: BTreeMap::new(),
            durable: Lsn::ZERO,
            kept_from: Lsn(1),
            faulty: false,
        }
    }

    /// On a disk that tears whole pages, with eight pages in a segment.
    pub(crate) fn paged() -> Self {
        Self::on(MemoryDisk::with_torn_pages(), WalOptions { segment_bytes: 32 << 10, ..small_options() })
    }

    /// On such a disk, with a first segment that doubles four times.
    pub(crate) fn growing() -> Self {
        Self::on(MemoryDisk::with_torn_pages(), WalOptions { segment_bytes: 256 << 10, ..small_options() })
    }

    pub(crate) fn wal(&mut self) -> &mut Wal<MemoryDisk> {
        self.wal.as_mut().expect("the process runs")
    }

    pub(crate) fn append(&mut self, group: u64, body: &[u8]) -> Lsn {
        let group = GroupId(group);
        let half = body.len() / 2;
        let lsn = match body.len() % 3 {
            0 => self.appender.push(group, &[&body[..half], &body[half..]]),
            1 => self.appender.push_with(group, |buffer| buffer.extend_from_slice(body)),
            _ => {
                self.appender.push_with_checksum(group, &body[..half], &body[half..], checksum(&body[half..]))
            }
        };
        self.appended.insert(lsn.0, (group, body.to_vec()));
        lsn
    }

    /// Appends a unique random record of `bytes` bytes.
    pub(crate) fn append_random(&mut self, random: &mut Random, bytes: u64) -> Lsn {
        let body: Vec<u8> = (0..bytes).map(|_| random.next().to_le_bytes()[3]).collect();
        self.append(random.below(5), &body)
    }

    /// Writes the pending batch without syncing.
    pub(crate) fn write(&mut self) -> Result<(), StorageError> {
        let mut batch = self.appender.take();
        while !batch.is_written() {
            self.wal().write(&mut batch)?;
        }
        self.appender.recycle(batch);
        Ok(())
    }

    pub(crate) fn sync(&mut self) -> Result<(), StorageError> {
        let durable = self.wal().sync()?;
        assert!(durable >= self.durable, "the durable LSN never decreases");
        self.durable = durable;
        Ok(())
    }

    /// Writes the pending batch with a sync after each frame, as the log's thread does.
    pub(crate) fn commit(&mut self) -> Result<(), StorageError> {
        let mut batch = self.appender.take();
        while !batch.is_written() {
            self.wal().write(&mut batch)?;
            self.sync()?;
        }
        self.appender.recycle(batch);
        Ok(())
    }

    pub(crate) fn drop_before(&mut self, lsn: Lsn) {
        self.wal().drop_before(lsn);
        self.kept_from = self.kept_from.max(lsn);
    }

    pub(crate) fn crash(&mut self, random: &mut Random) {
        self.wal = None;
        self.disk.crash(|n| random.below(n));
    }

    /// Recovers the log and compares it with the model. The error describes any mismatch.
    pub(crate) fn restart(&mut self) -> Result<(), String> {
        let (recovered, records) = recover(&self.disk, self.options).map_err(|e| e.to_string())?;
        self.check_model(&records, recovered.report.last)?;
        self.appended.retain(|lsn, _| *lsn <= recovered.report.last.0);
        self.durable = recovered.report.last;
        self.wal = Some(recovered.wal);
        self.appender = recovered.appender;
        Ok(())
    }

    fn check_model(&self, records: &[Record], last: Lsn) -> Result<(), String> {
        if last < self.durable {
            return Err(format!("{} was confirmed, the log ends at {last}", self.durable));
        }
        if let Some(first) = records.first().filter(|first| first.lsn > self.kept_from) {
            return Err(format!("{} is needed, the log begins at {}", self.kept_from, first.lsn));
        }
        for pair in records.windows(2) {
            if pair[1].lsn != pair[0].lsn.next() {
                return Err(format!("{} follows {}", pair[1].lsn, pair[0].lsn));
            }
        }
        if records.last().is_some_and(|r| r.lsn != last) || records.is_empty() && self.kept_from <= last {
            return Err(format!("{} records do not end at {last}", records.len()));
        }
        for record in records {
            let Some((group, body)) = self.appended.get(&record.lsn.0) else {
                return Err(format!("{} was never appended", record.lsn));
            };
            if record.group != *group || record.body != body[..] {
                return Err(format!("{} is not what was appended", record.lsn));
            }
            if record.payload_checksum != checksum(&record.payload()) {
                return Err(format!("{} has another checksum", record.lsn));
            }
        }
        Ok(())
    }
}

/// Runs a sequence of processes on one disk. Each randomly writes, syncs, truncates, idles and fails, and
/// crashes at any point, including during recovery. The error describes any mismatch with the model.
pub(crate) fn random_runs(seed: u64, runs: u32) -> Result<(), String> {
    let mut random = Random(seed);
    let mut machine = match seed % 4 {
        0 | 2 => Machine::new(WalOptions { seed, ..small_options() }),
        1 => Machine::paged(),
        _ => Machine::growing(),
    };
    machine.faulty = true;
    for run in 0..runs {
        if random.below(3) == 0 {
            let changes = random.below(60);
            machine.disk.stop_after(changes);
        }
        let steps = random.below(60);
        for _ in 0..steps {
            if random_step(&mut machine, &mut random).is_err() {
                break;
            }
        }
        match random.below(4) {
            0 => {
                machine.wal = None;
                machine.disk.kill();
            }
            _ => machine.crash(&mut random),
        }
        while random.below(3) == 0 {
            machine.recover_partly(random.below(24));
            machine.crash(&mut random);
        }
        machine.disk.kill();
        machine.restart().map_err(|e| format!("seed {seed}, run {run}: {e}"))?;
    }
    Ok(())
}

impl Machine {
    /// Recovers on a disk that fails after `changes` modifications. If recovery completes anyway, its records
    /// count as confirmed.
    fn recover_partly(&mut self, changes: u64) {
        self.disk.stop_after(changes);
        if let Ok((recovered, _)) = recover(&self.disk, self.options) {
            self.durable = self.durable.max(recovered.report.last);
        }
    }
}

fn random_step(machine: &mut Machine, random: &mut Random) -> Result<(), StorageError> {
    match random.below(16) {
        0..=5 => {
            let bytes = if random.below(12) == 0 { random.below(6000) } else { random.below(400) };
            machine.append_random(random, bytes);
            Ok(())
        }
        6..=8 => machine.commit(),
        9 => machine.write(),
        10 => machine.sync(),
        11 => machine.wal().note_durable().map(|_| ()),
        12 | 13 => {
            let budget = random.below(3000);
            machine.wal().prepare_ahead(budget).map(|_| ())
        }
        14 => {
            let lsn = Lsn(1 + random.below(machine.wal().durable().0 + 1));
            machine.drop_before(lsn);
            Ok(())
        }
        _ => {
            if random.below(20) == 0 && machine.faulty {
                machine.disk.fail_syncs(1);
            }
            if machine.faulty
                && random.below(4) == 0
                && let Some(last) = machine.wal().begin_purge()?
                && random.below(2) == 0
            {
                machine.drop_before(last.next());
                machine.wal().finish_purge()?;
            }
            Ok(())
        }
    }
}

/// After a random run and a clean stop or crash, corrupts a byte of a frame that a later frame records as
/// durable. Recovery must report damage or return every record intact.
pub(crate) fn rot_is_detected(seed: u64) -> Result<bool, String> {
    let mut random = Random(seed);
    let mut machine = Machine::new(WalOptions { seed, ..small_options() });
    for _ in 0..random.below(80) {
        random_step(&mut machine, &mut random).map_err(|e| e.to_string())?;
    }
    machine.wal().note_durable().map_err(|e| e.to_string())?;
    machine.sync().map_err(|e| e.to_string())?;
    let (last_name, end) = machine.wal().provable_end();
    let mut names = machine.disk.list().map_err(|e| e.to_string())?;
    names.retain(|name| name.starts_with("wal-") && *name <= last_name);
    let index = usize::try_from(random.below(names.len() as u64)).expect("small");
    let name = &names[index];
    let bytes =
        if *name == last_name { end } else { machine.disk.content(name).map_or(0, |c| c.len() as u64) };
    machine.disk.rot(name, random.below(bytes), 1 << random.below(8));
    machine.crash(&mut random);
    match recover(&machine.disk, machine.options) {
        Err(error) if error.is_damage() => Ok(true),
        Err(error) => Err(error.to_string()),
        Ok((recovered, records)) => machine.check_model(&records, recovered.report.last).map(|()| false),
    }
}
