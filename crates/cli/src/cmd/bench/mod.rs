//! `keypact bench`: what the setting `cores` gains on this machine.

mod cluster;
mod load;

use std::path::PathBuf;
use std::sync::mpsc::channel;
use std::time::Duration;

use clap::{Args, ValueEnum};
use keypact_node::internal::CORES_MAX;
use keypact_node::internal::sorted::CompactSort;
use serde::Serialize;

use self::cluster::Cluster;
use self::load::{Client, Measurement, Work};
use crate::failure::Failure;
use crate::fleet::Event;
use crate::input::duration::{self, MILLISECOND};
use crate::output::{counted, grouped, note, say, say_json, table};
use crate::temporary::Temporary;
use crate::{config, signals, version};

/// Cores are added for a growing load. A fixed one would give each node ever fewer commands for a wake-up and a sync.
const CONNECTIONS_PER_NODE: usize = 16;
const CONNECTIONS_MAX: u16 = 1_000;

const AFTER: &str = "\
Examples:
  keypact bench
  keypact bench --cores 1,4,8 --dir /var/lib/keypact
  keypact bench --hosts 3 --work pipelined-set --client plain --json

Starts a temporary cluster for each number of cores, with one partition for each node, and measures them in turn. It touches no other cluster. \
The load comes from this machine too, so a rate stops rising before all of its CPUs run nodes. The CPU time per command then shows what \
further cores would cost.";

/// Measure how this machine's throughput grows with the setting `cores`
#[derive(Args)]
#[command(after_help = AFTER)]
pub(crate) struct Bench {
    /// The numbers of cores to compare [default: 1, 2, 4 and so on, up to the machine's CPUs for all hosts]
    #[arg(long, value_name = "N,..", value_delimiter = ',', value_parser = config::parse_cores)]
    cores: Vec<u8>,
    /// How many hosts to imitate on this machine; with three, writes are replicated
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u16).range(1..=9))]
    hosts: u16,
    /// The commands to measure [default: all]
    #[arg(long, value_delimiter = ',')]
    work: Vec<Work>,
    /// How clients choose their node [default: both]
    #[arg(long, value_delimiter = ',')]
    client: Vec<Client>,
    /// Connections, for all nodes together [default: 16 for each core of each host]
    #[arg(long, value_parser = clap::value_parser!(u16).range(1..=i64::from(CONNECTIONS_MAX)))]
    connections: Option<u16>,
    /// The length of one measurement
    #[arg(long, default_value = "1s", value_parser = duration::within::<u32>(MILLISECOND, 10..=600_000))]
    time: u32,
    /// How often each is repeated; the median counts
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u8).range(1..))]
    rounds: u8,
    /// Where to create the clusters; choose the disk that nodes will use [default: the temporary directory]
    #[arg(long, value_name = "DIR")]
    dir: Option<PathBuf>,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

#[derive(Serialize)]
struct Row {
    work: Work,
    client: Client,
    cores: u8,
    per_second: f64,
    /// The rate, relative to that of the first number of cores.
    gain: f64,
    /// Of all nodes together. It is missing where the system does not report it.
    cpu_us_per_command: Option<f64>,
}

fn cpus() -> usize {
    std::thread::available_parallelism().map_or(1, usize::from)
}

fn or_all<T: ValueEnum>(chosen: &[T]) -> &[T] {
    if chosen.is_empty() { T::value_variants() } else { chosen }
}

fn name(value: impl ValueEnum) -> String {
    value.to_possible_value().map(|value| value.get_name().to_owned()).unwrap_or_default()
}

fn median(values: impl Iterator<Item = f64>) -> Option<f64> {
    let mut values: Vec<f64> = values.collect();
    values.compact_sort_by(f64::total_cmp);
    values.get(values.len() / 2).copied()
}

