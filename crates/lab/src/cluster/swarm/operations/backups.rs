//! Takes backups with the commands that `keypact backup` sends. The workloads check what they hold.

use std::ops::Range;

use keypact_node::backup::FORMAT;
use keypact_resp::Value;
use keypact_simulator::{MILLISECOND_NS, Violation};

use crate::clients::{self, Answer, Workload};
use crate::cluster::swarm::snapshot::Snapshot;
use crate::cluster::swarm::stage::{Shared, Site, think_ns};

type Client<'a> = clients::Client<'a, ()>;

#[derive(Default)]
pub(in crate::cluster::swarm) struct Backup {
    /// From the request that began it until the reply. Each partition was copied at some moment in between.
    pub(in crate::cluster::swarm) period_ns: Range<u64>,
    /// The sites that were intact during that period.
    sites: Vec<Site>,
    pub(in crate::cluster::swarm) snapshot: Snapshot,
}

impl Backup {
    pub(in crate::cluster::swarm) fn covers(&self, site: Site) -> bool {
        self.sites.contains(&site)
    }
}

pub(in crate::cluster::swarm) struct Backups {
    stage: Shared,
    current: Option<Backup>,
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
        let stage = &mut *self.stage.borrow_mut();
        let mut backup = self.current.take().expect("a backup is running");
        match answer.last() {
            Value::Error(_) => client.disconnect(),
            // This is the reply to `BACKUP BEGIN`.
            _ if backup.period_ns.is_empty() => {
                backup.period_ns = answer.sent_ns..answer.now_ns;
                backup.sites.retain(|site| stage.is_intact(*site));
                self.current = Some(backup);
            }
            Value::Null => {
                backup.snapshot.finish()?;
                stage.counters.add("backup-taken", 1);
                stage.backups.push(backup);
            }
            page => {
                backup.snapshot.add_page(page)?;
                self.current = Some(backup);
            }
        }
        if self.current.is_none() {
            stage.running_operations -= 1;
        }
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
