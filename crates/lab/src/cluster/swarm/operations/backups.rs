//! Takes backups with the commands that `keypact backup` sends. The workloads check what they hold.

use std::collections::BTreeMap;
use std::ops::Range;

use keypact_data::backup::{Operation, Reader, Sink, entry};
use keypact_data::{Command, Partition};
use keypact_node::backup::FORMAT;
use keypact_resp::{ErrorReply, Value};
use keypact_simulator::{MILLISECOND_NS, Violation};

use crate::clients::{self, Answer, Workload, parse_command, unexpected};
use crate::cluster::history::items;
use crate::cluster::swarm::stage::{Shared, Site, think_ns};

type Client<'a> = clients::Client<'a, ()>;

/// A time before every deadline, at which the keys of a backup are loaded and read.
const FROZEN_MS: u64 = 1;

/// The keys of a backup.
#[derive(Default)]
struct Records {
    database: u8,
    /// Each encoded record, with its database and key.
    all: Vec<(u8, Vec<u8>, Vec<u8>)>,
}

impl Sink for Records {
    fn database(&mut self, database: u64) -> Result<(), ErrorReply> {
        self.database = u8::try_from(database).map_err(|_| ErrorReply::err("no such database"))?;
        Ok(())
    }

    fn row(&mut self, _: u64, _: &[u8], _: &[u8]) -> Result<(), ErrorReply> {
        Ok(())
    }

    fn data(&mut self, key: &[u8], record: &[u8], _: Option<&Command>) -> Result<(), ErrorReply> {
        self.all.push((self.database, key.to_vec(), record.to_vec()));
        Ok(())
    }
}

#[derive(Default)]
pub(in crate::cluster::swarm) struct Backup {
    /// From the request that began it until the reply. Each partition was copied at some moment in between.
    pub(in crate::cluster::swarm) period_ns: Range<u64>,
    /// The sites that were intact during that period.
    sites: Vec<Site>,
    reader: Reader,
    records: Records,
    /// Each database as a restore would load it.
    databases: BTreeMap<u8, Partition>,
}

impl Backup {
    pub(in crate::cluster::swarm) fn covers(&self, site: Site) -> bool {
        self.sites.contains(&site)
    }

    /// Runs a read command on the keys of a database.
    pub(in crate::cluster::swarm) fn read(&self, database: u8, command: &str) -> Value {
        self.databases[&database].read(FROZEN_MS, &parse_command(command))
    }

    /// The records of a database's keys with this prefix.
    pub(super) fn records(&self, database: u8, prefix: &str) -> Vec<u8> {
        let fitting = self
            .records
            .all
            .iter()
            .filter(|(own, key, _)| *own == database && key.starts_with(prefix.as_bytes()));
        fitting.flat_map(|(.., record)| record).copied().collect()
    }

    fn load(&mut self) -> Result<(), ErrorReply> {
        if !self.reader.is_at_boundary() {
            return Err(ErrorReply::err("the backup ends inside a record"));
        }
        for database in 0..=2 {
            let (mut partition, records) = (Partition::new([0; 16]), self.records(database, ""));
            for (number, operation) in (0..).zip([Operation::Clear, Operation::Load(&records)]) {
                if let Value::Error(error) =
                    partition.apply(number + 1, FROZEN_MS, 0, &entry(1, number, operation))
                {
                    return Err(error);
                }
            }
            self.databases.insert(database, partition);
        }
        Ok(())
    }
}

pub(in crate::cluster::swarm) struct Backups {
    stage: Shared,
    current: Option<Backup>,
}

fn malformed(error: &ErrorReply) -> Violation {
    Violation::new("backup-is-valid", error.to_string())
}

impl Backups {
    pub(in crate::cluster::swarm) fn new(stage: Shared) -> Backups {
        Backups { stage, current: None }
    }
}

impl Workload for Backups {
    type Purpose = ();

    fn clients(&self) -> usize {
        1
    }

    fn act(&mut self, client: &mut Client<'_>) {
        let stage = &mut *self.stage.borrow_mut();
        if self.current.is_some() {
            return stage.call(client, 0, (), &["BACKUP READ".to_owned()], 0);
        }
        if !stage.have_faults_ended {
            let sites = (0..stage.keyspaces.len()).map(|at| stage.site(at)).collect();
            self.current = Some(Backup { sites, ..Backup::default() });
            stage.running_operations += 1;
            client.connect_anywhere(1_000_000);
            stage.call(client, 0, (), &[format!("BACKUP BEGIN {FORMAT}")], 0);
        }
    }

    fn answered(&mut self, client: &mut Client<'_>, (): (), answer: Answer) -> Result<(), Violation> {
        let (stage, mut backup) =
            (&mut *self.stage.borrow_mut(), self.current.take().expect("a backup is running"));
        match answer.last() {
            Value::Error(_) => client.disconnect(),
            _ if backup.period_ns.is_empty() => {
                backup.period_ns = answer.sent_ns..answer.now_ns;
                backup.sites.retain(|site| stage.is_intact(*site));
                self.current = Some(backup);
            }
            Value::Null => {
                backup.load().map_err(|error| malformed(&error))?;
                stage.counters.add("backup-taken", 1);
                stage.backups.push(backup);
            }
            page => {
                let bytes =
                    items(page).and_then(|parts| parts.get(1)?.as_bytes()).ok_or_else(|| unexpected(page))?;
                backup.reader.read(bytes, &mut backup.records).map_err(|error| malformed(&error))?;
                self.current = Some(backup);
            }
        }
        stage.running_operations -= u32::from(self.current.is_none());
        Ok(())
    }

    /// The pauses between pages let writes and other operations meet the backup.
    fn pause_ns(&mut self, client: &mut Client<'_>) -> Option<u64> {
        match self.current {
            Some(_) => Some(client.random.between(1, 20 * MILLISECOND_NS)),
            None => {
                let longest_ms = client.random.pick(&[50, 500]);
                think_ns(client, longest_ms).filter(|_| !client.is_healed())
            }
        }
    }

    fn unfinished(&self) -> Option<String> {
        None
    }
}