impl Bench {
    pub(crate) fn run(self) -> Result<(), Failure> {
        version::note_if_unoptimized("bench");
        let counts = self.core_counts();
        let (senders, receivers): (Vec<_>, Vec<_>) = counts.iter().map(|_| channel()).unzip();
        let listeners = senders.clone();
        signals::watch(move |name| listeners.iter().for_each(|events| _ = events.send(Event::Signal(name))))?;
        let directory = Temporary::new(self.dir.clone().unwrap_or_else(std::env::temp_dir), "keypact-bench")?;
        let mut clusters = Vec::new();
        for (index, (cores, events)) in counts.into_iter().zip(senders.into_iter().zip(receivers)).enumerate()
        {
            note(format!("starting {} of {}", counted(self.hosts, "host"), counted(cores, "core")));
            clusters.push(Cluster::start(
                &directory.path.join(index.to_string()),
                self.hosts,
                cores,
                events,
            )?);
        }
        let mut rows = Vec::new();
        for &work in or_all(&self.work) {
            for &client in or_all(&self.client) {
                note(format!("measuring {} with {} clients", name(work), name(client)));
                rows.extend(self.compare(&clusters, work, client)?);
            }
        }
        if self.json {
            return say_json(&serde_json::json!({ "cpus": cpus(), "hosts": self.hosts, "results": rows }));
        }
        self.say_results(&rows);
        Ok(())
    }

    fn core_counts(&self) -> Vec<u8> {
        if !self.cores.is_empty() {
            return self.cores.clone();
        }
        let most = (cpus() / usize::from(self.hosts)).max(2);
        (1..=CORES_MAX).filter(|cores| cores.is_power_of_two() && usize::from(*cores) <= most).collect()
    }

    fn connections_to(&self, cluster: &Cluster) -> usize {
        let nodes = usize::from(self.hosts) * usize::from(cluster.cores);
        self.connections.map_or((CONNECTIONS_PER_NODE * nodes).min(CONNECTIONS_MAX.into()), usize::from)
    }

    /// The clusters take turns, so that a change in the machine's speed affects them alike.
    fn compare(&self, clusters: &[Cluster], work: Work, client: Client) -> Result<Vec<Row>, Failure> {
        let time = Duration::from_millis(self.time.into());
        let mut measured: Vec<Vec<Measurement>> = clusters.iter().map(|_| Vec::new()).collect();
        for _ in 0..self.rounds {
            for (cluster, rounds) in clusters.iter().zip(&mut measured) {
                cluster.check_running()?;
                rounds.push(load::measure(cluster, work, client, self.connections_to(cluster), time)?);
            }
        }
        let rate = |rounds: &[Measurement]| median(rounds.iter().map(|it| it.per_second)).unwrap_or(0.0);
        let row = |(cluster, rounds): (&Cluster, &Vec<Measurement>)| Row {
            work,
            client,
            cores: cluster.cores,
            per_second: rate(rounds),
            gain: rate(rounds) / rate(&measured[0]),
            cpu_us_per_command: median(rounds.iter().filter_map(|it| it.cpu_us_per_command)),
        };
        Ok(clusters.iter().zip(&measured).map(row).collect())
    }

    fn say_results(&self, rows: &[Row]) {
        let cells = |row: &Row| {
            vec![
                name(row.work),
                name(row.client),
                row.cores.to_string(),
                grouped(row.per_second as u64),
                format!("{:.2}", row.gain),
                row.cpu_us_per_command.map_or_else(|| "-".to_owned(), |us| format!("{us:.1}")),
            ]
        };
        let header = ["work", "client", "cores", "per second", "gain", "CPU µs"];
        say(format!("\n{}", table(&header, &header[2..], &rows.iter().map(cells).collect::<Vec<_>>())));
        let nodes =
            rows.iter().map(|row| usize::from(row.cores)).max().unwrap_or(1) * usize::from(self.hosts);
        if nodes >= cpus() {
            say(format!(
                "\nUp to {} shared {} with the load, so those rates understate what the cores can do.",
                counted(nodes, "node"),
                counted(cpus(), "CPU")
            ));
        }
    }
}
